# The name of the cluster, such as shop. Required. Prometheus tells clusters apart by their names.
pg_replica_cluster: ""
# The directory with the Debian packages, on the computer that runs Ansible. Empty: the role installs nothing.
pg_replica_packages: ""
# The major version of PostgreSQL, such as 15. Required if the role installs packages.
pg_replica_postgres_version: ""
# Whether the role may upgrade the database to that version, and further options of `pg_replica upgrade`.
pg_replica_upgrade: false
pg_replica_upgrade_options: ""
# `latest` also installs new minor versions of PostgreSQL.
pg_replica_postgres_state: present
# More packages for every member with data, such as postgresql-15-postgis-3.
pg_replica_extra_packages: []
# The members derive their certificates from it. The first run writes a new one to this file: keep it, and keep it secret.
pg_replica_secret: "{{ lookup('password', playbook_dir ~ '/secrets/' ~ pg_replica_cluster ~ ' length=64 chars=ascii_letters,digits') }}"
# The group of the inventory that has the members.
pg_replica_group: pg_replica
# How long a member may take to become ready, for example while it copies the database.
pg_replica_wait_seconds: 3600
# Restart a member even if writes have to wait meanwhile, which happens if only two members store data.
pg_replica_force: false

# The settings that all members share. Each run applies them, and undoes what was changed by hand.
pg_replica_mode: quorum-sync
# The networks from which clients may connect, with TLS and a password.
pg_replica_clients: []
# The lines of pg_hba.conf.
pg_replica_hba: "{{ pg_replica_clients | map('regex_replace', '^(.+)$', 'hostssl all all \\1 scram-sha-256') | list }}"
# PostgreSQL's parameters, such as `shared_buffers: 1GB`.
pg_replica_parameters: {}
# The settings of docs/tasks/backup.md, such as `repository: /backup`.
pg_replica_backup: {}
# Any other settings, such as `timing: {lease_ms: 3000}`.
pg_replica_settings: {}

# Where this host is, such as a data centre.
pg_replica_zone: ""

# These apply only when a member is created.
pg_replica_name: "{{ inventory_hostname_short }}"
pg_replica_data_dir: /var/lib/postgresql/main
pg_replica_wal_dir: ""
# A witness votes and stores no data. A read replica stores data and does not vote.
pg_replica_witness: false
pg_replica_read_replica: false

# These apply only when the cluster is created. To restore it from a backup, set `latest`, or a time such as "2026-12-24 03:00+01".
pg_replica_restore_time: ""
# The stanza to restore, if the repository has backups of several clusters.
pg_replica_restore_stanza: ""
# The settings of the repository with that backup.
pg_replica_restore_from: "{{ pg_replica_backup }}"
