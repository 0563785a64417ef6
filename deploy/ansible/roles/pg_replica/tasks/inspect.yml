- name: Check the cluster name
  ansible.builtin.assert:
    that: pg_replica_cluster | length > 0
    fail_msg: pg_replica_cluster is not set. Give each cluster a unique name, such as shop.
    quiet: true

# This decides who gets the secret. It precedes all commands, because a host can answer with facts that override the
# inventory's variables.
- name: Take the identity of each host from the inventory
  ansible.builtin.set_fact:
    pg_replica_identity:
      name: "{{ pg_replica_name }}"
      address: "{{ pg_replica_address | default(ansible_host) | default(inventory_hostname) }}"
      router: "{{ pg_replica_router | bool }}"
      absent: "{{ pg_replica_absent | bool }}"
      witness: "{{ pg_replica_witness | bool }}"
      keeps_secret: "{{ not (pg_replica_router | bool or pg_replica_absent | bool or pg_replica_witness | bool) }}"

# Prints one line each for the state, the secret and the database version, and then the configuration file.
- name: Read the existing installation
  ansible.builtin.shell: |
    echo "$([ -z "$(ls /var/lib/pg_replica/raft)" ] || echo started)$([ ! -e /etc/pg_replica/router.env ] || echo router)"
    echo $(cat /etc/pg_replica/tls/secret)
    echo $(cat {{ pg_replica_data_dir | quote }}/PG_VERSION)
    cat /etc/pg_replica/pg_replica.toml || echo end
  register: pg_replica_found
  changed_when: false
  check_mode: false
  no_log: true

- name: Set the host facts
  ansible.builtin.set_fact:
    pg_replica_host:
      name: "{{ pg_replica_identity.name }}"
      address: "{{ pg_replica_identity.address }}"
      api_port: "{{ (pg_replica_config.api.listen | default(':8008')).split(':') | last }}"
      router: "{{ pg_replica_identity.router }}"
      absent: "{{ pg_replica_identity.absent }}"
      member: "{{ not pg_replica_identity.router and not pg_replica_identity.absent }}"
      witness: "{{ pg_replica_identity.witness }}"
      read_replica: "{{ pg_replica_read_replica | bool }}"
      number: "{{ config | regex_findall('(?m)^member = (\\d+)') | join }}"
      cluster: "{{ config | regex_findall('(?m)^cluster = \"(.*)\"') | join }}"
      started: "{{ 'started' in lines[0] }}"
      is_installed: "{{ lines[0] != '' }}"
      has_other_version: "{{ lines[2] not in ['', pg_replica_postgres_version | string] }}"
    pg_replica_old_config: "{{ config }}"
    pg_replica_old_secrets: "{{ lines[1].split() if pg_replica_identity.keeps_secret else [] }}"
    pg_replica_new_secret: "{{ pg_replica_secret }}"
  vars:
    lines: "{{ pg_replica_found.stdout_lines }}"
    config: "{{ lines[3:] | join('\n') }}"
  no_log: true

- name: Group the hosts
  ansible.builtin.set_fact:
    pg_replica_started: "{{ started }}"
    pg_replica_members: "{{ members | map('first') | list }}"
    pg_replica_servers: "{{ servers }}"
    pg_replica_voters: "{{ members | rejectattr('1.read_replica') | map('first') | list }}"
    # Commands run on the oldest data member. Until the new members have joined, that may be one that is to be removed.
    pg_replica_contact: "{{ (started | reject('in', witnesses) | list + started + servers) | first | default('') }}"
    pg_replica_admin: "{{ (started | select('in', servers) | list + servers) | first | default('') }}"
  vars:
    hosts: "{{ ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, 'pg_replica_host')) | list }}"
    members: "{{ hosts | selectattr('1.member') | list }}"
    servers: "{{ members | rejectattr('1.witness') | map('first') | list }}"
    witnesses: "{{ hosts | selectattr('1.witness') | map('first') | list }}"
    numbered: "{{ hosts | selectattr('1.started') | selectattr('1.number') | list }}"
    by_age: "{{ numbered | map(attribute='1.number') | map('int') | zip(numbered | map('first')) | sort | map('last') | list }}"
    staying: "{{ members | map('first') | list }}"
    started: "{{ by_age | select('in', staying) | list + by_age | reject('in', staying) | list }}"
