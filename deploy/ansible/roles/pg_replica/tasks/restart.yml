# pg_replica writes last-good.toml at startup. Comparing against that file also catches changes from an interrupted run.
- name: Find files that have changed since pg_replica started
  ansible.builtin.shell: >-
    find /usr/bin/pg_replica /etc/pg_replica/pg_replica.toml /usr/lib/postgresql /usr/pgsql-*
    -cnewer /var/lib/pg_replica/last-good.toml '(' -name 'pg_replica*' -o -name postgres ')' -type f || true
  register: pg_replica_newer
  changed_when: false
  check_mode: false
  when: pg_replica_host.member

- name: Show which members would be restarted
  ansible.builtin.debug:
    msg: Would restart {{ pg_replica_host.name }}{{ ', after a switchover' if pg_replica_status.primary | default('') == pg_replica_host.name else '' }}.
  vars:
    results: "{{ [pg_replica_configured, pg_replica_program, pg_replica_server, pg_replica_extension] }}"
  when: ansible_check_mode and pg_replica_host.member and (pg_replica_newer.stdout != '' or results | select('changed') | list != [])
  changed_when: true

# Stopping the primary triggers a switchover. Restart it last, so that only one switchover is needed.
- name: Restart the members one at a time
  ansible.builtin.include_tasks: restart_one.yml
  vars:
    outdated: "{{ pg_replica_members | zip(pg_replica_members | map('extract', hostvars, ['pg_replica_newer', 'stdout'])) | selectattr('1') | map('first') | list }}"
    primary: "{{ pg_replica_members | zip(pg_replica_members | map('extract', hostvars, ['pg_replica_readiness', 'json', 'role']) | map('default', '')) | selectattr('1', 'eq', 'primary') | map('first') | list }}"
  loop: "{{ [] if ansible_check_mode else outdated | reject('in', primary) | list + outdated | select('in', primary) | list }}"
  loop_control:
    loop_var: pg_replica_next
