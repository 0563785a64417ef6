- name: Start the existing members
  ansible.builtin.systemd: &started
    name: pg_replica
    enabled: true
    state: started
  when: inventory_hostname in pg_replica_started and (pg_replica_host.member or inventory_hostname == pg_replica_contact)

- name: Fetch the member list
  ansible.builtin.command: pg_replica status --json
  delegate_to: "{{ pg_replica_contact }}"
  run_once: true
  register: pg_replica_asked
  changed_when: false
  check_mode: false
  when: pg_replica_started | length > 0

# A new member needs a number that the cluster has never used. A new cluster ignores the configuration files that an
# earlier one has left behind, because they may list members that were later replaced.
- name: Assign member numbers
  ansible.builtin.set_fact:
    pg_replica_status: "{{ status }}"
    pg_replica_number: "{{ (pg_replica_host.number or later) if pg_replica_started else earlier | length + 1 }}"
    pg_replica_is_new: "{{ pg_replica_host.member and (not pg_replica_started or not pg_replica_host.number) }}"
  vars:
    status: "{{ pg_replica_asked.stdout | default('{\"members\": [], \"next_number\": 1}') | from_json }}"
    earlier: "{{ pg_replica_members[:(pg_replica_members + [inventory_hostname]).index(inventory_hostname)] }}"
    before: "{{ earlier | map('extract', hostvars, ['pg_replica_host', 'number']) | reject | list | length }}"
    highest: "{{ ansible_play_hosts | map('extract', hostvars, ['pg_replica_host', 'number']) | map('int') | max }}"
    later: "{{ [status.next_number, highest | int + 1] | max + before | int }}"

# Otherwise a reboot would create an empty cluster before the backups have been checked or restored.
- name: Disable the service until the new cluster may start
  ansible.builtin.systemd:
    name: pg_replica
    enabled: false
    state: stopped
  when: pg_replica_host.member and not pg_replica_started

- name: Distribute the secret and the certificates
  ansible.builtin.include_tasks: secret.yml
  vars:
    pg_replica_step: 0

- name: Write the configuration file
  ansible.builtin.template:
    src: pg_replica.toml.j2
    dest: /etc/pg_replica/pg_replica.toml
    owner: root
    mode: "0644"
    # Use a pipe, because pg_replica would otherwise switch to the temporary file's owner, who cannot read the secret.
    validate: sh -c "cat %s | pg_replica check --config /dev/stdin"
  register: pg_replica_configured
  when: pg_replica_host.member

- name: Restore a backup, or make sure that there is none
  ansible.builtin.import_tasks: restore.yml
  when:
    - not pg_replica_started and inventory_hostname == pg_replica_voters | first
    - pg_replica_restore_time != '' or pg_replica_restore_from.repository is defined

- name: Start the new members
  ansible.builtin.systemd: *started
  when: pg_replica_host.member

# A new host that has the same name as an existing member replaces that member.
- name: Add the new members to the cluster
  ansible.builtin.command:
    argv: "{{ ['pg_replica', 'members'] + (replace if others else add + kind) + ['--number', pg_replica_number | string] }}"
  vars:
    pattern: "{{ pg_replica_host.name | regex_escape }}(\\.old-[0-9]+)?$"
    others: "{{ pg_replica_status.members | selectattr('member', 'match', pattern) | rejectattr('number', 'eq', pg_replica_number | int) | list }}"
    host: "{{ pg_replica_host.address }}"
    replace: [replace, "{{ pg_replica_host.name }}", --host, "{{ host }}", --yes]
    add: [add, "{{ pg_replica_host.name }}", --address, "{{ host }}:7400"]
    kind: "{{ ['--witness'] if pg_replica_host.witness else ['--postgres', host ~ ':5432'] + ['--no-vote'] * pg_replica_host.read_replica }}"
    numbers: "{{ pg_replica_status.members | map(attribute='number') | list }}"
  delegate_to: "{{ pg_replica_contact }}"
  when: pg_replica_host.member and numbers and (others or pg_replica_number | int not in numbers)
  throttle: 1
  changed_when: true
  # If the address was reused, stale ARP entries can make the new host unreachable for up to a minute.
  register: pg_replica_joined
  until: "'is not responding at' not in pg_replica_joined.stderr | default('')"
  retries: 12
  delay: 5

- name: Find the members that need a restart
  ansible.builtin.import_tasks: outdated.yml

- name: Wait for the members
  ansible.builtin.import_tasks: wait.yml
  when: pg_replica_host.member and not ansible_check_mode
