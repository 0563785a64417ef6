# This also covers the members that --limit has left out.
- name: Wait until the cluster can do without {{ pg_replica_next }}
  ansible.builtin.command: pg_replica status --json
  register: pg_replica_now
  until: >-
    pg_replica_now.rc == 0 and (pg_replica_now.stdout | from_json).members
    | rejectattr('state', 'eq', 'streaming') | rejectattr('is_primary') | list == []
  retries: "{{ pg_replica_wait_seconds }}"
  delay: 1
  changed_when: false
  when: inventory_hostname == pg_replica_next

- name: Restart {{ pg_replica_next }}
  ansible.builtin.shell: pg_replica check && systemctl restart pg_replica
  changed_when: true
  when: inventory_hostname == pg_replica_next

- name: Wait for the members
  ansible.builtin.import_tasks: wait.yml
