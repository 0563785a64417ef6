# docs/install/kubernetes.md describes the chart.

# The image of pg_replica, such as registry.example.org/pg_replica:17. Required.
image: ""
imagePullSecrets: []

# The number of members: 3, 5 or 7. It can grow later.
members: 3
# Allows a lower number of members than before. Remove the last ones from the cluster first.
membersWereRemoved: false

# The settings that all members share. Each `helm upgrade` applies them, and undoes what was changed by hand.
# quorum-sync: a failover loses no commit. async: commits are faster, and a failover may lose the last ones.
mode: quorum-sync
# How long a primary may write without hearing from the other members.
leaseMs: 2000
# PostgreSQL's parameters, such as `shared_buffers: 1GB`.
parameters: {}
# Lines of pg_hba.conf. After them comes a line that accepts every client with a password.
hba: []
# The settings of docs/tasks/backup.md, such as `repository: s3://bucket/shop`.
backup: {}
# Any other settings, such as `max_lag_bytes: 10MB`.
settings: {}

# The volume of each member. docs/tasks/disks.md says how to change its size.
storage:
  size: 10Gi
  # Empty: the default StorageClass.
  class: ""
  # A second volume for the WAL, if this is not empty.
  walSize: ""
  walClass: ""

# Without a request for processor time, a busy pod on the same node can cause a failover. A limit on it can, too.
resources:
  requests:
    cpu: "1"
    memory: 1Gi

# `required`: a member waits for a node or zone that has no other member. `preferred`: it shares one if it has to.
spread:
  nodes: required
  zones: preferred
nodeSelector: {}
tolerations: []

# A Secret with the keys `cluster` (from `openssl rand -hex 32`) and `password` (of the superuser postgres). The members
# derive their certificates from the first. Empty: the chart creates one, with the name of the release.
existingSecret: ""
# A Secret with tls.crt, tls.key and ca.crt, which PostgreSQL shows to its clients instead of its member's certificate.
serverCertificateSecret: ""

# More environment variables for the members, such as POSTGRES_DB.
env: {}

# The routers behind the Service with the name of the release. With 0 there is no such Service.
router:
  replicas: 2
  resources:
    requests:
      cpu: 100m
      memory: 32Mi

networkPolicy:
  enabled: true
  # Who may reach PostgreSQL and the HTTP interface, as in `from` of a NetworkPolicy. Default: this namespace.
  clients:
    - podSelector: {}

# A PodMonitor and the alerts, for the Prometheus Operator.
monitoring:
  enabled: false
  # The labels by which your Prometheus selects them.
  labels: {}
  # Where your team finds docs/on-call/health-checks.md, for the links in the alerts.
  runbookUrl: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html

# A Secret with the keys of the repository, as variables of pgBackRest such as PGBACKREST_REPO1_S3_KEY_SECRET.
# PGBACKREST_REPO1_CIPHER_PASS encrypts the backups. It must be there before the first one, and must not change.
backupSecret: ""
# A PersistentVolumeClaim with the access mode ReadWriteMany, for `repository: /var/lib/pgbackrest`.
backupClaim: ""

# A new cluster can be restored from the repository in `backup`.
restore:
  # `latest`, or a time such as "2026-12-24 03:00+01".
  time: ""
  # The stanza to restore, if the repository has backups of several clusters.
  stanza: ""
  # The new cluster makes no backups itself.
  noBackups: false
