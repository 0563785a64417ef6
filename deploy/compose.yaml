# A cluster of three members with automatic failover, on one computer. Against the loss of a host, run each member on a
# host of its own. Create the two secrets first:
#
#   openssl rand -hex 32 > cluster-secret && openssl rand -hex 12 > password
#   docker compose up --detach --build
#   docker compose exec db1 pg_replica status
#
# Then start a router, and a psql whose session survives `docker compose kill` of the primary:
#
#   docker compose cp db1:/var/lib/postgresql/main.pg_replica/state/home/tls/ca.crt . && chmod 644 ca.crt
#   docker compose run --rm app
x-member: &member
  image: pg_replica
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  environment:
    CLUSTER_MEMBERS: db1,db2,db3
    CLUSTER_SECRET_FILE: /run/secrets/cluster
    POSTGRES_PASSWORD_FILE: /run/secrets/password
  secrets: [cluster, password]
  restart: always
  # A primary hands over to a standby before it stops.
  stop_grace_period: 15m
  ulimits:
    memlock: -1

services:
  db1:
    <<: *member
    hostname: db1
    volumes: ["db1:/var/lib/postgresql"]
    ports: ["5431:5432"]
  db2:
    <<: *member
    hostname: db2
    volumes: ["db2:/var/lib/postgresql"]
    ports: ["5432:5432"]
  db3:
    <<: *member
    hostname: db3
    volumes: ["db3:/var/lib/postgresql"]
    ports: ["5433:5432"]
  router:
    image: pg_replica
    profiles: [app]
    entrypoint: [pg_replica, router, --members, "db1,db2,db3", --ca, /run/ca.crt]
    volumes: ["./ca.crt:/run/ca.crt:ro"]
    restart: always
  # It shares the router's network, and so finds the router at localhost.
  app:
    image: pg_replica
    profiles: [app]
    network_mode: service:router
    entrypoint: [psql, --host=localhost, --username=postgres]

volumes:
  db1:
  db2:
  db3:

secrets:
  cluster:
    file: ./cluster-secret
  password:
    file: ./password
