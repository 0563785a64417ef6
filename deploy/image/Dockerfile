# Image with PostgreSQL, pg_replica and pgBackRest, built from our Debian packages by `deploy/build image`. See
# docs/install/docker.md for usage.
#
# We do not build on the official PostgreSQL image, because it declares a volume at a different path, which would mask a
# missing data volume.
ARG BASE_IMAGE=debian:bookworm-slim
FROM $BASE_IMAGE
# The PostgreSQL version to put in PATH, and a glob matching all versions to install.
ARG POSTGRES
ARG VERSIONS=$POSTGRES

COPY pg-replica_*.deb postgresql-${VERSIONS}-pg-replica_*.deb /tmp/
# The UID and locale match the official image, so that its volumes can be reused.
RUN export DEBIAN_FRONTEND=noninteractive install="apt-get install --yes --no-install-recommends" && \
    groupadd --system --gid 999 postgres && \
    useradd --system --uid 999 --gid postgres --home-dir /var/lib/postgresql --shell /bin/bash postgres && \
    apt-get update && $install /tmp/pg-replica_*.deb ca-certificates locales procps postgresql-common && \
    localedef --inputfile en_US --charmap UTF-8 en_US.UTF-8 && \
    { $install --simulate /tmp/postgresql-*.deb >/dev/null 2>&1 || /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y; } && \
    $install /tmp/postgresql-*.deb pgbackrest && \
    install -d -o postgres -g postgres /var/lib/postgresql /var/lib/postgresql-wal /var/lib/pgbackrest /var/run/postgresql && \
    apt-get clean && rm -rf /tmp/*.deb /var/lib/apt/lists/* /etc/ssl/private/ssl-cert-snakeoil.key

# Mount the volume at /var/lib/postgresql: a member also needs space beside its data directory.
ENV PGDATA=/var/lib/postgresql/main PG_MAJOR=$POSTGRES LANG=en_US.utf8 PATH=$PATH:/usr/lib/postgresql/$POSTGRES/bin
USER 999:999
EXPOSE 5432 7400 8008
HEALTHCHECK --interval=5s --start-period=1m CMD ["pg_replica", "container", "--is-ready"]
ENTRYPOINT ["pg_replica", "container"]
CMD ["postgres"]
