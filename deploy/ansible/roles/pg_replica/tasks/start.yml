- name: Write the secret
  ansible.builtin.copy:
    content: "{{ pg_replica_secret_text }}"
    dest: /etc/pg_replica/tls/secret
    owner: root
    group: postgres
    mode: "0640"
  diff: false
  when: not pg_replica_member.witness

- name: Start the existing members
  ansible.builtin.systemd: &started
    name: pg_replica
    enabled: true
    state: started
  when: inventory_hostname in pg_replica_started

- name: Fetch the member list
  ansible.builtin.command: pg_replica status --json
  delegate_to: "{{ pg_replica_started | first | default(inventory_hostname) }}"
  run_once: true
  register: pg_replica_asked
  changed_when: false
  check_mode: false
  when: pg_replica_started | length > 0

# A new member needs a number that the cluster has never used.
- name: Assign member numbers
  ansible.builtin.set_fact:
    pg_replica_status: "{{ status }}"
    pg_replica_number: "{{ pg_replica_member.number or (later if pg_replica_started else groups[pg_replica_group].index(inventory_hostname) + 1) }}"
  vars:
    status: "{{ pg_replica_asked.stdout | default('{\"members\": [], \"next_number\": 1}') | from_json }}"
    before: "{{ pg_replica_numbers[:ansible_play_hosts.index(inventory_hostname)] | select('eq', 0) | list | length }}"
    later: "{{ [status.next_number, pg_replica_numbers | max + 1] | max + before | int }}"

# Witnesses are not given the secret, because it would let them issue any certificate.
- name: Give each new witness a certificate
  when: pg_replica_member.witness and pg_replica_member.number == ''
  no_log: true
  block:
    - name: Issue the certificate on a data member
      ansible.builtin.shell: |
        set -e
        out=$(mktemp -d) && trap 'rm -r $out' EXIT
        pg_replica certs --cluster {{ pg_replica_cluster | quote }} --members {{ pg_replica_number }} --dir $out \
          --hosts {{ pg_replica_member.host | quote }} --secret-file /etc/pg_replica/tls/secret >/dev/null
        tar --create --directory $out ca.crt n{{ pg_replica_number }}.crt n{{ pg_replica_number }}.key | base64
      delegate_to: "{{ pg_replica_servers | first }}"
      register: pg_replica_issued
      changed_when: false

    - name: Write the certificate
      ansible.builtin.shell:
        cmd: base64 --decode | tar --extract --no-same-owner --directory /etc/pg_replica/tls
        stdin: "{{ pg_replica_issued.stdout }}"
      changed_when: true

- name: Write the configuration for new members
  ansible.builtin.template:
    src: pg_replica.toml.j2
    dest: /etc/pg_replica/pg_replica.toml
    owner: root
    mode: "0644"
    force: false
    # Use a pipe, because pg_replica would otherwise switch to the temporary file's owner, who cannot read the secret.
    validate: &check sh -c "cat %s | pg_replica check --config /dev/stdin"

- name: Set the zone
  ansible.builtin.lineinfile:
    path: /etc/pg_replica/pg_replica.toml
    regexp: ^zone =
    line: zone = {{ pg_replica_zone | to_json }}
    insertafter: ^cluster =
    state: "{{ pg_replica_zone | ternary('present', 'absent') }}"
    validate: *check

- name: Restore the backup
  when: pg_replica_restore_time | string | length > 0 and not pg_replica_started and inventory_hostname == pg_replica_voters | first
  block:
    - name: Write the repository settings
      ansible.builtin.copy:
        content: "{{ {'backup': pg_replica_restore_from} | to_json }}"
        dest: /etc/pg_replica/restore.json
        owner: root
        group: postgres
        mode: "0640"
      diff: false

    - name: Fetch and recover the database
      ansible.builtin.command:
        cmd: >-
          pg_replica restore --yes --config-members --from /etc/pg_replica/restore.json
          {{ '' if pg_replica_restore_time == 'latest' else '--target-time ' ~ pg_replica_restore_time | string | quote }}
          {{ '--stanza ' ~ pg_replica_restore_stanza | quote if pg_replica_restore_stanza else '' }}
          {{ '' if pg_replica_restore_from == pg_replica_backup else '--no-backups' }}
        creates: "{{ pg_replica_data_dir }}/pg_replica.timelines"

    - name: Delete the repository settings
      ansible.builtin.file:
        path: /etc/pg_replica/restore.json
        state: absent

- name: Start the new members
  ansible.builtin.systemd: *started

# A new host that has the same name as an existing member replaces that member.
- name: Add the new members to the cluster
  ansible.builtin.command:
    argv: "{{ ['pg_replica', 'members'] + (replace if others else add + kind) + ['--number', pg_replica_number | string] }}"
  vars:
    pattern: "{{ pg_replica_member.name | regex_escape }}(\\.old-[0-9]+)?$"
    others: "{{ pg_replica_status.members | selectattr('member', 'match', pattern) | rejectattr('number', 'eq', pg_replica_number | int) | list }}"
    host: "{{ pg_replica_member.host }}"
    replace: [replace, "{{ pg_replica_member.name }}", --host, "{{ host }}", --yes]
    add: [add, "{{ pg_replica_member.name }}", --address, "{{ host }}:7400"]
    kind: "{{ ['--witness'] if pg_replica_member.witness else ['--postgres', host ~ ':5432'] + ['--no-vote'] * pg_replica_member.read_replica }}"
    numbers: "{{ pg_replica_status.members | map(attribute='number') | list }}"
    # The command must run on an existing data member.
    voters: "{{ pg_replica_started | zip(pg_replica_started | map('extract', hostvars, 'pg_replica_number') | map('int')) | selectattr('1', 'in', numbers) | map('first') | list }}"
  delegate_to: "{{ voters | select('in', pg_replica_servers) | first | default(inventory_hostname) }}"
  when: numbers and (others or pg_replica_number | int not in numbers)
  throttle: 1
  changed_when: true
  # If the address was reused, stale ARP entries can make the new host unreachable for up to a minute.
  register: pg_replica_joined
  until: "'is not responding at' not in pg_replica_joined.stderr | default('')"
  retries: 12
  delay: 5

- name: Wait for the members
  ansible.builtin.import_tasks: wait.yml
