# Cluster name, such as shop. Required, and should be unique, because Prometheus identifies clusters by name.
pg_replica_cluster: ""
# Directory on the Ansible controller that contains the Debian packages. Leave empty to skip installation.
pg_replica_packages: ""
# PostgreSQL major version, such as 15. Required if the role installs packages.
pg_replica_postgres_version: ""
# Whether the role may perform a major upgrade to that version, and extra options for `pg_replica upgrade`.
pg_replica_upgrade: false
pg_replica_upgrade_options: ""
# `latest` also installs new minor versions of PostgreSQL.
pg_replica_postgres_state: present
# Additional packages to install on every data member, such as postgresql-15-postgis-3.
pg_replica_extra_packages: []
# Secret from which the members derive their certificates. The first run generates this file. Back it up and keep it
# private.
pg_replica_secret: "{{ lookup('password', playbook_dir ~ '/secrets/' ~ pg_replica_cluster ~ ' length=64 chars=ascii_letters,digits') }}"
# Set to true for one run after you have changed the secret. With `prepare`, the run stops once both secrets are trusted.
pg_replica_rotate_secret: false
# Inventory group that contains the members and the routers.
pg_replica_group: pg_replica
# How long a member may take to become ready, for example while it copies the database.
pg_replica_wait_seconds: 3600
# Restart a member even if that temporarily blocks writes, as it does when only two members store data.
pg_replica_force: false
# Pass --show-values to `config apply`, for example to see why a setting was rejected. The output may contain passwords.
pg_replica_show_values: false

# Cluster-wide settings. Every run applies them, overwriting any manual changes.
pg_replica_mode: quorum-sync
# Keep accepting writes while no standby is available. Recommended for two database servers and a witness.
pg_replica_allow_single_copy: false
# The networks from which clients may connect, with TLS and a password.
pg_replica_clients: []
# pg_hba.conf entries.
pg_replica_hba: "{{ pg_replica_clients | map('regex_replace', '^(.+)$', 'hostssl all all \\1 scram-sha-256') | list }}"
# PostgreSQL parameters, such as `shared_buffers: 1GB`.
pg_replica_parameters: {}
# Backup settings, such as `repository: /backup`. See docs/tasks/backup.md.
pg_replica_backup: {}
# Any other settings, such as `timing: {failover_timeout_ms: 5000}`.
pg_replica_settings: {}

# This host's zone, such as the name of its data center.
pg_replica_zone: ""
# Any keys of this host's configuration file, such as `log: {level: debug}`. See docs/reference/configuration.md.
pg_replica_config: {}
# Set to true to remove this host's member or router. The database directory is kept.
pg_replica_absent: false

# Set to true on an application host, which then runs a router instead of a member.
pg_replica_router: false
# Options of `pg_replica router`, such as `listen: localhost:15432`. By default, metrics are served on port 8009.
pg_replica_router_options: {}

# These apply only when a member is created.
pg_replica_name: "{{ inventory_hostname_short }}"
pg_replica_data_dir: /var/lib/postgresql/main
pg_replica_wal_dir: ""
# A witness votes but stores no data. A read replica stores data but does not vote.
pg_replica_witness: false
pg_replica_read_replica: false

# These apply only when the cluster is created. To restore from a backup, set the time to `latest` or to a timestamp
# such as "2026-12-24 03:00+01".
pg_replica_restore_time: ""
# The stanza to restore, if the repository has backups of several clusters.
pg_replica_restore_stanza: ""
# A cluster is created, empty or from a backup, only if every newer stanza with backups is listed here.
pg_replica_restore_ignore_stanzas: []
# Other options for `pg_replica restore`, such as "--target-timeline 3 -- --process-max=8".
pg_replica_restore_options: ""
# Settings for the repository to restore from.
pg_replica_restore_from: "{{ pg_replica_backup }}"
