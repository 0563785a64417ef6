# pg_replica writes last-good.toml at startup. Comparing against that file also catches changes from an interrupted run.
- name: Find files that have changed since pg_replica started
  ansible.builtin.shell: >-
    find /usr/bin/pg_replica /etc/pg_replica/pg_replica.toml /usr/lib/postgresql /usr/pgsql-*
    -cnewer /var/lib/pg_replica/last-good.toml '(' -name 'pg_replica*' -o -name postgres ')' -type f || true
  register: pg_replica_newer
  changed_when: false
  check_mode: false

# Stopping the primary triggers a switchover. Restart it last, so that only one switchover is needed.
- name: Restart the members one at a time
  ansible.builtin.include_tasks: restart_one.yml
  vars:
    outdated: "{{ ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, ['pg_replica_newer', 'stdout'])) | selectattr('1') | map('first') | list }}"
    primary: "{{ ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, ['pg_replica_readiness', 'json', 'role']) | map('default', '')) | selectattr('1', 'eq', 'primary') | map('first') | list }}"
  loop: "{{ outdated | reject('in', primary) | list + outdated | select('in', primary) | list }}"
  loop_control:
    loop_var: pg_replica_next
  when: not ansible_check_mode
