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
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#nobody-can-write
          summary: No member of {{ $labels.scope }} responds.
          description: Start the hosts, or repair the network. If you have removed the cluster, this alert ends after a day.
      - alert: NoPrimary
        expr: sum by (scope) (patroni_primary) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#nobody-can-write
          summary: The cluster {{ $labels.scope }} has no primary. Nobody can write.
          description: Run `pg_replica status` on any member. It says why no primary is elected, and what to do.
      - alert: SeveralPrimaries
        expr: sum by (scope) (patroni_primary) > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#clusters-share-a-name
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
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-member-is-not-well
          summary: The node at {{ $labels.instance }} does not respond.
          description: >-
            The cluster tolerates fewer further failures. Look at the host, and at `journalctl -u pg_replica` there.
      - alert: NoStandby
        expr: sum by (scope) (patroni_postgres_streaming) == 0 and sum by (scope) (patroni_primary) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-member-is-not-well
          summary: No standby of {{ $labels.scope }} follows the primary.
          description: >-
            If the primary fails now, nobody can take over. In quorum-sync mode, writes wait already. `pg_replica status`
            shows the state of each standby.
      - alert: NoWrites
        expr: max by (scope) (pg_replica_outage) == 1 and sum by (scope) (patroni_primary) == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#nobody-can-write
          summary: The cluster {{ $labels.scope }} has a primary, but clients cannot commit.
          description: Run `pg_replica status` on any member. It says what the primary waits for, and what to do.
      - alert: FailoverWouldStopWrites
        expr: max by (scope) (pg_replica_failover_ready) == 0 and sum by (scope) (patroni_primary) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-member-is-not-well
          summary: If the primary of {{ $labels.scope }} failed now, writes might not go on.
          description: Run `pg_replica status` on any member. It names the cause.
      - alert: StandbyBehind
        expr: pg_replica_replay_lag_bytes > 100e6
        for: 5m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-member-is-not-well
          summary: "{{ $labels.name }} of {{ $labels.scope }} is {{ $value | humanize1024 }}B behind the primary."
          description: >-
            Queries there see old data, and a failover to it takes longer. A long query or a slow disk on that host is the
            usual reason.
      - alert: MemberProblem
        expr: pg_replica_problem == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-member-is-not-well
          summary: "{{ $labels.name }} of {{ $labels.scope }} cannot do its work."
          description: Run `pg_replica explain {{ $labels.name }}`. It names the reason.
      - alert: ConfigurationBroken
        expr: pg_replica_configuration_broken == 1
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#something-is-left-to-do
          summary: "A configuration file on {{ $labels.name }} of {{ $labels.scope }} is invalid."
          description: Its last good version stays in use. `pg_replica status` names the file and the line.
      - alert: NoRaftLeader
        expr: pg_replica_raft_leader_known == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#nobody-can-write
          summary: "{{ $labels.name }} of {{ $labels.scope }} knows no Raft leader."
          description: >-
            Either it is cut off from the others, or a majority of the members is down. Without a majority, the cluster
            cannot elect a primary.
      - alert: NoCommitFence
        expr: pg_replica_commit_fence == 0 and patroni_postgres_running == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#something-is-left-to-do
          summary: PostgreSQL of {{ $labels.name }} ({{ $labels.scope }}) runs without the extension pg_replica.
          description: >-
            In async mode, there could be two primaries if both processes of pg_replica on that host die. Install the
            extension, and run `pg_replica restart {{ $labels.name }}`.
      - alert: ArchiveFails
        expr: pg_replica_archive_failing == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
          summary: "{{ $labels.scope }} cannot archive its WAL."
          description: >-
            A restore can only reach the last archived file, and the disk of {{ $labels.name }} fills up. PostgreSQL's log
            there says why the archive refuses the file.
      - alert: ArchiveBehind
        expr: pg_replica_archive_waiting_seconds > 300
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
          summary: WAL of {{ $labels.scope }} has been waiting for the archive for {{ $value | humanizeDuration }}.
          description: The archive is slower than the clients write. A restore can only reach the last archived file.
      - alert: BackupTooOld
        expr: time() - max by (scope) (pg_replica_last_backup_timestamp_seconds) > 36 * 3600
        for: 1h
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
          summary: "{{ $labels.scope }} has no backup from the last 36 hours."
          description: "`pg_replica backup now` makes one, or says why it cannot."
      - alert: BackupFails
        expr: pg_replica_backup_failing == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
          summary: "Backups fail on {{ $labels.name }} ({{ $labels.scope }})."
          description: "`pg_replica status` says why."
      - alert: BackupWarning
        expr: pg_replica_backup_warnings > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
          summary: "The backups of {{ $labels.scope }} have a warning."
          description: "`pg_replica status` shows it, and `pg_replica backup list` shows what can be restored."
      - alert: BackupsNotVerified
        expr: >-
          max by (scope) (pg_replica_last_backup_timestamp_seconds) > 0
          unless on (scope) time() - pg_replica_recovery_window_verified_timestamp_seconds < 3600
        for: 6h
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
          summary: "{{ $labels.scope }} has no verified recovery window."
          description: "`pg_replica status` says why. The first verification of a large backup can take hours."
      - alert: BackupsNotConfigured
        expr: max by (scope) (pg_replica_backups_configured) == 0
        for: 1h
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
          summary: "{{ $labels.scope }} makes no backups."
          description: "Standbys do not protect against a dropped table. Set backup.repository, or silence this alert."
      - alert: DiskAlmostFull
        expr: min by (scope, name) (pg_replica_disk_free_bytes / pg_replica_disk_size_bytes) < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-disk-fills-up
          summary: "A disk of {{ $labels.name }} ({{ $labels.scope }}) has only {{ $value | humanizePercentage }} left."
          description: "Enlarge the disk, or free space."
      - alert: DiskFillsUp
        expr: min by (scope, name) (pg_replica_disk_free_bytes / (-deriv(pg_replica_disk_free_bytes[30m]) > 0)) < 4 * 3600
        for: 15m
        labels:
          severity: critical
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-disk-fills-up
          summary: "A disk of {{ $labels.name }} ({{ $labels.scope }}) will be full in {{ $value | humanizeDuration }}."
          description: "Enlarge the disk, or free space."
      - alert: ClustersShareAName
        expr: max by (scope) (pg_replica_cluster_id) != min by (scope) (pg_replica_cluster_id)
        for: 5m
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#clusters-share-a-name
          summary: "Several clusters are called {{ $labels.scope }}, so one can hide the outage of another."
          description: "Let Prometheus give each its own label `scope`."
      - alert: CommitsNotConfirmed
        expr: increase(pg_replica_cancelled_waits_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-member-is-not-well
          summary: Clients of {{ $labels.scope }} cancelled commits that were waiting for a standby.
          description: >-
            A failover could lose these commits until a later one has succeeded. Give the clients a longer time limit.
      - alert: Failover
        expr: sum by (scope) (increase(pg_replica_elections_total[10m])) > 0
        labels:
          severity: info
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#something-is-left-to-do
          summary: "{{ $labels.scope }} elected a new primary."
          description: "`pg_replica history` says why. If nobody ordered it, look at the host of the former primary."
      - alert: FailoverPaused
        expr: max by (scope) (patroni_is_paused) == 1
        for: 4h
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#something-is-left-to-do
          summary: Automatic failover of {{ $labels.scope }} has been off for four hours.
          description: If the maintenance is over, run `pg_replica resume`.
      - alert: CertificateExpires
        expr: (pg_replica_certificate_expiry_timestamp_seconds - time()) / 86400 < 30
        labels:
          severity: warning
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#something-is-left-to-do
          summary: The certificate or the CA of {{ $labels.name }} ({{ $labels.scope }}) expires in {{ $value | printf "%.0f" }} days.
          description: Replace its files, which needs no restart. After that day, new connections between members fail.
      - alert: RestartPending
        expr: patroni_pending_restart == 1
        for: 1d
        labels:
          severity: info
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#something-is-left-to-do
          summary: Changed parameters of {{ $labels.name }} ({{ $labels.scope }}) have been waiting for a restart for a day.
          description: "`pg_replica restart --pending` restarts the members one after the other."
      - alert: DataMovedAside
        expr: pg_replica_moved_aside_bytes > 0
        for: 7d
        labels:
          severity: info
        annotations:
          runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-disk-fills-up
          summary: "{{ $labels.name }} of {{ $labels.scope }} keeps {{ $value | humanize1024 }}B of old data."
          description: >-
            A rewind or a new copy has moved it aside. If nobody needs it, `pg_replica purge {{ $labels.name }}` deletes
            it.
