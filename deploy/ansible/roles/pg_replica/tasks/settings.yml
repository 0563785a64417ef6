- name: Apply the settings from the role variables
  ansible.builtin.command:
    cmd: >-
      pg_replica config apply /dev/stdin --json {{ ansible_check_mode | ternary('--dry-run', '') }}
      {{ pg_replica_show_values | bool | ternary('--show-values', '') }}
    stdin: "{{ pg_replica_settings | combine(named) | to_json }}"
  vars:
    named:
      mode: "{{ pg_replica_mode }}"
      allow_single_copy: "{{ pg_replica_allow_single_copy | bool }}"
      hba: "{{ pg_replica_hba }}"
      parameters: "{{ pg_replica_parameters }}"
      backup: "{{ pg_replica_backup }}"
  register: pg_replica_applied
  check_mode: false
  changed_when: false
  failed_when: false
  # The input contains the repository credentials. The output does not, so the next task can show it.
  no_log: true

- name: Show what has changed (pg_replica_show_values=true reveals hidden text)
  ansible.builtin.debug:
    msg: "{{ pg_replica_applied.stderr or (pg_replica_applied.stdout | from_json).differences }}"
  changed_when: "'->' in pg_replica_applied.stdout"
  # A preview cannot validate a library whose package it has not installed.
  failed_when: pg_replica_applied.rc != 0 and not (ansible_check_mode and pg_replica_extras is changed)

- name: Preview the restarts of PostgreSQL
  when: ansible_check_mode
  block:
    - name: List the parameters that require a restart
      ansible.builtin.command:
        argv: [runuser, -u, postgres, --, psql, -XAtc, "select 'parameters.' || lower(name) from pg_settings where context = 'postmaster'"]
        chdir: /
      register: pg_replica_static
      changed_when: false
      check_mode: false

    - name: Show why PostgreSQL would be restarted
      ansible.builtin.debug:
        msg: Would restart PostgreSQL on one member at a time, with a switchover, for {{ reasons | join(', ') }}.
      vars:
        differences: "{{ (pg_replica_applied.stdout | from_json).differences if pg_replica_applied.rc == 0 else [] }}"
        parameters: "{{ differences | map('split', ':') | map('first') | map('lower') | select('in', pg_replica_static.stdout_lines) | list }}"
        archiving: "{{ differences | select('match', 'backup.repository: .*\\(not set\\)') | map('split', ':') | map('first') | list }}"
        pending: "{{ pg_replica_status.checks | map(attribute='code') | select('in', ['RESTART_PENDING', 'POSTGRES_OUTDATED']) | list }}"
        unchecked: "{{ ['the new settings, if they require it'] if pg_replica_applied.rc != 0 else [] }}"
        reasons: "{{ parameters + archiving + pending + unchecked }}"
      when: reasons | length > 0
      changed_when: true

- name: Restart PostgreSQL on members with a pending restart
  ansible.builtin.command: pg_replica restart --pending --yes {{ pg_replica_force | bool | ternary('--force', '') }}
  register: pg_replica_restarted
  changed_when: "'No member needs a restart' not in pg_replica_restarted.stdout"
