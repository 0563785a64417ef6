# This also covers the members that --limit has left out.
- name: Wait until the cluster can do without {{ pg_replica_next }}
  ansible.builtin.command: pg_replica can-stop {{ pg_replica_member.name }} --wait 30
  changed_when: false
  when: inventory_hostname == pg_replica_next and not pg_replica_force | bool

- name: Restart {{ pg_replica_next }}
  ansible.builtin.shell: pg_replica check && systemctl restart pg_replica
  changed_when: true
  when: inventory_hostname == pg_replica_next

- name: Wait for the members
  ansible.builtin.import_tasks: wait.yml
