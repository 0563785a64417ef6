# shellcheck shell=bash
# The functions that every script of an action can use. docs/explore.md describes the variables.
set -eu

# Runs each argument as one statement on the member, and prints the values of the answers.
sql() {
    local statement arguments=()
    for statement in "$@"; do arguments+=(-c "$statement"); done
    psql -XqAt -v ON_ERROR_STOP=1 "${arguments[@]}"
}

# The same on the member that is the primary now.
primary_sql() {
    PGHOST=$SERVERS PGTARGETSESSIONATTRS=read-write sql "$@"
}

# Runs the statements, and leaves their session open until the action is undone.
hold_sql() {
    local answers=held-$BASHPID-$RANDOM
    mkfifo "$answers"
    { printf '%s;\n' "$@" && echo '\echo held' && exec sleep infinity; } |
        psql -XqAt -v ON_ERROR_STOP=1 >"$answers" &
    grep -qx held "$answers"
}

# Sets a parameter with ALTER SYSTEM, and reloads.
alter_system() {
    sql "alter system set $1 = '$2'" 'select pg_reload_conf()' >/dev/null
}

# Undoes that on every host, because a rewind copies the file. It needs no running server.
reset_system() {
    local file
    for file in "$HOST"/../n*/server/data/postgresql.auto.conf; do
        if grep -qs "^$1 " "$file"; then
            sed -i "/^$1 /d" "$file"
            DATA=${file%/*} signal_postgres HUP || true
        fi
    done
}

# For `before_start`: sets a parameter in the node's configuration file.
parameter() {
    sed -i "/^$1 = /d; /^\[postgres.parameters\]/a $1 = \"$2\"" "$HOST/pg_replica.toml"
}

# The operator's command line. It asks for no confirmation.
pg_replica() {
    case "$*" in
    *--yes*) "$PROGRAM" "$@" ;;
    switchover* | failover* | restart* | reload* | reinit* | purge*) "$PROGRAM" "$@" --yes ;;
    *) "$PROGRAM" "$@" ;;
    esac
}

# Prints its arguments, and fails.
fail() {
    echo "$*" >&2
    exit 1
}

# Repeats a command in the background, with a pause of so many seconds, whether it fails or not.
every() {
    local pause=$1
    shift
    while :; do
        "$@" >/dev/null 2>&1 || true
        sleep "$pause"
    done &
}

# Prints a time in seconds that the step's chance chooses, below so many milliseconds.
moment() {
    local ms=$((CHANCE * $1 / 1000))
    printf '%d.%03d\n' $((ms / 1000)) $((ms % 1000 > 0 ? ms % 1000 : 1))
}

# Prints the process ID of the member's postmaster. An old file may name somebody else's process.
postmaster() {
    local pid
    read -r pid <"$DATA/postmaster.pid" && [[ /proc/$pid/cwd -ef $DATA ]] && echo "$pid"
}

# Sends a signal to the postmaster, or to those of its children whose titles match a pattern.
signal_postgres() {
    local pid
    pid=$(postmaster) || return
    if (($# == 1)); then kill "-$1" "$pid"; else pkill "-$1" -P "$pid" -f "$2"; fi
}

# Prints the process ID of the member's node.
node_pid() {
    pgrep -o -f "run --config $HOST/pg_replica.toml"
}

# Lets a script start pg_rewind, pg_basebackup or initdb the next time. Its arguments are the program's command line.
next_start_of() {
    echo "$2" >"$HOST/bin/notes/$1.next"
}

# Kills one of these programs in its next run, at a moment within so many milliseconds.
kill_next() {
    next_start_of "$1" "exec timeout --foreground -s KILL $(moment "$2") \"\$@\""
}

# In the background: waits for a new line in the server log, and kills the postmaster within so many milliseconds.
kill_postgres_after() {
    local pause
    pause=$(moment "$2")
    { grep -qm1 "$1" <(tail -n 0 -F "$STATE/home/postgres.log") && sleep "$pause" && signal_postgres KILL; } &
}

# Adds a rule to the firewall of the member's host. `nft delete table inet actions` removes all of them.
firewall() {
    nft "add table inet actions; add chain inet actions in { type filter hook input priority 0; };
         add rule inet actions in $*"
}

# Writes so many WAL files of 16 MB on the primary.
write_wal() {
    local statements=() count
    for ((count = 0; count < $1; count++)); do
        statements+=("select pg_logical_emit_message(false, 'chaos', 'a new file'), pg_switch_wal()")
    done
    primary_sql "${statements[@]}" >/dev/null
}

# Sends an HTTP request to the member (method, path, and optionally body and token), and prints the response.
http() (
    exec 3<>"/dev/tcp/$ADDRESS/8008"
    local body=${3:-}
    printf '%s %s HTTP/1.1\r\nHost: db\r\nConnection: close\r\nContent-Type: application/json\r\n%bContent-Length: %d\r\n\r\n%s' \
        "$1" "$2" "${4:+Authorization: Bearer $4\r\n}" "${#body}" "$body" >&3
    timeout 2 cat <&3
)

# Fails unless the member's health check says 200 in nine of ten attempts, as a load balancer would need.
stays_healthy() {
    local bad=0 count
    for ((count = 0; count < 10; count++)); do
        [[ $(http GET /health 2>/dev/null) == 'HTTP/1.1 200'* ]] || bad=$((bad + 1))
    done
    ((bad <= 1)) || fail "$bad of 10 health checks of a healthy member failed"
}

# In the background: keeps so many connections to a port of the member open. Each sends a text with the escapes of
# printf, and then nothing. A connection that the member closes is opened again after a second.
connections() {
    (
        set +e
        trap '' PIPE
        open=()
        while :; do
            for ((slot = 0; slot < $1; slot++)); do
                socket=${open[slot]:-}
                if [[ -n $socket ]]; then
                    read -r -t 0 -u "$socket" || continue
                    read -r -t 0.005 -N 1000000 -u "$socket" _
                    # A status above 128 is a timeout, so the connection is still open.
                    (($? == 1)) || continue
                    exec {socket}>&-
                fi
                open[slot]=
                exec {socket}<>"/dev/tcp/$ADDRESS/$2" && open[slot]=$socket && printf '%b' "${3:-}" >&"$socket"
            done
            sleep 1
        done
    ) 2>/dev/null &
}

# Prints, for `connections`, the first message of a PostgreSQL login with these names and values.
login_message() {
    local word text='' length=9
    for word in "$@"; do
        text+="$word\\x00"
        length=$((length + ${#word} + 1))
    done
    printf '\\x00\\x00\\x00\\x%02x\\x00\\x03\\x00\\x00%s\\x00' "$length" "$text"
}
