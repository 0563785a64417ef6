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
      - series: pg_replica_lag_bytes{scope="main",name="n3"}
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
              summary: The cluster main has no primary. Nobody can write.
              description: Run `pg_replica status` on any member. It says why no primary is elected, and what to do.
      - eval_time: 5m
        alertname: MemberDown
        exp_alerts:
          - exp_labels: {job: pg_replica, instance: "10.0.0.1:8008", severity: warning}
            exp_annotations:
              summary: The node at 10.0.0.1:8008 does not respond.
              description: >-
                The cluster tolerates fewer further failures. Look at the host, and at `journalctl -u pg_replica` there.
      - eval_time: 5m
        alertname: NoRaftLeader
        exp_alerts:
          - exp_labels: {scope: main, name: n2, severity: critical}
            exp_annotations:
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
              summary: The cluster main has a primary, but clients cannot commit.
              description: Run `pg_replica status` on any member. It says what the primary waits for, and what to do.
      - eval_time: 6m
        alertname: FailoverWouldStopWrites
        exp_alerts:
          - exp_labels: {scope: main, severity: warning}
            exp_annotations:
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
              summary: No standby of main follows the primary.
              description: >-
                If the primary fails now, nobody can take over. In quorum-sync mode, writes wait already. `pg_replica
                status` shows the state of each standby.
      - eval_time: 10m
        alertname: ArchiveFails
        exp_alerts:
          - exp_labels: {scope: main, name: n1, severity: critical}
            exp_annotations:
              summary: main cannot archive its WAL.
              description: >-
                A restore can only reach the last archived file, and the disk of n1 fills up. PostgreSQL's log there says
                why the archive refuses the file.
      - eval_time: 10m
        alertname: ArchiveBehind
        exp_alerts:
          - exp_labels: {scope: main, name: n1, severity: warning}
            exp_annotations:
              summary: WAL of main has been waiting for the archive for 10m 0s.
              description: >-
                The archive is slower than the clients write. A restore can only reach the last archived file.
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
              summary: A configuration file of PostgreSQL on n1 of main is invalid.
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
              summary: No member of shop responds.
              description: Start the hosts, or repair the network. If you have removed the cluster, this alert ends after a day.
