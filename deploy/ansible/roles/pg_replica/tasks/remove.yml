- name: Remove the member from the cluster
  ansible.builtin.shell: |
    set -e
    [ "$(pg_replica status --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["primary"])')" != {{ member | quote }} ] ||
      { pg_replica can-stop {{ member | quote }} --wait 60 && pg_replica switchover --yes; }
    pg_replica can-stop {{ member | quote }} --wait 60 >/dev/null || true
    pg_replica members remove {{ member | quote }} --yes
  vars:
    # A restored cluster reuses numbers, so the name has to match as well.
    pattern: "{{ pg_replica_host.name | regex_escape }}(\\.old-[0-9]+)?$"
    found: "{{ pg_replica_status.members | selectattr('number', 'eq', pg_replica_host.number | int) | map(attribute='member') | select('match', pattern) | list }}"
    member: "{{ found | first }}"
  delegate_to: "{{ pg_replica_admin }}"
  when: found | length > 0
  throttle: 1
  changed_when: true

- name: Show what would be removed
  ansible.builtin.debug:
    msg: Would remove {{ pg_replica_host.name }}{{ ', after a switchover' if pg_replica_status.primary | default('') == pg_replica_host.name else '' }}.
  when: ansible_check_mode
  changed_when: true

# The Raft state is renamed rather than deleted, because it may contain WAL that was saved before a rewind.
- name: Stop the services, and delete the configuration and the keys
  ansible.builtin.shell: |
    set -e
    systemctl disable --now pg_replica pg_replica-router
    rm -f /etc/pg_replica/tls/*
    if [ -e /var/lib/pg_replica/raft ]; then
      mv -T /var/lib/pg_replica /var/lib/pg_replica.removed-$(date +%s)
      install -d -m 700 -o postgres -g postgres /var/lib/pg_replica
    fi
    rm -f /etc/pg_replica/pg_replica.toml /etc/pg_replica/router.env
  when: pg_replica_host.is_installed or pg_replica_host.number != ''
  changed_when: true
