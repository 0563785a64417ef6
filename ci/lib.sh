# Shell functions for scripts that run the demo, to be sourced. The scripts set "$node" (the program)
# and "$work" (a directory for the demo).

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

# The name of the elected primary, such as n1.
current_primary() {
    "$node" status --json --api "$(apis)" 2>/dev/null |
        sed -n 's/^ *"primary": "\(n[0-9]*\)".*/\1/p'
}

# Starts the demo with these options in the background, and returns when the cluster has a primary.
begin() {
    unset PG_REPLICA_API_TOKEN_FILE
    TMPDIR=$work "$node" demo --json "$@" >"$work/out" 2>"$work/err" &
    local try
    for ((try = 0; try < 300; try++)); do
        if had_primary && [[ -n $(current_primary) ]]; then
            # For commands that change something.
            PG_REPLICA_API_TOKEN_FILE=$(echo "$work"/pg_replica-demo-*/token)
            export PG_REPLICA_API_TOKEN_FILE
            return
        fi
        sleep 0.2
    done
    cat "$work/err" >&2
    exit 1
}

# Runs psql as superuser on the PostgreSQL of a member, through its private socket.
psql_at() {
    local socket port
    socket=$(folder_of "$1")/state/home/socket
    port=$(find "$socket" -name '.s.PGSQL.*' -not -name '*.lock')
    shift
    PGPASSWORD=$(cat "$work"/pg_replica-demo-*/secret) \
        psql -h "$socket" -p "${port##*.}" -U replica_keeper -d demo "$@"
}

# Whether the log of a node says that it became the primary.
had_primary() {
    grep -qs 'preparing -> primary' "$work"/pg_replica-demo-*/n?/log
}

folder_of() {
    echo "$work"/pg_replica-demo-*/"$1"
}

postmaster_of() {
    head -1 "$(folder_of "$1")/state/data/postmaster.pid"
}

node_of() {
    pgrep -f "run --with-parent --config $(folder_of "$1")/"
}

guard_of() {
    pgrep -f "guard .*$(folder_of "$1")/"
}

# The process IDs of PostgreSQL: the postmaster and its children.
server_of() {
    postmaster_of "$1"
    pgrep -P "$(postmaster_of "$1")" || true
}

# The process IDs of everything on a member: node, guard and PostgreSQL.
all_of() {
    pgrep -f "$(folder_of "$1")/" || true
    server_of "$1"
}
