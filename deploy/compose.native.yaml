# A primary and a replica using plain streaming replication, without automatic failover. See docs/install/docker.md for
# how to create the two secrets and start the containers.
name: pg_replica-native

x-server: &server
  image: ${PG_REPLICA_IMAGE:-pg_replica}
  secrets: [password, replication]
  restart: always

x-environment: &environment
  HA_MODE: native
  POSTGRES_PASSWORD_FILE: /run/secrets/password
  REPLICATION_PASSWORD_FILE: /run/secrets/replication

services:
  primary:
    <<: *server
    environment:
      <<: *environment
      REPLICATION_ROLE: primary
    volumes: ["primary:/var/lib/postgresql"]
    ports: ["127.0.0.1:5432:5432"]
  replica:
    <<: *server
    environment:
      <<: *environment
      REPLICATION_ROLE: replica
      PRIMARY_HOST: primary
    volumes: ["replica:/var/lib/postgresql"]
    ports: ["127.0.0.1:5433:5432"]

volumes:
  primary:
  replica:

secrets:
  password:
    file: ./secrets/password
  replication:
    file: ./secrets/replication
