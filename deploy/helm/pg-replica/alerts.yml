# Prometheus alerting rules. See docs/tasks/monitoring.md for the scrape configuration. The `scope` label is the cluster
# name, and `name` is the member name.
groups:
  - name: pg_replica
    rules:
      # The other critical alerts cannot fire when no member is reporting metrics. We cannot use `up` here, because it
      # has no `scope` label.
      - alert: ClusterDown
        expr: group by (scope) (last_over_time(patroni_primary[1d])) unless on (scope) patroni_primary
        for: 30s
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: No member of {{ $labels.scope }} is responding.
          description: Start the hosts or repair the network. If you have removed the cluster, this alert resolves after a day.
      # An isolated member reports NO WRITES even if the rest are healthy, so fire only when no member reports
      # otherwise.
      - alert: NoWrites
        expr: max by (scope) (pg_replica_health{verdict=~"OK|DEGRADED"}) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: No member of {{ $labels.scope }} reports that clients can write.
          description: Run `pg_replica status` on any member for details and a suggested command.
      # Each health check belongs to one of the next four alerts.
      - alert: DataAtRisk
        expr: max by (scope, code, member) (pg_replica_health_check{code=~"CLUSTER_SPLIT|SINGLE_COPY|DISK_FULL|ARCHIVE_FAILING"})
        for: 5m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#{{ $labels.code | toLower }}
          summary: "{{ $labels.scope }} is failing the {{ $labels.code }} check{{ with $labels.member }} on {{ . }}{{ end }}."
          description: Run `pg_replica status` on any member for details and a suggested command.
      - alert: Degraded
        expr: max by (scope, code, member) (pg_replica_health_check{severity!="notice", code!~"CLUSTER_SPLIT|SINGLE_COPY|DISK_FULL|ARCHIVE_FAILING|FAILOVER_PAUSED|RESTART_PENDING|POSTGRES_OUTDATED|SERVICE_OUTDATED|NO_BACKUP"})
        for: 2m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#{{ $labels.code | toLower }}
          summary: "{{ $labels.scope }} is failing the {{ $labels.code }} check{{ with $labels.member }} on {{ . }}{{ end }}."
          description: Run `pg_replica status` on any member for details and a suggested command.
      - alert: MaintenanceDue
        expr: max by (scope, code, member) (pg_replica_health_check{code=~"FAILOVER_PAUSED|RESTART_PENDING|POSTGRES_OUTDATED|SERVICE_OUTDATED|NO_BACKUP|BACKUP_WARNING|BACKUPS_DISABLED"})
        for: 4h
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#{{ $labels.code | toLower }}
          summary: "{{ $labels.scope }} is failing the {{ $labels.code }} check{{ with $labels.member }} on {{ . }}{{ end }}."
          description: Run `pg_replica status` on any member for details and a suggested command.
      - alert: Notice
        expr: max by (scope, code, member) (pg_replica_health_check{severity="notice", code!~"BACKUP_WARNING|BACKUPS_DISABLED"})
        for: 1d
        labels:
          severity: info
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#{{ $labels.code | toLower }}
          summary: "{{ $labels.scope }} is failing the {{ $labels.code }} check{{ with $labels.member }} on {{ . }}{{ end }}."
          description: Run `pg_replica status` on any member for details and a suggested command.
      # The remaining alerts need a trend, or a view from outside the cluster.
      - alert: SeveralPrimaries
        expr: sum by (scope) (patroni_primary) > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: Several members of {{ $labels.scope }} claim to be the primary.
          description: >-
            Prometheus is probably scraping the same member twice, or two clusters with the same name. If not, stop all
            clients and report a bug.
      - alert: MemberDown
        expr: up{job="pg_replica"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: The member at {{ $labels.instance }} is not responding.
          description: >-
            The cluster has reduced fault tolerance. Check the host, and run `journalctl -u pg_replica` on it.
      - alert: NoStandby
        expr: sum by (scope) (patroni_postgres_streaming) == 0 and sum by (scope) (patroni_primary) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: No standby in {{ $labels.scope }} is streaming from the primary.
          description: >-
            The cluster cannot fail over. In quorum-sync mode, writes are already blocked. `pg_replica status`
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
            Queries on this standby return stale data, and failing over to it would take longer. The usual cause is a
            long-running query or a slow disk.
      - alert: BackupTooOld
        expr: time() - max by (scope) (pg_replica_last_backup_timestamp_seconds) > 36 * 3600
        for: 1h
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: "{{ $labels.scope }} has not been backed up in the last 36 hours."
          description: "Run `pg_replica backup now` to take a backup or see why it fails."
      # The second condition silences the alert as soon as the disk has been cleaned up or has stopped filling.
      - alert: DiskFillsUp
        expr: >-
          min by (scope, name) (
          pg_replica_disk_free_bytes / (-deriv(pg_replica_disk_free_bytes[30m]) > 0) < 4 * 3600
          and pg_replica_disk_free_bytes / ((pg_replica_disk_free_bytes offset 15m - pg_replica_disk_free_bytes) / 900 > 0) < 4 * 3600
          )
        for: 15m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: "A disk on {{ $labels.name }} ({{ $labels.scope }}) will be full in {{ $value | humanizeDuration }}."
          description: "Enlarge the disk or free up space."
      - alert: ClustersShareAName
        expr: max by (scope) (pg_replica_cluster_id) != min by (scope) (pg_replica_cluster_id)
        for: 5m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: "Several clusters are named {{ $labels.scope }}, so a healthy one could mask an outage in another."
          description: "Configure Prometheus to give each cluster a unique `scope` label."
      - alert: CommitsNotConfirmed
        expr: increase(pg_replica_canceled_waits_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: Clients of {{ $labels.scope }} canceled commits that were waiting for a standby.
          description: >-
            A failover could lose these commits until a later one has succeeded. Increase the client timeouts.
      - alert: Failover
        expr: max by (scope) (pg_replica_last_failed_epoch) > min_over_time((max by (scope) (pg_replica_last_failed_epoch))[10m:])
        labels:
          severity: info
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: "The primary of {{ $labels.scope }} has failed."
          description: "Run `pg_replica history` to see why, and check the former primary's host."
      # A router can be cut off from a cluster that is healthy.
      - alert: RouterDown
        expr: up{job="pg_replica_router"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: The router at {{ $labels.instance }} is not responding.
          description: Check the host, and run `journalctl -u pg_replica-router` on it.
      - alert: RouterCutOff
        expr: pg_replica_router_cut_off == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: The router at {{ $labels.instance }} cannot connect to the cluster.
          description: Its log gives the reason, such as a firewall rule or an outdated CA certificate.
      - alert: CommitOutcomeUnknown
        expr: increase(pg_replica_router_errors_total{sqlstate="08007"}[1h]) > 0
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
          summary: The router at {{ $labels.instance }} could not tell a client whether its commit had succeeded.
          description: Check whether the application has verified the transaction's effect before retrying it.
