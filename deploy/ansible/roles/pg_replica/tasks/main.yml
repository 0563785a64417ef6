- name: Check the cluster name
  ansible.builtin.assert:
    that: pg_replica_cluster | length > 0
    fail_msg: pg_replica_cluster is not set. Give each cluster a unique name, such as shop.
    quiet: true

- name: Inspect the existing installation
  ansible.builtin.shell: |
    echo "number=$(sed -n 's/^member = //p' /etc/pg_replica/pg_replica.toml)"
    sed -n 's/^cluster = "\(.*\)"/cluster=\1/p' /etc/pg_replica/pg_replica.toml
    [ -z "$(ls /var/lib/pg_replica/raft)" ] || echo started
    [ ! -e {{ pg_replica_data_dir | quote }}/PG_VERSION ] || echo "postgres=$(cat {{ pg_replica_data_dir | quote }}/PG_VERSION)"
    [ ! -e /etc/pg_replica/tls/secret ] || echo "secret=$(sha256sum </etc/pg_replica/tls/secret | cut -c 1-16)"
  register: pg_replica_found
  changed_when: false
  check_mode: false

- name: Set the member facts
  ansible.builtin.set_fact:
    pg_replica_member:
      name: "{{ pg_replica_name }}"
      host: "{{ pg_replica_address | default(ansible_host) | default(inventory_hostname) }}"
      number: "{{ pg_replica_found.stdout_lines[0][7:] }}"
      witness: "{{ pg_replica_witness | bool }}"
      read_replica: "{{ pg_replica_read_replica | bool }}"
      started: "{{ 'started' in pg_replica_found.stdout_lines }}"
    pg_replica_has_other_version: "{{ pg_replica_found.stdout_lines | select('match', 'postgres=') | reject('eq', 'postgres=' ~ pg_replica_postgres_version) | list != [] }}"
    pg_replica_secret_text: "{{ pg_replica_secret }}\n"
  no_log: true

- name: Find the members that have been started
  ansible.builtin.set_fact:
    pg_replica_started: "{{ ansible_play_hosts | zip(members) | selectattr('1.started') | selectattr('1.number') | map('first') | list }}"
    pg_replica_servers: "{{ ansible_play_hosts | zip(members) | rejectattr('1.witness') | map('first') | list }}"
    pg_replica_voters: "{{ ansible_play_hosts | zip(members) | rejectattr('1.read_replica') | map('first') | list }}"
    pg_replica_numbers: "{{ members | map(attribute='number') | map('int') | list }}"
  vars:
    members: "{{ ansible_play_hosts | map('extract', hostvars, 'pg_replica_member') | list }}"

- name: Check the variables
  ansible.builtin.assert:
    that: item.holds
    fail_msg: "{{ item.otherwise }}"
    quiet: true
  loop_control:
    label: "{{ item.about }}"
  loop:
    - about: hosts
      holds: "{{ pg_replica_started | length > 0 or (ansible_play_hosts | length == groups[pg_replica_group] | length and pg_replica_voters | length is odd) }}"
      otherwise: A new cluster needs an odd number of voters, and must be created on all hosts at once. Add a host, or run without --limit.
    - about: servers
      holds: "{{ pg_replica_servers | length > 0 and (pg_replica_started | length > 0 or pg_replica_voters | first in pg_replica_servers) }}"
      otherwise: The first voter must store data. List the witness last, or run without --limit.
    - about: name
      holds: "{{ pg_replica_found.stdout_lines | select('match', 'cluster=') | reject('eq', 'cluster=' ~ pg_replica_cluster) | list == [] }}"
      otherwise: The cluster name on this host does not match pg_replica_cluster. A cluster cannot be renamed.
    - about: version
      holds: "{{ not pg_replica_packages or pg_replica_postgres_version | int > 0 }}"
      otherwise: pg_replica_postgres_version is not set. Set it to a PostgreSQL major version, such as 15.
    - about: database
      holds: "{{ not pg_replica_packages or pg_replica_upgrade | bool or not pg_replica_has_other_version }}"
      otherwise: The database's major version does not match pg_replica_postgres_version. Correct the variable, or see docs/tasks/major-upgrade.md.
    - about: secret
      holds: "{{ pg_replica_found.stdout_lines | select('match', 'secret=') | reject('eq', 'secret=' ~ (pg_replica_secret_text | hash('sha256'))[:16]) | list == [] }}"
      otherwise: The secret on this host does not match pg_replica_secret. Set the variable to the contents of /etc/pg_replica/tls/secret.
    - about: state
      holds: "{{ pg_replica_member.number != '' or not pg_replica_member.started }}"
      otherwise: This host has state in /var/lib/pg_replica, but its configuration file is missing. Restore the file, or rename the directory to replace the member.

- name: Install the packages
  ansible.builtin.import_tasks: install.yml
  when: pg_replica_packages | length > 0

- name: Start the members
  ansible.builtin.import_tasks: start.yml

- name: Restart members whose binaries or configuration have changed
  ansible.builtin.import_tasks: restart.yml

- name: Apply the cluster-wide settings
  ansible.builtin.import_tasks: settings.yml

- name: Upgrade to the new major version
  ansible.builtin.command: pg_replica upgrade --to {{ pg_replica_postgres_version }} --yes {{ pg_replica_upgrade_options }}
  delegate_to: "{{ pg_replica_servers | first }}"
  run_once: true
  when: pg_replica_upgrade | bool and pg_replica_servers | map('extract', hostvars, 'pg_replica_has_other_version') is all
  changed_when: "'--check' not in pg_replica_upgrade_options"
