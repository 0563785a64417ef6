- name: Apply the settings from the role variables
  ansible.builtin.command:
    cmd: >-
      pg_replica config apply /dev/stdin --json {{ ansible_check_mode | ternary('--dry-run', '') }}
      {{ pg_replica_show_values | bool | ternary('--show-values', '') }}
    stdin: "{{ pg_replica_settings | combine(named) | to_json }}"
  vars:
    named:
      mode: "{{ pg_replica_mode }}"
      hba: "{{ pg_replica_hba }}"
      parameters: "{{ pg_replica_parameters }}"
      backup: "{{ pg_replica_backup }}"
  delegate_to: "{{ pg_replica_servers | first }}"
  run_once: true
  register: pg_replica_applied
  check_mode: false
  changed_when: false
  failed_when: false
  # The input contains the repository credentials. The output does not, so the next task can show it.
  no_log: true

- name: Show what has changed (pg_replica_show_values=true reveals hidden text)
  ansible.builtin.debug:
    msg: "{{ pg_replica_applied.stderr or (pg_replica_applied.stdout | from_json).differences }}"
  run_once: true
  changed_when: "'->' in pg_replica_applied.stdout"
  failed_when: pg_replica_applied.rc != 0

- name: Restart PostgreSQL on members with a pending restart
  ansible.builtin.command: pg_replica restart --pending --yes {{ pg_replica_force | bool | ternary('--force', '') }}
  delegate_to: "{{ pg_replica_servers | first }}"
  run_once: true
  register: pg_replica_restarted
  changed_when: "'No member needs a restart' not in pg_replica_restarted.stdout"
