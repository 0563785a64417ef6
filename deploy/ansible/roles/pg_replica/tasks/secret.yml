# Brings every host to one value of the secret file. A rotation includes this file once for each step.
- name: Write the secret
  ansible.builtin.copy:
    content: "{{ pg_replica_secret_steps[pg_replica_step] }}\n"
    dest: /etc/pg_replica/tls/secret
    owner: root
    group: postgres
    mode: "0640"
    # No member could restart with a secret that pg_replica rejects.
    validate: sh -c 'out=$(mktemp -d) && trap "rm -r $out" EXIT && pg_replica certs --cluster test --members 1 --dir $out --secret-file %s'
  diff: false
  when: pg_replica_identity.keeps_secret

# Witnesses and routers are not given the secret, because it would let them issue any certificate.
- name: Keep the certificates of witnesses and routers current
  when: (pg_replica_host.witness or pg_replica_host.router) and not pg_replica_host.absent
  vars:
    number: "{{ 1 if pg_replica_host.router else pg_replica_number }}"
    files: "{{ 'ca.crt' if pg_replica_host.router else 'ca.crt n' ~ number ~ '.crt n' ~ number ~ '.key' }}"
    source: "{{ (pg_replica_cluster ~ files ~ pg_replica_secret_steps[pg_replica_step]) | hash('sha256') }}"
  block:
    - name: Check whether the certificates are current
      ansible.builtin.shell: cd /etc/pg_replica/tls && ls {{ files }} && grep -qx {{ source }} issued-from
      register: pg_replica_current
      changed_when: pg_replica_current.rc != 0
      failed_when: false
      check_mode: false

    - name: Issue the certificates on a data member
      ansible.builtin.shell: |
        set -e
        out=$(mktemp -d) && trap 'rm -r $out' EXIT
        pg_replica certs --cluster {{ pg_replica_cluster | quote }} --members {{ number }} --dir $out \
          --hosts {{ pg_replica_host.address | quote }} --secret-file /etc/pg_replica/tls/secret >/dev/null
        echo {{ source }} >$out/issued-from
        tar --create --directory $out {{ files }} issued-from | base64
      delegate_to: "{{ pg_replica_admin }}"
      register: pg_replica_issued
      when: pg_replica_current is changed
      changed_when: false
      no_log: true

    - name: Write the certificates
      ansible.builtin.shell:
        cmd: base64 --decode | tar --extract --no-same-owner --directory /etc/pg_replica/tls
        stdin: "{{ pg_replica_issued.stdout }}"
      when: pg_replica_current is changed and not ansible_check_mode
      changed_when: true
      no_log: true

# Routers reload their certificates every five seconds. A data member copies its CA file as soon as it has loaded it.
- name: Wait until every host uses this step of the rotation
  ansible.builtin.shell: |
    sleep 8
    {{ 'false' if pg_replica_identity.keeps_secret else 'true' }} || [ /var/lib/pg_replica/home/tls/ca.crt -nt /etc/pg_replica/tls/secret ] ||
      { echo "pg_replica has not loaded the new secret; see pg_replica status, and run the playbook again" >&2; exit 1; }
  when: pg_replica_other_secrets | int > 0 and (pg_replica_host.started or pg_replica_step > 0) and not pg_replica_host.absent
  changed_when: false
