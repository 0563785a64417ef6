# Creates the cluster, or brings it up to date with the inventory and the packages. docs/install/ansible.md describes it.
- name: Run a cluster of pg_replica
  hosts: pg_replica
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles: [pg_replica]
