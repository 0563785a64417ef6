# docs/install/kubernetes.md describes the chart.

# pg_replica container image, such as registry.example.org/pg_replica:17. Required.
image: ""
imagePullSecrets: []

# Secret with the keys `cluster` (from `openssl rand -hex 32`) and `password` (for the postgres superuser). The members
# derive their certificates from `cluster`. Required: the chart never creates or changes this Secret.
existingSecret: ""

# Number of database servers: 3, 5 or 7, or 2, 4 or 6 with a witness. You can change it later.
members: 3
# A witness votes, but stores no data. With two servers, you probably also want allowSingleCopy.
witness:
  enabled: false
  resources:
    requests:
      cpu: 100m
      memory: 64Mi

# Cluster-wide settings. Whenever a value changes, the reconciler applies them, overwriting any manual changes.
#
# With quorum-sync, a failover loses no commits. With async, commits are faster, but a failover may lose the most recent
# ones.
mode: quorum-sync
# With quorum-sync, keep accepting writes while no standby is available. See docs/promises/guarantees.md.
allowSingleCopy: false
# The longest pause or network interruption that the cluster rides out without a failover.
failoverTimeoutMs: 2000
# PostgreSQL parameters, such as `shared_buffers: 1GB`.
parameters: {}
# pg_hba.conf entries. They are followed by a rule that allows password authentication from any address.
hba: []
# Backup settings, such as `repository: s3://bucket/shop`. See docs/tasks/backup.md.
backup: {}
# Any other settings, such as `max_lag_bytes: 10MB`.
settings: {}

# Each member's data volume. To resize it later, see docs/tasks/disks.md.
storage:
  size: 10Gi
  # Leave empty to use the default StorageClass.
  class: ""
  # Set a size to put WAL on a separate volume.
  walSize: ""
  walClass: ""

# Without a CPU request, a busy pod on the same node can cause a failover. Throttling by a CPU limit can do the same.
resources:
  requests:
    cpu: "1"
    memory: 1Gi

# With `required`, a pod stays pending until it can have a node or zone to itself. With `preferred`, members share one
# if necessary.
spread:
  nodes: required
  zones: preferred

# These apply to all of the chart's pods.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}

# The database servers' service account. It needs no permissions in Kubernetes, but can give access to S3.
serviceAccount:
  create: true
  # Defaults to the name of the release.
  name: ""
  annotations: {}

# Additions to the database servers' pods, in Kubernetes syntax. The mounts are for the `postgres` container.
extraVolumes: []
extraVolumeMounts: []
initContainers: []
sidecars: []

# Secret with tls.crt, tls.key and ca.crt. PostgreSQL presents this certificate to clients instead of the member's own.
serverCertificateSecret: ""

# Additional environment variables for the members, such as POSTGRES_DB.
env: {}

# The routers run behind the Service. A client keeps working after the loss of another node if its own node has a router.
router:
  replicas: 3
  resources:
    requests:
      cpu: 100m
      memory: 32Mi

# The Service is named after the release. To reach it from outside, also add an ipBlock to networkPolicy.clients.
service:
  type: ClusterIP
  annotations: {}
  loadBalancerSourceRanges: []

# The pod that applies these values to the cluster.
reconciler:
  resources:
    requests:
      cpu: 10m
      memory: 32Mi

networkPolicy:
  enabled: true
  # Who may connect to PostgreSQL and the HTTP API, in NetworkPolicy `from` syntax. Defaults to this namespace.
  clients:
    - podSelector: {}

# Creates a PodMonitor and alerting rules for the Prometheus Operator.
monitoring:
  enabled: false
  # Labels that your Prometheus uses to select these resources.
  labels: {}
  # URL of your copy of docs/on-call/health-checks.md, used for the runbook links in alerts.
  runbookUrl: file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html

# Secret with the repository credentials as pgBackRest environment variables, such as PGBACKREST_REPO1_S3_KEY_SECRET. To
# encrypt backups, set PGBACKREST_REPO1_CIPHER_PASS before the first backup, and never change it.
backupSecret: ""
# A PersistentVolumeClaim with the access mode ReadWriteMany, for `repository: /var/lib/pgbackrest`.
backupClaim: ""

# A new cluster can be restored from the repository in `backup`. See docs/tasks/restore.md.
restore:
  # `latest`, or a time such as "2026-12-24 03:00+01".
  time: ""
  # The stanza to restore, if the repository has backups of several clusters.
  stanza: ""
  # A cluster is created, empty or from a backup, only if every newer stanza with backups is listed here.
  ignoreStanzas: []
  # Set to true if the restored cluster should not take backups of its own.
  noBackups: false
  # Other options for `pg_replica restore`, such as "--target-timeline 3 -- --process-max=8".
  options: ""
