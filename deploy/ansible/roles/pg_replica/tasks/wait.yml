# Ansible shows no task output while retrying, so wait briefly and print the status before starting the long wait.
- name: Wait up to 30 seconds for every member to become ready
  ansible.builtin.uri: &readiness
    url: http://{{ pg_replica_host.address }}:{{ pg_replica_host.api_port }}/readiness
    use_proxy: false
  register: pg_replica_readiness
  until: pg_replica_readiness.status | default(0) == 200
  retries: 30
  delay: 1
  ignore_errors: true

- name: Wait longer
  when: pg_replica_readiness is failed
  block:
    - name: Fetch the cluster status
      ansible.builtin.command: pg_replica status
      register: pg_replica_why
      changed_when: false

    - name: Show why the member is not ready
      ansible.builtin.debug:
        var: pg_replica_why.stdout_lines

    - name: Wait for up to pg_replica_wait_seconds
      ansible.builtin.uri: *readiness
      register: pg_replica_later
      until: pg_replica_later.status | default(0) == 200
      retries: "{{ pg_replica_wait_seconds }}"
      delay: 1
