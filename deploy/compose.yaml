# A three-member cluster with automatic failover on a single machine. To survive a host failure, run each member on a
# separate host. See docs/install/docker.md for how to create the two secrets and start the containers.
name: pg_replica

x-member: &member
  image: ${PG_REPLICA_IMAGE:-pg_replica}
  environment:
    CLUSTER_MEMBERS: db1,db2,db3
    CLUSTER_SECRET_FILE: /run/secrets/cluster
    POSTGRES_PASSWORD_FILE: /run/secrets/password
  secrets: [cluster, password]
  restart: always
  # Allows time for a primary to switch over before it stops.
  stop_grace_period: 15m
  # Prevents other busy containers from delaying the primary's lease renewals. The default is 1024.
  cpu_shares: 8192
  shm_size: 256m

services:
  db1:
    <<: *member
    hostname: db1
    volumes: ["db1:/var/lib/postgresql"]
    ports: ["127.0.0.1:5431:5432"]
  db2:
    <<: *member
    hostname: db2
    volumes: ["db2:/var/lib/postgresql"]
    ports: ["127.0.0.1:5432:5432"]
  db3:
    <<: *member
    hostname: db3
    volumes: ["db3:/var/lib/postgresql"]
    ports: ["127.0.0.1:5433:5432"]
  router:
    image: ${PG_REPLICA_IMAGE:-pg_replica}
    profiles: [app]
    command: [pg_replica, router, --members, "db1,db2,db3", --ca, /run/ca.crt]
    volumes: ["./ca.crt:/run/ca.crt:ro"]
    healthcheck:
      disable: true
    restart: always
  # The application shares the router's network namespace, so it can connect to localhost.
  app:
    image: ${PG_REPLICA_IMAGE:-pg_replica}
    profiles: [app]
    network_mode: service:router
    entrypoint: [psql, --host=localhost, --username=postgres]
    environment: [PGPASSWORD]

volumes:
  db1:
  db2:
  db3:

secrets:
  cluster:
    file: ./secrets/cluster
  password:
    file: ./secrets/password
