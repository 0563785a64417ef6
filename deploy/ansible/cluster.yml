# Creates the cluster, or updates it to match the inventory and the packages. See docs/install/ansible.md.
- name: Deploy a pg_replica cluster
  hosts: pg_replica
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles: [pg_replica]
