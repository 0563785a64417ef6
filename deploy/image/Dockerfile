# PostgreSQL, pg_replica and pgBackRest. `deploy/build image` builds it, from the Debian packages of pg_replica.
# docs/install/docker.md describes how to use it.
#
# It does not begin with the official image of PostgreSQL. That declares a volume at another path, which would hide
# that a container has no volume for its database.
ARG BASE_IMAGE=debian:bookworm-slim
FROM $BASE_IMAGE
# The version of the programs in the PATH, and a pattern for all versions in the image.
ARG POSTGRES
ARG VERSIONS=$POSTGRES

COPY pg-replica_*.deb postgresql-${VERSIONS}-pg-replica_*.deb /tmp/
# The user's number and the locale are those of the official image, so that its volumes work here.
RUN export DEBIAN_FRONTEND=noninteractive install="apt-get install --yes --no-install-recommends" && \
    groupadd --system --gid 999 postgres && \
    useradd --system --uid 999 --gid postgres --home-dir /var/lib/postgresql --shell /bin/bash postgres && \
    apt-get update && $install /tmp/pg-replica_*.deb ca-certificates locales procps postgresql-common && \
    localedef --inputfile en_US --charmap UTF-8 en_US.UTF-8 && \
    { $install --simulate /tmp/postgresql-*.deb >/dev/null 2>&1 || /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y; } && \
    $install /tmp/postgresql-*.deb pgbackrest bzip2 lz4 zstd && \
    install -d -o postgres -g postgres /var/lib/postgresql /var/lib/postgresql-wal /var/lib/pgbackrest /var/run/postgresql && \
    apt-get clean && rm -rf /tmp/*.deb /var/lib/apt/lists/* /etc/ssl/private/ssl-cert-snakeoil.key

# Mount the volume at /var/lib/postgresql: a member also needs space beside its data directory.
ENV PGDATA=/var/lib/postgresql/main PG_MAJOR=$POSTGRES LANG=en_US.utf8 PATH=$PATH:/usr/lib/postgresql/$POSTGRES/bin
USER 999:999
EXPOSE 5432 7400 8008
HEALTHCHECK --interval=5s --start-period=1m CMD ["pg_replica", "container", "--is-ready"]
ENTRYPOINT ["pg_replica", "container"]
CMD ["postgres"]
