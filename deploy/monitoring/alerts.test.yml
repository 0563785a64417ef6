# Tests of alerts.yml, for `promtool test rules`: each alert fires when it should, and a healthy cluster causes none.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: a healthy cluster, also during a switchover
    interval: 15s
    input_series:
      - series: up{job="pg_replica",instance="10.0.0.1:8008"}
        values: "1x80"
      - series: patroni_primary{scope="main",name="n1"}
        values: "1x20 0x59"
      - series: patroni_primary{scope="main",name="n2"}
        values: "0x21 1x58"
      - series: patroni_postgres_streaming{scope="main",name="n3"}
        values: "1x80"
      - series: pg_replica_outage{scope="main",name="n1"}
        values: "0x20 1 0x58"
      - series: pg_replica_failover_ready{scope="main",name="n1"}
        values: "1x20 0 0 1x57"
      - series: pg_replica_problem{scope="main",name="n1"}
        values: "0x80"
      - series: pg_replica_raft_leader_known{scope="main",name="n1"}
        values: "1x80"
      - series: pg_replica_replay_lag_bytes{scope="main",name="n3"}
        values: "1000x80"
    alert_rule_test:
      - {eval_time: 10m, alertname: NoPrimary}
      - {eval_time: 5m30s, alertname: NoPrimary}
      - {eval_time: 10m, alertname: SeveralPrimaries}
      - {eval_time: 10m, alertname: MemberDown}
      - {eval_time: 10m, alertname: NoStandby}
      - {eval_time: 5m30s, alertname: NoWrites}
      - {eval_time: 10m, alertname: FailoverWouldStopWrites}
      - {eval_time: 10m, alertname: StandbyBehind}
      - {eval_time: 10m, alertname: MemberProblem}
      - {eval_time: 10m, alertname: NoRaftLeader}
  - name: the primary is lost, and nobody takes over
    interval: 15s
    input_series:
      - series: patroni_primary{scope="main",name="n1"}
        values: "1x4 0x40"
      - series: up{job="pg_replica",instance="10.0.0.1:8008"}
        values: "1x4 0x40"
      - series: pg_replica_raft_leader_known{scope="main",name="n2"}
        values: "1x4 0x40"
    alert_rule_test:
      - eval_time: 5m
        alertname: NoPrimary
        exp_alerts:
          - exp_labels: {scope: main, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#nobody-can-write
              summary: The cluster main has no primary. Nobody can write.
              description: Run `pg_replica status` on any member. It says why no primary is elected, and what to do.
      - eval_time: 5m
        alertname: MemberDown
        exp_alerts:
          - exp_labels: {job: pg_replica, instance: "10.0.0.1:8008", severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-member-is-not-well
              summary: The node at 10.0.0.1:8008 does not respond.
              description: >-
                The cluster tolerates fewer further failures. Look at the host, and at `journalctl -u pg_replica` there.
      - eval_time: 5m
        alertname: NoRaftLeader
        exp_alerts:
          - exp_labels: {scope: main, name: n2, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#nobody-can-write
              summary: n2 of main knows no Raft leader.
              description: >-
                Either it is cut off from the others, or a majority of the members is down. Without a majority, the
                cluster cannot elect a primary.
  - name: commits wait for standbys that are down
    interval: 15s
    input_series:
      - series: patroni_primary{scope="main",name="n1"}
        values: "1x60"
      - series: pg_replica_outage{scope="main",name="n1"}
        values: "1x60"
      - series: pg_replica_failover_ready{scope="main",name="n1"}
        values: "0x60"
    alert_rule_test:
      - eval_time: 2m
        alertname: NoWrites
        exp_alerts:
          - exp_labels: {scope: main, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#nobody-can-write
              summary: The cluster main has a primary, but clients cannot commit.
              description: Run `pg_replica status` on any member. It says what the primary waits for, and what to do.
      - eval_time: 6m
        alertname: FailoverWouldStopWrites
        exp_alerts:
          - exp_labels: {scope: main, severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-member-is-not-well
              summary: If the primary of main failed now, writes might not go on.
              description: Run `pg_replica status` on any member. It names the cause.
  - name: no standby follows the primary, and the archive fails
    interval: 15s
    input_series:
      - series: patroni_primary{scope="main",name="n1"}
        values: "1x60"
      - series: patroni_postgres_streaming{scope="main",name="n2"}
        values: "0x60"
      - series: pg_replica_archive_failing{scope="main",name="n1"}
        values: "1x60"
      - series: pg_replica_archive_waiting_seconds{scope="main",name="n1"}
        values: "0+15x60"
    alert_rule_test:
      - eval_time: 10m
        alertname: NoStandby
        exp_alerts:
          - exp_labels: {scope: main, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-member-is-not-well
              summary: No standby of main follows the primary.
              description: >-
                If the primary fails now, nobody can take over. In quorum-sync mode, writes wait already. `pg_replica
                status` shows the state of each standby.
      - eval_time: 10m
        alertname: ArchiveFails
        exp_alerts:
          - exp_labels: {scope: main, name: n1, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
              summary: main cannot archive its WAL.
              description: >-
                A restore can only reach the last archived file, and the disk of n1 fills up. PostgreSQL's log there says
                why the archive refuses the file.
      - eval_time: 10m
        alertname: ArchiveBehind
        exp_alerts:
          - exp_labels: {scope: main, name: n1, severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
              summary: WAL of main has been waiting for the archive for 10m 0s.
              description: >-
                The archive is slower than the clients write. A restore can only reach the last archived file.
  - name: backups with a warning, without a window, and none at all
    interval: 1m
    input_series:
      - series: pg_replica_backup_warnings{scope="main",name="n1"}
        values: "1x400"
      - series: pg_replica_last_backup_timestamp_seconds{scope="main",name="n1"}
        values: "1x400"
      - series: pg_replica_last_backup_timestamp_seconds{scope="shop",name="n1"}
        values: "1x400"
      - series: pg_replica_recovery_window_verified_timestamp_seconds{scope="shop",name="n1"}
        values: "0+60x400"
      - series: pg_replica_backups_configured{scope="main",name="n1"}
        values: "0x400"
      - series: pg_replica_backups_configured{scope="shop",name="n1"}
        values: "1x400"
      - series: pg_replica_backups_configured{scope="shop",name="n2"}
        values: "0x400"
    alert_rule_test:
      - eval_time: 390m
        alertname: BackupWarning
        exp_alerts:
          - exp_labels: {scope: main, name: n1, severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
              summary: The backups of main have a warning.
              description: "`pg_replica status` shows it, and `pg_replica backup list` shows what can be restored."
      - eval_time: 390m
        alertname: BackupsNotVerified
        exp_alerts:
          - exp_labels: {scope: main, severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
              summary: main has no verified recovery window.
              description: "`pg_replica status` says why. The first verification of a large backup can take hours."
      - eval_time: 390m
        alertname: BackupsNotConfigured
        exp_alerts:
          - exp_labels: {scope: main, severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
              summary: main makes no backups.
              description: "Standbys do not protect against a dropped table. Set backup.repository, or silence this alert."
  - name: one certificate expires in 10 days, and one in 40
    interval: 15s
    input_series:
      - series: pg_replica_certificate_expiry_timestamp_seconds{scope="main",name="n1"}
        values: "864060x10"
      - series: pg_replica_certificate_expiry_timestamp_seconds{scope="main",name="n2"}
        values: "3456060x10"
    alert_rule_test:
      - eval_time: 1m
        alertname: CertificateExpires
        exp_alerts:
          - exp_labels: {scope: main, name: n1, severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#something-is-left-to-do
              summary: The certificate or the CA of n1 (main) expires in 10 days.
              description: Replace its files, which needs no restart. After that day, new connections between members fail.
  - name: a configuration file gets an invalid line
    interval: 15s
    input_series:
      - series: pg_replica_configuration_broken{scope="main",name="n1"}
        values: "0 0 1"
    alert_rule_test:
      - {eval_time: 15s, alertname: ConfigurationBroken}
      - eval_time: 30s
        alertname: ConfigurationBroken
        exp_alerts:
          - exp_labels: {severity: warning, scope: main, name: n1}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#something-is-left-to-do
              summary: A configuration file on n1 of main is invalid.
              description: Its last good version stays in use. `pg_replica status` names the file and the line.
  - name: all members of one cluster are down, and one member of another
    interval: 15s
    input_series:
      - series: patroni_primary{scope="shop",name="n1"}
        values: "1x4 stale"
      - series: patroni_primary{scope="wiki",name="n1"}
        values: "1x40"
      - series: patroni_primary{scope="wiki",name="n2"}
        values: "0x4 stale"
    alert_rule_test:
      - {eval_time: 1m, alertname: ClusterDown}
      - eval_time: 2m
        alertname: ClusterDown
        exp_alerts:
          - exp_labels: {scope: shop, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#nobody-can-write
              summary: No member of shop responds.
              description: Start the hosts, or repair the network. If you have removed the cluster, this alert ends after a day.
  - name: the backups of one of two clusters fail
    interval: 1m
    input_series:
      - series: pg_replica_last_backup_timestamp_seconds{scope="main",name="n1"}
        values: "0x2300"
      - series: pg_replica_last_backup_timestamp_seconds{scope="other",name="n1"}
        values: "0x1440 86400x860"
      - series: pg_replica_backup_failing{scope="main",name="n1"}
        values: "1x60"
    alert_rule_test:
      - {eval_time: 30h, alertname: BackupTooOld}
      - eval_time: 38h
        alertname: BackupTooOld
        exp_alerts:
          - exp_labels: {scope: main, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
              summary: "main has no backup from the last 36 hours."
              description: "`pg_replica backup now` makes one, or says why it cannot."
      - eval_time: 20m
        alertname: BackupFails
        exp_alerts:
          - exp_labels: {scope: main, name: n1, severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#backups-fail
              summary: "Backups fail on n1 (main)."
              description: "`pg_replica status` says why."
  - name: one disk fills up, and another one empties
    interval: 1m
    input_series:
      - series: pg_replica_disk_free_bytes{scope="main",name="n1"}
        values: "7200-60x100"
      - series: pg_replica_disk_size_bytes{scope="main",name="n1"}
        values: "60000x100"
      - series: pg_replica_disk_free_bytes{scope="main",name="n2"}
        values: "7200+60x100"
    alert_rule_test:
      - {eval_time: 10m, alertname: DiskAlmostFull}
      - eval_time: 1h
        alertname: DiskAlmostFull
        exp_alerts:
          - exp_labels: {scope: main, name: n1, severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-disk-fills-up
              summary: "A disk of n1 (main) has only 6% left."
              description: "Enlarge the disk, or free space."
      - eval_time: 1h
        alertname: DiskFillsUp
        exp_alerts:
          - exp_labels: {scope: main, name: n1, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#a-disk-fills-up
              summary: "A disk of n1 (main) will be full in 1h 0m 0s."
              description: "Enlarge the disk, or free space."
  - name: two of three clusters have the same name
    interval: 1m
    input_series:
      - series: pg_replica_cluster_id{scope="main",name="n1"}
        values: "1x10"
      - series: pg_replica_cluster_id{scope="main",name="n2"}
        values: "2x10"
      - series: pg_replica_cluster_id{scope="other",name="n1"}
        values: "3x10"
    alert_rule_test:
      - eval_time: 10m
        alertname: ClustersShareAName
        exp_alerts:
          - exp_labels: {scope: main, severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/alerts.html#clusters-share-a-name
              summary: "Several clusters are called main, so one can hide the outage of another."
              description: "Let Prometheus give each its own label `scope`."
