# Tests of alerts.yml, for `promtool test rules`: each alert fires when it should, and a healthy cluster causes none.
rule_files: [../helm/pg-replica/alerts.yml]
evaluation_interval: 15s
tests:
  - name: a healthy cluster, even during a switchover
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
      - series: pg_replica_replay_lag_bytes{scope="main",name="n3"}
        values: "1000x80"
    alert_rule_test:
      - {eval_time: 10m, alertname: SeveralPrimaries}
      - {eval_time: 10m, alertname: MemberDown}
      - {eval_time: 10m, alertname: NoStandby}
      - {eval_time: 10m, alertname: StandbyBehind}
  - name: the primary is lost, and no standby takes over
    interval: 15s
    input_series:
      - series: patroni_primary{scope="main",name="n1"}
        values: "1x4 0x40"
      - series: up{job="pg_replica",instance="10.0.0.1:8008"}
        values: "1x4 0x40"
    alert_rule_test:
      - eval_time: 5m
        alertname: MemberDown
        exp_alerts:
          - exp_labels: {job: pg_replica, instance: "10.0.0.1:8008", severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
              summary: The member at 10.0.0.1:8008 is not responding.
              description: >-
                The cluster has reduced fault tolerance. Check the host, and run `journalctl -u pg_replica` on it.
  - name: no standby follows the primary
    interval: 15s
    input_series:
      - series: patroni_primary{scope="main",name="n1"}
        values: "1x60"
      - series: patroni_postgres_streaming{scope="main",name="n2"}
        values: "0x60"
    alert_rule_test:
      - eval_time: 10m
        alertname: NoStandby
        exp_alerts:
          - exp_labels: {scope: main, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
              summary: No standby in main is streaming from the primary.
              description: >-
                The cluster cannot fail over. In quorum-sync mode, writes are already blocked. `pg_replica
                status` shows the state of each standby.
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
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
              summary: No member of shop is responding.
              description: Start the hosts or repair the network. If you have removed the cluster, this alert resolves after a day.
  - name: the backups of one of two clusters fail
    interval: 1m
    input_series:
      - series: pg_replica_last_backup_timestamp_seconds{scope="main",name="n1"}
        values: "0x2300"
      - series: pg_replica_last_backup_timestamp_seconds{scope="other",name="n1"}
        values: "0x1440 86400x860"
    alert_rule_test:
      - {eval_time: 30h, alertname: BackupTooOld}
      - eval_time: 38h
        alertname: BackupTooOld
        exp_alerts:
          - exp_labels: {scope: main, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
              summary: "main has not been backed up in the last 36 hours."
              description: "Run `pg_replica backup now` to take a backup or see why it fails."
  - name: one disk fills up, and another one empties
    interval: 1m
    input_series:
      - series: pg_replica_disk_free_bytes{scope="main",name="n1"}
        values: "7200-60x100"
      - series: pg_replica_disk_free_bytes{scope="main",name="n2"}
        values: "7200+60x100"
    alert_rule_test:
      - eval_time: 1h
        alertname: DiskFillsUp
        exp_alerts:
          - exp_labels: {scope: main, name: n1, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
              summary: "A disk on n1 (main) will be full in 1h 0m 0s."
              description: "Enlarge the disk or free up space."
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
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
              summary: "Several clusters are named main, so a healthy one could mask an outage in another."
              description: "Configure Prometheus to give each cluster a unique `scope` label."
  - name: writes stop in one cluster, while the other has a switchover and a member that is cut off
    interval: 15s
    input_series:
      - series: pg_replica_health{scope="main",name="n1",verdict="OK"}
        values: "1x4 0x40"
      - series: pg_replica_health{scope="shop",name="n1",verdict="DEGRADED"}
        values: "1x19 0 1x20"
      - series: pg_replica_health{scope="shop",name="n2",verdict="DEGRADED"}
        values: "0x40"
    alert_rule_test:
      - eval_time: 5m
        alertname: NoWrites
        exp_alerts:
          - exp_labels: {scope: main, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
              summary: No member of main reports that clients can write.
              description: Run `pg_replica status` on any member for details and a suggested command.
  - name: each failing check fires one alert, however many members report it
    interval: 1m
    input_series:
      - series: pg_replica_health_check{scope="main",name="n1",code="CLOCK_SKEW",severity="warning",member="n3"}
        values: "1x1500"
      - series: pg_replica_health_check{scope="main",name="n2",code="CLOCK_SKEW",severity="warning",member="n3"}
        values: "1x1500"
      - series: pg_replica_health_check{scope="main",name="n1",code="ARCHIVE_FAILING",severity="warning",member="n1"}
        values: "1x1500"
      - series: pg_replica_health_check{scope="main",name="n1",code="FAILOVER_PAUSED",severity="warning",member=""}
        values: "1x1500"
      - series: pg_replica_health_check{scope="main",name="n1",code="DATA_RETAINED",severity="notice",member="n2"}
        values: "1x1500"
    alert_rule_test:
      - {eval_time: 1m, alertname: Degraded}
      - {eval_time: 3h, alertname: MaintenanceDue}
      - eval_time: 10m
        alertname: Degraded
        exp_alerts:
          - exp_labels: {scope: main, code: CLOCK_SKEW, member: n3, severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#clock_skew
              summary: main is failing the CLOCK_SKEW check on n3.
              description: Run `pg_replica status` on any member for details and a suggested command.
      - eval_time: 10m
        alertname: DataAtRisk
        exp_alerts:
          - exp_labels: {scope: main, code: ARCHIVE_FAILING, member: n1, severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#archive_failing
              summary: main is failing the ARCHIVE_FAILING check on n1.
              description: Run `pg_replica status` on any member for details and a suggested command.
      - eval_time: 5h
        alertname: MaintenanceDue
        exp_alerts:
          - exp_labels: {scope: main, code: FAILOVER_PAUSED, severity: warning}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#failover_paused
              summary: main is failing the FAILOVER_PAUSED check.
              description: Run `pg_replica status` on any member for details and a suggested command.
      - eval_time: 1450m
        alertname: Notice
        exp_alerts:
          - exp_labels: {scope: main, code: DATA_RETAINED, member: n2, severity: info}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#data_retained
              summary: main is failing the DATA_RETAINED check on n2.
              description: Run `pg_replica status` on any member for details and a suggested command.
  - name: a disk fills up quickly, and is cleaned up
    interval: 1m
    input_series:
      - series: pg_replica_disk_free_bytes{scope="main",name="n1"}
        values: "10000x29 9000-900x9 1000x2 10000x60"
    alert_rule_test:
      - {eval_time: 44m, alertname: DiskFillsUp}
      - {eval_time: 47m, alertname: DiskFillsUp}
      - {eval_time: 50m, alertname: DiskFillsUp}
  - name: automatic failover is paused for an hour
    interval: 1m
    input_series:
      - series: pg_replica_health_check{scope="main",code="FAILOVER_PAUSED",severity="warning"}
        values: "1x60"
    alert_rule_test:
      - {eval_time: 1h, alertname: Degraded}
      - {eval_time: 1h, alertname: MaintenanceDue}
  - name: one router is down, and another one is cut off
    interval: 15s
    input_series:
      - series: up{job="pg_replica_router",instance="app1:8009"}
        values: "1x4 0x20"
      - series: pg_replica_router_cut_off{instance="app2:8009"}
        values: "0x4 1x20"
      - series: pg_replica_router_cut_off{instance="app3:8009"}
        values: "0x17 1 0x6"
    alert_rule_test:
      - eval_time: 5m
        alertname: RouterDown
        exp_alerts:
          - exp_labels: {job: pg_replica_router, instance: "app1:8009", severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
              summary: The router at app1:8009 is not responding.
              description: Check the host, and run `journalctl -u pg_replica-router` on it.
      - eval_time: 4m30s
        alertname: RouterCutOff
        exp_alerts:
          - exp_labels: {instance: "app2:8009", severity: critical}
            exp_annotations:
              runbook_url: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html#alerts
              summary: The router at app2:8009 cannot connect to the cluster.
              description: Its log gives the reason, such as a firewall rule or an outdated CA certificate.
