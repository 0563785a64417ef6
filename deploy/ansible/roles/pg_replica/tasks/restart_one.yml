# This check also takes into account members excluded by --limit.
- name: Wait until it is safe to stop {{ pg_replica_next }}
  ansible.builtin.command: pg_replica can-stop {{ pg_replica_host.name }} --wait 30
  changed_when: false
  when: inventory_hostname == pg_replica_next and not pg_replica_force | bool

- name: Restart {{ pg_replica_next }}
  ansible.builtin.shell: pg_replica check && systemctl restart pg_replica
  changed_when: true
  when: inventory_hostname == pg_replica_next

- name: Wait for the members
  ansible.builtin.import_tasks: wait.yml
  when: pg_replica_host.member
