- name: Compare the secrets
  ansible.builtin.set_fact:
    pg_replica_has_other_secret: "{{ pg_replica_old_secrets | reject('eq', pg_replica_new_secret | string) | list != [] }}"
    pg_replica_other_secrets: "{{ others | length }}"
    pg_replica_has_valid_secret: "{{ new | string is match('\\S{32,128}$') }}"
    # A rotation takes three steps, and an interrupted one resumes. Each step is the content of the secret file.
    pg_replica_secret_steps: "{{ [new] if not others else prepare if pg_replica_rotate_secret == 'prepare' else prepare + switch }}"
  vars:
    new: "{{ pg_replica_new_secret }}"
    found: "{{ ansible_play_hosts | map('extract', hostvars, 'pg_replica_old_secrets') | select | list }}"
    others: "{{ found | flatten | unique | reject('eq', new) | list }}"
    prepare: "{{ [new ~ ' ' ~ others[0]] if new in found | map('first') else [others[0] ~ ' ' ~ new] }}"
    switch: "{{ [new ~ ' ' ~ others[0], new] }}"
  no_log: true

- name: Check the variables
  ansible.builtin.assert:
    that: item.holds
    fail_msg: "{{ item.otherwise }}"
    quiet: true
  loop_control:
    label: "{{ item.about }}"
  vars:
    exists: "{{ pg_replica_started | length > 0 }}"
    names: "{{ pg_replica_members | map('extract', hostvars, ['pg_replica_host', 'name']) | list }}"
    has_all_hosts: "{{ ansible_play_hosts | length == groups[pg_replica_group] | length }}"
    rotates: "{{ pg_replica_rotate_secret == 'prepare' or pg_replica_rotate_secret | bool }}"
  loop:
    - about: servers
      holds: "{{ pg_replica_servers | length > 0 and (exists or pg_replica_voters | first | default('') in pg_replica_servers) }}"
      otherwise: The first voter must store data. List the witness last, or include a data member in --limit.
    - about: hosts
      holds: "{{ exists or (has_all_hosts and pg_replica_voters | length is odd) }}"
      otherwise: A new cluster needs an odd number of voters, and must be created on all hosts at once. Add a host, or run without --limit.
    - about: name
      holds: "{{ pg_replica_host.cluster in ['', pg_replica_cluster] }}"
      otherwise: The cluster name on this host does not match pg_replica_cluster. A cluster cannot be renamed.
    - about: version
      holds: "{{ not pg_replica_packages or pg_replica_postgres_version | int > 0 }}"
      otherwise: pg_replica_postgres_version is not set. Set it to a PostgreSQL major version, such as 15.
    - about: database
      holds: "{{ not pg_replica_packages or pg_replica_upgrade | bool or not pg_replica_host.member or not pg_replica_host.has_other_version }}"
      otherwise: The database's major version does not match pg_replica_postgres_version. Correct the variable, or see docs/tasks/major-upgrade.md.
    - about: strength
      holds: "{{ pg_replica_has_valid_secret }}"
      otherwise: The secret is too weak. pg_replica_secret must consist of 32 to 128 random characters, without spaces.
    - about: secret
      holds: "{{ not pg_replica_has_other_secret or (rotates and pg_replica_other_secrets | int == 1) }}"
      otherwise: >-
        The secret on this host does not match pg_replica_secret. Set the variable to the contents of
        /etc/pg_replica/tls/secret, or see docs/tasks/certificates.md to rotate the secret.
    - about: rotation
      holds: "{{ not rotates or (has_all_hosts and pg_replica_other_secrets | int > 0) }}"
      otherwise: >-
        A rotation needs a new value in pg_replica_secret, and must run on all hosts at once, without --limit. If all
        members already have the new secret, finish the rotation with an ordinary run.
    - about: duplicates
      holds: "{{ not pg_replica_host.member or names | select('eq', pg_replica_host.name) | list | length == 1 }}"
      otherwise: Several hosts have the same member name, so one would replace the other. Set pg_replica_name for each.
    - about: removal
      holds: "{{ not (pg_replica_host.absent and pg_replica_host.started and has_all_hosts) or pg_replica_host.read_replica or pg_replica_voters | length >= 3 }}"
      otherwise: Fewer than three voters would remain. Add a replacement for this member.
    - about: settings
      holds: "{{ pg_replica_settings.keys() | intersect(['mode', 'allow_single_copy', 'hba', 'parameters', 'backup']) | length == 0 }}"
      otherwise: Some keys in pg_replica_settings have their own variables. Use pg_replica_mode, pg_replica_allow_single_copy, pg_replica_hba, pg_replica_parameters and pg_replica_backup.
    - about: state
      holds: "{{ pg_replica_host.number != '' or not pg_replica_host.started }}"
      otherwise: This host has state in /var/lib/pg_replica, but its configuration file is missing. Restore the file, or rename the directory to replace the member.
    - about: router
      holds: "{{ not pg_replica_host.router or not pg_replica_host.started }}"
      otherwise: This host runs a member, so it cannot become a router. Remove the member first, with pg_replica_absent.
    - about: restore
      holds: "{{ not exists or pg_replica_restore_time == '' }}"
      otherwise: >-
        The cluster already exists, so pg_replica_restore_time would have no effect. Unset the variable, or see
        docs/tasks/restore.md to restore onto these hosts.
