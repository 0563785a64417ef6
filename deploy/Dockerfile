# PostgreSQL and pg_replica. docs/containers.md describes how to use the image.
#
#   docker build --file deploy/Dockerfile --tag pg_replica --build-arg POSTGRES=17 .
ARG POSTGRES=17

FROM rust:1.95-bookworm AS program
WORKDIR /source
COPY . .
RUN cargo build --locked --release --bin pg_replica

FROM postgres:${POSTGRES}-bookworm AS extension
RUN apt-get update && \
    apt-get install --yes --no-install-recommends make gcc libc6-dev "postgresql-server-dev-$PG_MAJOR"
COPY extension /extension
RUN make -C /extension install with_llvm=no DESTDIR=/built

FROM postgres:${POSTGRES}-bookworm
COPY --from=extension /built /
COPY --from=program /source/target/release/pg_replica /usr/local/bin/pg_replica
# `docker exec … pg_replica status` finds the configuration of the member here.
RUN mkdir -p /etc/pg_replica && \
    ln -s /var/lib/postgresql/main.pg_replica/pg_replica.toml /etc/pg_replica/pg_replica.toml
# Mount the volume at /var/lib/postgresql: a member also needs space beside its data directory.
ENV PGDATA=/var/lib/postgresql/main
USER 999:999
EXPOSE 5432 7400 8008
ENTRYPOINT ["pg_replica", "container"]
CMD ["postgres"]
