# A node copies its configuration when it starts. So the answer is also right after a run that was interrupted.
- name: Find files that are newer than the node
  ansible.builtin.shell: >-
    find /usr/bin/pg_replica /etc/pg_replica/pg_replica.toml /usr/lib/postgresql /usr/pgsql-*
    -cnewer /var/lib/pg_replica/last-good.toml '(' -name 'pg_replica*' -o -name postgres ')' -type f || true
  register: pg_replica_newer
  changed_when: false
  check_mode: false

# A primary hands over before it stops. It comes last, so there is only one switchover.
- name: Restart one member after the other
  ansible.builtin.include_tasks: restart_one.yml
  vars:
    outdated: "{{ ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, ['pg_replica_newer', 'stdout'])) | selectattr('1') | map('first') | list }}"
    primary: "{{ ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, ['pg_replica_readiness', 'json', 'role']) | map('default', '')) | selectattr('1', 'eq', 'primary') | map('first') | list }}"
  loop: "{{ outdated | reject('in', primary) | list + outdated | select('in', primary) | list }}"
  loop_control:
    loop_var: pg_replica_next
  when: not ansible_check_mode
