# A cluster of three members with automatic failover, on one computer. Against the loss of a host, run each member on a
# host of its own. docs/install/docker.md has the commands, and creates the two secrets.
name: pg_replica

x-member: &member
  image: ${PG_REPLICA_IMAGE:-pg_replica}
  environment:
    CLUSTER_MEMBERS: db1,db2,db3
    CLUSTER_SECRET_FILE: /run/secrets/cluster
    POSTGRES_PASSWORD_FILE: /run/secrets/password
  secrets: [cluster, password]
  restart: always
  # A primary hands over to a standby before it stops.
  stop_grace_period: 15m
  # Busy containers beside it must not keep a primary from renewing its lease. The default is 1024.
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
  # It shares the router's network, and so finds the router at localhost.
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
