# shellcheck shell=bash
# What the scripts of ci/ share. They source it in the top folder of the checkout.
#
#   CI_PROGRAM=target/debug/node   every script uses this program instead of building one

# Sets $node to the program. The arguments are options for its build.
# shellcheck disable=SC2120
use_program() {
    if [[ -z ${CI_PROGRAM:-} ]]; then
        cargo build --quiet --locked --bin node "$@"
        CI_PROGRAM=${CARGO_TARGET_DIR:-target}/$([[ $* == *--release* ]] && echo release || echo debug)/node
    fi
    node=$(realpath -e "$CI_PROGRAM")
    export CI_PROGRAM=$node
}

# Installs packages of Debian or Ubuntu.
packages() {
    local install=(env DEBIAN_FRONTEND=noninteractive apt-get install --quiet --yes --no-install-recommends)
    (($# == 0)) || "${install[@]}" "$@" || { apt-get update --quiet && "${install[@]}" "$@"; }
}

# Installs a program if it is missing. The second argument is its package, if that has another name.
need() {
    command -v "$1" >/dev/null || packages "${2:-$1}"
}

# ---- Checks

# Ends the script. A script that has logs to show defines `explain_failure`.
fail() {
    echo "FAILED: $1" >&2
    ! declare -F explain_failure >/dev/null || explain_failure >&2 || true
    exit 1
}

# expect WHAT FOUND EXPECTED
expect() {
    [[ $2 == "$3" ]] || fail "$1: expected $3, found $2"
    echo "   passed: $1"
}

# within SECONDS WHAT COMMAND…: repeats the command until it succeeds.
within() {
    local limit=$((SECONDS + $1))
    until "${@:3}" >/dev/null 2>&1; do
        ((SECONDS < limit)) || fail "after $1 s, still not: $2"
        sleep 0.2
    done
}

wait_for() { within 60 "$@"; }

# ---- Questions to a cluster

# Runs a command of pg_replica against the demo. A script with another cluster defines its own.
ask() { "$node" "$@" --api "$(apis)"; }

primary() { ask status | awk '$1 == "*" { print $2 }'; }
epoch() { ask status --json | sed -n 's/^  "epoch": \([0-9]*\),/\1/p'; }
has_standbys() { (($(ask status | grep -c ' standby .* streaming ') == 2)); }
await_standbys() { wait_for "two standbys stream" has_standbys; }

# One line for each member, with its name and its number: db1=1.
members() { ask members list | awk 'NR > 1 { print $1 "=" $2 }'; }

sql() { psql "$url" -XAtq -v ON_ERROR_STOP=1 -c "$1"; }

# ---- Hosts in namespaces. These need root.

# Whether `enter_namespaces` is still to come. What needs this host's network has to be done until then.
outside() {
    [[ -z ${CI_WORK:-} ]]
}

# Runs the script again, with its own mounts and processes, and a temporary folder $work. Whatever it starts or
# mounts there ends with it. The first argument has further options of `unshare`; the others are for the script.
enter_namespaces() {
    if outside; then
        ((EUID == 0)) || { echo "$script needs root, for namespaces and mounts" >&2 && exit 3; }
        work=$(mktemp -d "/var/tmp/pg_replica-${script##*/}.XXXXXX")
        trap 'rm -rf --one-file-system "$work"; find $(test_cgroups) -depth -type d -delete 2>/dev/null || true' EXIT
        # shellcheck disable=SC2086
        CI_WORK=$work unshare $1 --mount --pid --fork --kill-child --mount-proc "$script" "${@:2}"
        exit
    fi
    work=$CI_WORK
    mount --make-rprivate /
}
script=ci/tests/${0##*/}

# The control groups for this script's hosts, one in each hierarchy of the machine, below the script's own.
test_cgroups() {
    local controllers path
    while IFS=: read -r _ controllers path; do
        if [[ -n $controllers ]]; then findmnt -nft cgroup -O "$controllers" -o TARGET; else findmnt -nft cgroup2 -o TARGET; fi |
            sed "s|\$|${path%/}/${work##*/}|"
    done </proc/self/cgroup
}

# Creates the root directory of a new Debian of this host's release, with these packages (a,b,c) beside the
# essential ones and apt. Installing a package there starts no service.
empty_debian() {
    local root=$1 release components=main
    ! grep -q ^ID=ubuntu /etc/os-release || components+=,universe
    # shellcheck source=/dev/null
    release=$(. /etc/os-release && echo "$VERSION_CODENAME")
    debootstrap --variant=minbase "--components=$components" "--include=$2" "$release" "$root" >"$work/log" 2>&1 ||
        { tail "$work/log" >&2 && fail "debootstrap cannot create $root"; }
    printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
    chmod +x "$root/usr/sbin/policy-rc.d"
}

# Mounts a host's root directory at FOLDER/root. It begins as a copy of LOWER, which never changes.
mount_host() {
    local folder=$1 lower=$2 own
    rm -rf "$folder"/{files,temporary}
    mkdir -p "$folder"/{files,temporary,root}
    mount -t overlay overlay -o "lowerdir=$lower,upperdir=$folder/files,workdir=$folder/temporary" "$folder/root"
    mount --rbind /dev "$folder/root/dev"
    for own in dev/shm run tmp; do mount -t tmpfs tmpfs "$folder/root/$own"; done
}

# Creates the network 10.0.0.0/24 for the hosts.
create_network() {
    ip link set lo up
    # Fixed hardware addresses: otherwise ARP caches hide a host that was replaced, or this bridge.
    ip link add network address 02:00:00:00:01:00 type bridge
    ip address add 10.0.0.254/24 dev network
    ip link set network up
}

# Gives the host NUMBER, in which PROCESS runs, the address 10.0.0.NUMBER. Our end of its cable is hostNUMBER.
connect_host() {
    local number=$1 process=$2
    ip link add "host$number" type veth peer name eth0 address "$(printf 02:00:00:00:00:%02x "$number")" netns "$process"
    ip link set "host$number" "master" network up
    nsenter --target "$process" --net sh -c \
        "ip link set lo up && ip link set eth0 up && ip address add 10.0.0.$number/24 dev eth0"
}

# ---- The demo

# Installs PostgreSQL, and sets $node and $work, the folder for the demo. The arguments are those of `use_program`.
# shellcheck disable=SC2120
prepare_demo() {
    ci/install
    use_program "$@"
    work=$(mktemp -d)
    chmod 711 "$work"
    trap 'kill $(jobs -p) 2>/dev/null || true; kill -CONT $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT
}

# Prints the value of a key in a section of the configuration files, one line per node.
of_nodes() {
    local section=$1 key=$2 file
    for file in "$work"/pg_replica-demo-*/n?/pg_replica.toml; do
        sed -n "/^\[$section\]/,/^\[/s/^$key = \"\(.*\)\"/\1/p" "$file"
    done
}

# The addresses of the HTTP APIs, for --api.
apis() {
    of_nodes api listen | paste -sd,
}

# The name of the elected primary, such as n1; nothing if no node responds.
current_primary() {
    ask status --json 2>/dev/null | sed -n 's/^ *"primary": "\(n[0-9]*\)".*/\1/p'
}

# Starts the demo with these options in the background, and returns when the cluster has a primary.
begin() {
    unset PG_REPLICA_API_TOKEN_FILE
    TMPDIR=$work "$node" demo --json "$@" >"$work/out" 2>"$work/err" &
    (wait_for "the demo has a primary" has_primary) || { cat "$work/err" >&2 && exit 1; }
    # For commands that change something.
    PG_REPLICA_API_TOKEN_FILE=$(echo "$work"/pg_replica-demo-*/token)
    export PG_REPLICA_API_TOKEN_FILE
}

# Starts the demo without writers, and waits for its router. PostgreSQL's programs are then first in the PATH.
# shellcheck disable=SC2120
begin_with_router() {
    PG_REPLICA_POSTGRES_BIN_DIR=${PG_REPLICA_POSTGRES_BIN_DIR:-$(.cargo/provide-postgres)}
    export PG_REPLICA_POSTGRES_BIN_DIR PATH=$PG_REPLICA_POSTGRES_BIN_DIR:$PATH
    begin --seconds 1000000 --writers 0 "$@"
    await_router
}

# Sets $url, which leads through the demo's router, with its $password and $router_port.
await_router() {
    wait_for "the demo prints its connection string" grep -q "psql 'postgresql://" "$work/out"
    url=$(sed -n "s/^psql '\(.*\)'$/\1/p" "$work/out")
    [[ $url =~ ://demo:(.*)@.*:([0-9]+)/demo ]]
    # shellcheck disable=SC2034
    password=${BASH_REMATCH[1]} router_port=${BASH_REMATCH[2]}
}

# A port of the loopback address that is free now.
free_port() {
    /usr/bin/python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'
}

# start_pgbouncer SERVER-PORT SETTING…: starts PgBouncer for the demo's database. Sets $pgbouncer_url, and
# $pgbouncer to its process ID.
start_pgbouncer() {
    local port account=()
    RUNLEVEL=1 PATH=$PATH:/usr/sbin need pgbouncer
    port=$(free_port)
    echo "\"demo\" \"$password\"" >"$work/users"
    printf '%s\n' '[databases]' "demo = host=127.0.0.1 port=$1" '[pgbouncer]' 'listen_addr = 127.0.0.1' \
        "listen_port = $port" 'unix_socket_dir =' 'auth_type = scram-sha-256' "auth_file = $work/users" "${@:2}" \
        >"$work/pgbouncer.ini"
    ((EUID != 0)) || account=(--user postgres)
    PATH=$PATH:/usr/sbin pgbouncer "${account[@]}" "$work/pgbouncer.ini" 2>"$work/pgbouncer.errors" &
    # shellcheck disable=SC2034
    pgbouncer=$! pgbouncer_url=postgresql://demo:$password@127.0.0.1:$port/demo
    wait_for "PgBouncer takes clients" psql "$pgbouncer_url" -c select
}

# Runs a program under the account of the demo's nodes, which may log in without a password.
as_node() {
    if ((EUID == 0)); then setpriv --reuid postgres --regid postgres --clear-groups env --chdir=/ "$@"; else "$@"; fi
}

# Runs psql as superuser on the PostgreSQL of a member, through its private socket.
psql_at() {
    local socket port
    socket=$(folder_of "$1")/state/home/socket
    port=$(find "$socket" -name '.s.PGSQL.*' -not -name '*.lock')
    shift
    as_node psql -h "$socket" -p "${port##*.}" -U replica_keeper -d demo "$@"
}

# Whether a primary is elected, and the log of a node says that it became the primary.
has_primary() {
    grep -qs 'preparing -> primary' "$work"/pg_replica-demo-*/n?/log && [[ -n $(current_primary) ]]
}

folder_of() {
    echo "$work"/pg_replica-demo-*/"$1"
}

postmaster_of() {
    head -1 "$(folder_of "$1")/state/data/postmaster.pid"
}

# The process IDs of everything on a member: node, guard and PostgreSQL.
all_of() {
    pgrep -f "$(folder_of "$1")/" || true
    postmaster_of "$1"
    pgrep -P "$(postmaster_of "$1")" || true
}
