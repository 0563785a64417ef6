- name: Wait until every member is ready
  ansible.builtin.uri:
    url: http://{{ pg_replica_member.host }}:8008/readiness
    use_proxy: false
  register: pg_replica_readiness
  until: pg_replica_readiness.status | default(0) == 200
  retries: "{{ pg_replica_wait_seconds }}"
  delay: 1
