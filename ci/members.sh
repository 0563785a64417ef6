# shellcheck shell=bash
# Three members and a router in one network namespace, with their files in $here. The script starts each node with
# $here/nNUMBER/mnt as its /mnt.
# shellcheck disable=SC2034,SC2154

url="host=127.0.0.1 port=6000 user=app password=app dbname=app"

ask() { "$node" "$@" --api 127.0.0.1:8001,127.0.0.1:8002,127.0.0.1:8003 --token-file "$here/secret"; }
on() { psql -XAtq -v ON_ERROR_STOP=1 -h 127.0.0.1 -p "500${1#n}" -U postgres -d "${3:-app}" -c "$2"; }
explain_failure() { ask status; tail -n "${LINES_SHOWN:-25}" "$here"/n?/log "$here"/n?/state/home/postgres.log "$here/errors"; }

node_of() { pgrep -o -f "run --config $here/n$1/"; }

# The processes of a host are those with its /mnt.
kill_host() {
    local process
    for _ in 1 2; do
        for process in /proc/[0-9]*; do
            [[ ! $process/root/mnt -ef $here/n$1/mnt ]] || kill -KILL "${process#/proc/}" 2>/dev/null || true
        done
    done
}

configure() {
    local n=$1 member
    mkdir -p "$here/n$n"/{mnt/space,wal}
    cat <<END
cluster = "main"
node = $n
state_dir = "$here/n$n/state"
api = { listen = "127.0.0.1:800$n", token_file = "$here/secret" }
tls.secret_file = "$here/secret"
settings.mode = "${MODE:-quorum-sync}"
postgres.data_dir = "$here/n$n/data"
postgres.hba = ["host all postgres all trust", "host app app all scram-sha-256"]
END
    for member in 1 2 3; do
        echo "members.$member = { peers = \"127.0.0.1:700$member\", postgres = \"127.0.0.1:500$member\" }"
    done
    printf '%s\n' "${@:2}" | sed "s|HOST|$here/n$n|"
}

# configure_cluster LINE…
configure_cluster() {
    local n
    mkdir -p "$here"/n{1,2,3}
    head -c 24 /dev/urandom | base64 | install -m 600 /dev/stdin "$here/secret"
    for n in 1 2 3; do configure "$n" "$@" >"$here/n$n/pg_replica.toml"; done
    chown -R postgres: "$here"
}

start_router() {
    CLUSTER_SECRET=$(cat "$here/secret") "$node" container --print-ca >"$here/ca.crt"
    "$node" router --members 127.0.0.1:8001,127.0.0.1:8002 --ca "$here/ca.crt" --listen 127.0.0.1:6000 2>"$here/router" &
    router=$!
}

create_database() {
    on "$(primary)" "create role app login password 'app'" postgres
    on "$(primary)" "create database app owner app" postgres
}
