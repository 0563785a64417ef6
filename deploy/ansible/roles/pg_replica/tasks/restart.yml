- name: Show which members would be restarted
  ansible.builtin.debug:
    msg: Would restart {{ pg_replica_host.name }}{{ ', after a switchover' if pg_replica_status.primary | default('') == pg_replica_host.name else '' }}.
  vars:
    results: "{{ [pg_replica_configured, pg_replica_program, pg_replica_server, pg_replica_extension] }}"
  when: ansible_check_mode and pg_replica_host.member and (pg_replica_newer.stdout != '' or results | select('changed') | list != [])
  changed_when: true

# Stopping the primary triggers a switchover. Restart it last, so that only one switchover is needed.
# A preview skips new hosts, so they have no results.
- name: Restart the members one at a time
  ansible.builtin.include_tasks: restart_one.yml
  vars:
    outdated: "{{ pg_replica_members | zip(pg_replica_members | map('extract', hostvars, ['pg_replica_newer', 'stdout']) | map('default', '')) | selectattr('1') | map('first') | reject('in', repaired) | list }}"
    repaired: "{{ pg_replica_members | zip(pg_replica_members | map('extract', hostvars, 'pg_replica_repaired') | map('default', {})) | selectattr('1', 'changed') | map('first') | list }}"
    primary: "{{ pg_replica_members | zip(pg_replica_members | map('extract', hostvars, ['pg_replica_readiness', 'json', 'role']) | map('default', '')) | selectattr('1', 'eq', 'primary') | map('first') | list }}"
  loop: "{{ [] if ansible_check_mode else outdated | reject('in', primary) | list + outdated | select('in', primary) | list }}"
  loop_control:
    loop_var: pg_replica_next
