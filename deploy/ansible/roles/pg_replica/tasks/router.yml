- name: Fetch the members for the routers
  ansible.builtin.command: pg_replica status --json
  delegate_to: "{{ pg_replica_admin }}"
  register: pg_replica_listed
  changed_when: false
  check_mode: false

- name: Choose the router's options
  ansible.builtin.set_fact:
    pg_replica_router_members: "{{ hosts | map('regex_replace', ':[0-9]+$', ':' ~ hostvars[pg_replica_admin].pg_replica_host.api_port) | list }}"
    pg_replica_router_variables: "{{ options.keys() | map('upper') | map('replace', '-', '_') | map('regex_replace', '^', 'PG_REPLICA_ROUTER_') | zip(values) | map('join', '=') | list }}"
    pg_replica_router_metrics: "{{ options.metrics | default('') }}"
  vars:
    members: "{{ (pg_replica_listed.stdout | from_json).members }}"
    hosts: "{{ members | rejectattr('role', 'eq', 'witness') | map(attribute='address') | list }}"
    defaults: {ca: /etc/pg_replica/tls/ca.crt, metrics: "{{ pg_replica_host.address }}:8009"}
    options: "{{ defaults | combine(pg_replica_router_options) | dict2items | selectattr('value') | items2dict }}"
    values: "{{ options.values() | map('string') | map('regex_replace', '^True$', 'true') | list }}"

- name: Configure the router
  ansible.builtin.copy:
    content: |
      # Written by Ansible, which overwrites changes.
      PG_REPLICA_ROUTER_MEMBERS={{ pg_replica_router_members | join(',') }}
      {{ pg_replica_router_variables | join(newline) }}
    dest: /etc/pg_replica/router.env
    mode: "0644"
  vars:
    newline: "\n"

- name: Inspect the running router
  ansible.builtin.shell: |
    process=/proc/$(systemctl show --property MainPID --value pg_replica-router)
    [ "$(readlink $process/exe)" != /usr/bin/pg_replica ] || tr '\0' '\n' <$process/environ | grep ^PG_REPLICA_ROUTER_
  register: pg_replica_running
  changed_when: false
  check_mode: false

# A restart closes the sessions. A new member list does not require one, because the router discovers new members.
- name: Start the router, or restart it if its binary or its options have changed
  ansible.builtin.systemd:
    name: pg_replica-router
    enabled: true
    state: "{{ 'started' if has_options and knows_member and pg_replica_program is not changed else 'restarted' }}"
  vars:
    prefix: PG_REPLICA_ROUTER_MEMBERS=
    has_options: "{{ pg_replica_running.stdout_lines | reject('match', prefix) | sort == pg_replica_router_variables | sort }}"
    seeds: "{{ (pg_replica_running.stdout_lines | select('match', prefix) | join | replace(prefix, '')).split(',') }}"
    knows_member: "{{ seeds | intersect(pg_replica_router_members) | length > 0 }}"
