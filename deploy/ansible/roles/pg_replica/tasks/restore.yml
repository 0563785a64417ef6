# Without a restore time, this only lists the backups. If an interrupted run has already made the same restore, it is kept.
- name: Restore the backup, or look for backups of this cluster
  ansible.builtin.shell:
    cmd: |
      set -e
      settings=/etc/pg_replica/restore.json && trap 'rm -f $settings' EXIT
      install -m 640 -g postgres /dev/stdin $settings
      {% if pg_replica_restore_time == '' %}
      # The exit code is 3 for a new, empty repository.
      pg_replica restore --list --from $settings {{ ignored }} || [ $? = 3 ]
      {% else %}
      target={{ (pg_replica_restore_stanza ~ '@' ~ pg_replica_restore_time ~ pg_replica_restore_options) | quote }}
      if [ -e /var/lib/pg_replica/restored.json ] && [ -e {{ pg_replica_data_dir | quote }}/pg_replica.timelines ]; then
        grep -qxF "$target" /etc/pg_replica/restored && exit
      fi
      pg_replica restore --yes --config-members --only-if-newest --from $settings {{ ignored }} \
        {{ '' if pg_replica_restore_time == 'latest' else '--target-time ' ~ pg_replica_restore_time | string | quote }} \
        {{ '--stanza ' ~ pg_replica_restore_stanza | quote if pg_replica_restore_stanza else '' }} \
        {{ '' if pg_replica_restore_from == pg_replica_backup else '--no-backups' }} \
        {{ pg_replica_restore_options.split() | map('quote') | join(' ') }}
      echo "$target" >/etc/pg_replica/restored
      {% endif %}
    stdin: "{{ {'backup': pg_replica_restore_from} | to_json }}"
  vars:
    ignored: "{{ '--ignore-stanzas ' ~ pg_replica_restore_ignore_stanzas | join(',') | quote if pg_replica_restore_ignore_stanzas else '' }}"
  register: pg_replica_restored
  changed_when: pg_replica_restore_time != ''
  failed_when: false
  # The input contains the repository credentials. The output does not, so the next tasks can show it.
  no_log: true

- name: Refuse to create an empty cluster next to its backups
  ansible.builtin.fail:
    msg: >-
      {{ 'The repository could not be checked for' if pg_replica_restored.rc else 'The repository already has' }}
      backups of {{ pg_replica_cluster }} ({{ (pg_replica_restored.stdout_lines + pg_replica_restored.stderr_lines) | join('; ') }}).
      To restore one, set pg_replica_restore_time to `latest` or to a time. To create an empty cluster, list
      these stanzas in pg_replica_restore_ignore_stanzas.
  when: pg_replica_restore_time == '' and (pg_replica_restored.rc != 0 or pg_replica_restored.stdout != '')

- name: Show the restore's messages
  ansible.builtin.debug:
    msg: >-
      {{ pg_replica_restored.stdout_lines + pg_replica_restored.stderr_lines
         | map('replace', '--stanza', 'pg_replica_restore_stanza')
         | map('replace', '--ignore-stanzas', 'pg_replica_restore_ignore_stanzas') | list }}
  when: pg_replica_restore_time != ''
  failed_when: pg_replica_restored.rc != 0
