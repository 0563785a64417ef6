- name: Verify the cluster
  when: inventory_hostname == pg_replica_admin
  block:
    - name: Wait for the first backup, if one is due
      ansible.builtin.command: pg_replica status --json
      register: pg_replica_health
      until: >-
        (pg_replica_health.stdout | from_json).checks | rejectattr('severity', 'eq', 'notice') | map(attribute='code') | list
        | intersect(['NO_BACKUP', 'BACKUP_FAILING', 'ARCHIVE_FAILING']) != ['NO_BACKUP']
      retries: "{{ pg_replica_wait_seconds | int // 2 }}"
      delay: 2
      changed_when: false

    - name: Wait up to a minute for the verdict OK
      ansible.builtin.shell: |
        for attempt in $(seq 60); do pg_replica status --check >/dev/null && exit; sleep 1; done
        pg_replica status >&2
        exit 1
      changed_when: false

# A router needs up to 30 seconds to accept a restored cluster as the successor of the one that it knew.
- name: Wait up to a minute for the router to reach the primary
  ansible.builtin.uri:
    url: http://{{ pg_replica_router_metrics }}/metrics
    use_proxy: false
    return_content: true
  register: pg_replica_routing
  until: >-
    ['pg_replica_router_primary_open 1', 'pg_replica_router_cut_off 0'] is subset((pg_replica_routing.content | default('')).splitlines())
  retries: 60
  delay: 1
  when: pg_replica_router_metrics | default('') != ''
