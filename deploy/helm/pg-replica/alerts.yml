# Alerts for Prometheus. docs/tasks/monitoring.md says how to collect the metrics. `scope` is the name of the cluster, and `name`
# that of the member.
groups:
  - name: pg_replica
    rules:
      # Every other critical alert needs a member's metrics. `up` has no `scope`, so it cannot tell clusters apart.
      - alert: ClusterDown
        expr: group by (scope) (last_over_time(patroni_primary[1d])) unless on (scope) patroni_primary
        for: 30s
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: No member of {{ $labels.scope }} responds.
          description: Start the hosts, or repair the network. If you have removed the cluster, this alert ends after a day.
      # A member that is cut off says NO WRITES while the others carry on, so this waits until none says otherwise.
      - alert: NoWrites
        expr: max by (scope) (pg_replica_health{verdict=~"OK|DEGRADED"}) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: No member of {{ $labels.scope }} reports that clients can write.
          description: Run `pg_replica status` on any member. It shows the details and the next command.
      # Each health check belongs to one of the next four alerts.
      - alert: DataAtRisk
        expr: max by (scope, code, member) (pg_replica_health_check{code=~"CLUSTER_SPLIT|DISK_FULL|ARCHIVE_FAILING"})
        for: 5m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#{{ $labels.code | toLower }}
          summary: "{{ $labels.scope }} fails the check {{ $labels.code }}{{ with $labels.member }} on {{ . }}{{ end }}."
          description: Run `pg_replica status` on any member. It shows the details and the next command.
      - alert: Degraded
        expr: max by (scope, code, member) (pg_replica_health_check{severity!="notice", code!~"CLUSTER_SPLIT|DISK_FULL|ARCHIVE_FAILING|FAILOVER_PAUSED|RESTART_PENDING|POSTGRES_OUTDATED|SERVICE_OUTDATED|NO_RECOVERY_WINDOW"})
        for: 2m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#{{ $labels.code | toLower }}
          summary: "{{ $labels.scope }} fails the check {{ $labels.code }}{{ with $labels.member }} on {{ . }}{{ end }}."
          description: Run `pg_replica status` on any member. It shows the details and the next command.
      - alert: MaintenanceDue
        expr: max by (scope, code, member) (pg_replica_health_check{code=~"FAILOVER_PAUSED|RESTART_PENDING|POSTGRES_OUTDATED|SERVICE_OUTDATED|NO_RECOVERY_WINDOW|BACKUP_WARNING|BACKUPS_DISABLED"})
        for: 4h
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#{{ $labels.code | toLower }}
          summary: "{{ $labels.scope }} fails the check {{ $labels.code }}{{ with $labels.member }} on {{ . }}{{ end }}."
          description: Run `pg_replica status` on any member. It shows the details and the next command.
      - alert: Notice
        expr: max by (scope, code, member) (pg_replica_health_check{severity="notice", code!~"BACKUP_WARNING|BACKUPS_DISABLED"})
        for: 1d
        labels:
          severity: info
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#{{ $labels.code | toLower }}
          summary: "{{ $labels.scope }} fails the check {{ $labels.code }}{{ with $labels.member }} on {{ . }}{{ end }}."
          description: Run `pg_replica status` on any member. It shows the details and the next command.
      # The remaining alerts need a trend, or a view from outside the cluster.
      - alert: SeveralPrimaries
        expr: sum by (scope) (patroni_primary) > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: Several members of {{ $labels.scope }} say that they are the primary.
          description: >-
            Prometheus probably collects the same member twice, or two clusters with the same name. If not, stop all
            clients, and report this as a defect.
      - alert: MemberDown
        expr: up{job="pg_replica"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: The node at {{ $labels.instance }} does not respond.
          description: >-
            The cluster tolerates fewer further failures. Look at the host, and at `journalctl -u pg_replica` there.
      - alert: NoStandby
        expr: sum by (scope) (patroni_postgres_streaming) == 0 and sum by (scope) (patroni_primary) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: No standby of {{ $labels.scope }} follows the primary.
          description: >-
            If the primary fails now, nobody can take over. In quorum-sync mode, writes wait already. `pg_replica status`
            shows the state of each standby.
      - alert: StandbyBehind
        expr: pg_replica_replay_lag_bytes > 100e6
        for: 5m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: "{{ $labels.name }} of {{ $labels.scope }} is {{ $value | humanize1024 }}B behind the primary."
          description: >-
            Queries there see old data, and a failover to it takes longer. A long query or a slow disk on that host is the
            usual reason.
      - alert: BackupTooOld
        expr: time() - max by (scope) (pg_replica_last_backup_timestamp_seconds) > 36 * 3600
        for: 1h
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: "{{ $labels.scope }} has no backup from the last 36 hours."
          description: "`pg_replica backup now` makes one, or says why it cannot."
      - alert: DiskFillsUp
        expr: min by (scope, name) (pg_replica_disk_free_bytes / (-deriv(pg_replica_disk_free_bytes[30m]) > 0)) < 4 * 3600
        for: 15m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: "A disk of {{ $labels.name }} ({{ $labels.scope }}) will be full in {{ $value | humanizeDuration }}."
          description: "Enlarge the disk, or free space."
      - alert: ClustersShareAName
        expr: max by (scope) (pg_replica_cluster_id) != min by (scope) (pg_replica_cluster_id)
        for: 5m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: "Several clusters are called {{ $labels.scope }}, so one can hide the outage of another."
          description: "Let Prometheus give each its own label `scope`."
      - alert: CommitsNotConfirmed
        expr: increase(pg_replica_cancelled_waits_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: Clients of {{ $labels.scope }} cancelled commits that were waiting for a standby.
          description: >-
            A failover could lose these commits until a later one has succeeded. Give the clients a longer time limit.
      - alert: Failover
        expr: sum by (scope) (increase(pg_replica_elections_total[10m])) > 0
        labels:
          severity: info
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: "{{ $labels.scope }} elected a new primary."
          description: "`pg_replica history` says why. If nobody requested it, look at the host of the former primary."
