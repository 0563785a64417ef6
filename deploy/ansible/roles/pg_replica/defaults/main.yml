# The folder with the Debian packages, on the computer that runs Ansible. Empty: the role installs nothing.
pg_replica_packages: ""
# The major version of PostgreSQL, such as 15. Required if the role installs packages.
pg_replica_postgres: ""
# `latest` also installs new minor versions of PostgreSQL.
pg_replica_postgres_state: present
# The networks from which clients may connect, with TLS and a password.
pg_replica_clients: []
# The lines of pg_hba.conf.
pg_replica_hba: "{{ pg_replica_clients | map('regex_replace', '^(.+)$', 'hostssl all all \\1 scram-sha-256') | list }}"
# The members derive their certificates from it. The first run writes a new one to this file: keep it, and keep it secret.
pg_replica_secret: "{{ lookup('password', playbook_dir ~ '/secrets/' ~ pg_replica_group ~ ' length=64 chars=ascii_letters,digits') }}"
# The group of the inventory that has the members.
pg_replica_group: pg_replica
# How long a member may take to become ready, for example while it copies the database.
pg_replica_wait_seconds: 3600

# These count when a member is created.
pg_replica_name: "{{ inventory_hostname_short }}"
pg_replica_data_dir: /var/lib/postgresql/main
pg_replica_wal_dir: ""
# This one counts when the cluster is created.
pg_replica_mode: quorum-sync
