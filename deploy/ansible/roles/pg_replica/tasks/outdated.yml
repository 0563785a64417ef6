# pg_replica writes last-good.toml at startup. Comparing against that file also catches changes from an interrupted run.
- name: Find files that have changed since pg_replica started
  ansible.builtin.shell: >-
    find /usr/bin/pg_replica /etc/pg_replica/pg_replica.toml /usr/lib/postgresql /usr/pgsql-*
    -cnewer /var/lib/pg_replica/last-good.toml '(' -name 'pg_replica*' -o -name postgres ')' -type f || true
  register: pg_replica_newer
  changed_when: false
  check_mode: false
  when: pg_replica_host.member

# The change may be the repair, for example if it reverts a bad configuration. Waiting for the member would not help.
- name: Restart outdated members that are not ready
  when: pg_replica_newer.stdout | default('') != '' and not ansible_check_mode
  block:
    - name: Wait up to 15 seconds for the outdated member
      ansible.builtin.uri:
        url: http://{{ pg_replica_host.address }}:{{ pg_replica_host.api_port }}/readiness
        use_proxy: false
      register: pg_replica_early
      until: pg_replica_early.status | default(0) == 200
      retries: 15
      delay: 1
      ignore_errors: true

    - name: Restart the member, unless the cluster depends on it
      ansible.builtin.shell: >-
        {{ 'true' if pg_replica_force | bool else 'pg_replica can-stop --wait 30 ' ~ pg_replica_host.name | quote }} &&
        pg_replica check && systemctl restart pg_replica
      throttle: 1
      register: pg_replica_repaired
      changed_when: true
      when: pg_replica_early is failed
