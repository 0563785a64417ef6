# shellcheck shell=bash
# The functions that every script of an action can use. docs/internals/real-servers.md describes the variables.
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

# Prints the names of the other members that have a PostgreSQL.
other_servers() {
    grep -oP 'n\d+(?=/state/)' <<<"$SERVERS" | grep -vx "$NODE"
}

# Fails unless the input names this file of the data directory, and the line that has the word `typo`.
names_the_typo() {
    local line
    line=$(grep -n -m 1 typo "$DATA/$2" | cut -d : -f 1)
    grep -F "$2" | grep -w "line $line" >/dev/null || fail "$1 does not name line $line of $2"
}

# Writes postgresql.conf as a configuration manager does, which knows nothing of the node, and lets PostgreSQL reload.
apply_template() {
    printf '%s\n' '# Managed by a template.' 'max_connections = 100' 'work_mem = 8MB' >"$DATA/postgresql.conf"
    signal_postgres HUP || true
}

# Runs a statement so many times on the primary, with a number in the place of %s.
for_each_number() {
    primary_sql "do \$\$ begin for n in 1..$1 loop execute format('$2', n); if n % 200 = 0 then commit; end if; end loop; end \$\$"
}

# For `before_start`: gives the host its own directory of locales, which has en_DK.utf8.
install_locale() {
    mkdir -p "$HOST/locales"
    cp -aT /usr/lib/locale/C.utf8 "$HOST/locales/C.utf8"
    cp -aT /usr/lib/locale/C.utf8 "$HOST/locales/en_DK.utf8"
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
    read -r pid 2>/dev/null <"$DATA/postmaster.pid" || pid=$(pgrep -o -f "bin/postgres -D $DATA") || return
    [[ /proc/$pid/cwd -ef $DATA ]] && echo "$pid"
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

# Changes a limit of the node. Root in a container may do that only for processes of its own account.
limit_node() {
    local node
    node=$(node_pid)
    setpriv --clear-groups --reuid $(($(ps -o uid= "$node"))) --regid $(($(ps -o gid= "$node"))) prlimit --pid "$node" "$1"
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

# The first message of the member with this number.
handshake() {
    printf '{"release":{"version":"0.1.0","level":1},"cluster":"chaos","from":%d,"store_id":0}' "$1"
}

# Sends the first messages of the member n2 and a request to the port for nodes, without TLS, and prints the answer.
pose_as_member() (
    exec 3<>"/dev/tcp/$ADDRESS/7400"
    frame "$(handshake 2)" >&3
    frame '{"id":1,"body":{"Propose":{"Operate":{"id":1,"request":"Pause","by":null}}}}' >&3
    timeout 1 cat <&3 || true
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
    printf '\\x00\\x00\\x%02x\\x%02x\\x00\\x03\\x00\\x00%s\\x00' $((length / 256)) $((length % 256)) "$text"
}

# Copies the member's data volume and its node's state into a new directory, as a snapshot at one instant would. A long stop
# would cause a failover, so the processes stop only for the files that have changed during a first copy.
snapshot() (
    cd "$HOST"
    mkdir -m 711 "$1"
    touch -d '-0.1 seconds' "$1.began"
    # Files come and go meanwhile, and a witness has no server.
    cp -a server state "$1" 2>/dev/null || true
    declare -A users=([state]=$(node_pid))
    if pid=$(postmaster 2>/dev/null) && kill -STOP "$pid"; then users[server]="$pid $(pgrep -P "$pid" || true)"; fi
    # The node stops last, and so for the shortest time.
    for directory in server state; do
        xargs -r kill -STOP <<<"${users[$directory]:-}" || true
        find "$directory" -fprint "$1.$directory" -type f -cnewer "$1.began" -exec cp -a --parents -t "$1" {} + || true
    done 2>/dev/null
    xargs kill -CONT <<<"${users[*]}" || true
    cd "$1"
    find -- * | { grep -vxF -f "$1.server" -f "$1.state" || true; } | xargs rm -rf
    commits_within 20
)

# Commits a table, which a disk that goes back loses.
commit_marker() {
    primary_sql 'create table marker ()'
}

# Fails if a primary lacks that table. The next failover could bring it back, and so hide the loss from R3.
primary_has_marker() {
    [[ $(primary_sql "select to_regclass('marker') is null") != t ]] || fail "the primary lacks an acknowledged commit"
}

# Lets the cluster go on after a snapshot. The greater CHANCE is, the more happens: commits for up to 4 s, from 250 on
# entries in the Raft log, from 500 on new WAL files and a checkpoint, and from 750 on a switchover.
go_on() {
    commit_marker
    sleep "$(moment 4000)"
    if ((CHANCE >= 250)); then pg_replica pause && pg_replica resume; fi
    if ((CHANCE >= 500)); then write_wal 2 && primary_sql checkpoint; fi
    if ((CHANCE >= 750)); then pg_replica switchover || true; fi
    sleep 0.5
}

# For `while_off`: puts `server` or `state` back to what `snapshot "$HOST.snapshot"` saw. The server log stays complete.
put_back() {
    [[ -d $HOST/$1 ]] || return 0
    find "$HOST/$1" -mindepth 1 ! -type d ! -name postgres.log -delete
    # Another action may have mounted a volume there.
    find "$HOST/$1" -mindepth 1 -type d -empty ! -exec mountpoint -q {} \; -delete
    cp -an "$HOST.snapshot/$1" "$HOST"
}

# For `before_start`: the members know each other under these hosts, in which \1 is a member's number.
members_at() {
    sed -i -E "/^(peers|postgres) = /s/10\.77\.0\.([0-9]+)/$1/" "$HOST/pg_replica.toml"
}

# Lets the node and the PostgreSQL of this file listen at every address of their host.
listen_everywhere() {
    sed -i 's/^listen = ".*:8008"/listen = "0.0.0.0:8008"/; /^\[postgres\]/a listen = "*"' "$1"
    printf '\n[peers]\nlisten = "0.0.0.0:7400"\n' >>"$1"
}

# Fails unless a commit is acknowledged within so many seconds.
commits_within() {
    local until=$((SECONDS + $1))
    until PGHOST=$SERVERS PGTARGETSESSIONATTRS=read-write timeout 3 psql -Xqc 'update register set number = null' 2>/dev/null; do
        ((SECONDS < until)) || fail "no commit was acknowledged for $1 s"
        sleep 0.5
    done
}

# Fails if the commits of the primary count on the copy of the member's host.
copy_confirms_nothing() {
    local role
    role=$(primary_sql "select sync_state from pg_stat_replication where client_addr = '$COPY_ADDRESS'") || true
    [[ $role != *quorum* ]] || fail "the copy of $NODE confirms commits"
}

# Creates so many unlogged tables, and gives the standbys a moment to replay that.
create_unlogged_tables() {
    primary_sql "$(seq -f 'create unlogged table if not exists scratch_%g ();' "$1")" 2>/dev/null
    sleep 1
}

# Delays each fsync of this process by 80 ms, until the process ends.
slow_syncs() {
    strace -qqf -o /dev/null -e trace=fsync -e inject=fsync:delay_enter=80000 -p "$1"
}

# From here on, the script is a role with this attribute, and comes over the network. With a second argument, it is
# in a database of that name, which it owns.
become_role_with() {
    primary_sql 'create user backup' 2>/dev/null || true
    primary_sql "alter user backup $1 password 'insider'"
    (($# == 1)) || primary_sql "create database \"$2\" owner backup" 2>/dev/null || true
    export PGHOST=$ADDRESS PGUSER=backup PGPASSWORD=insider PGDATABASE=${2:-postgres}
    until sql '' 2>/dev/null; do sleep 0.1; done
}

# Sets $key to a file with the certificate and the key of this member number. A node without a network derives them.
derive_key() {
    local home=$PWD/key-$1-$BASHPID
    key=$home/state/home/tls/member.pem
    install -d -o "$(stat -c %U "$STATE")" "$home"
    unshare --net sh -c 'ip link set lo up && exec "$@"' - "$PROGRAM" run --config /dev/null --set=cluster=chaos \
        --set={member="$1",join=true,state_dir="$home/state",postgres.data_dir="$home/data"} \
        --set={tls.secret_file="${HOST%/*}/secret",members."$1".{peers=127.0.0.1:7400,postgres=127.0.0.1:5432}} \
        --set=members.99.{kind=witness,peers=127.0.0.1:7401} 2>"$home/log" &
    until [[ -s $key ]]; do kill -0 $! || fail "$(cat "$home/log")"; sleep 0.1; done
    kill $!
}

# Prints a message of less than 256 bytes for the members' port.
frame() {
    printf '\0\0\0%b%s' "\\x$(printf %x ${#1})" "$1"
}

# Sends its input to the member's node, as the member with this number and with $key.
call_as() {
    { frame "$(handshake "$1")" && cat; } |
        openssl s_client -quiet -no_ign_eof -nocommands -cert "$key" -connect "$ADDRESS:7400" 2>/dev/null
}

# Fails unless a command that uses `call_as` gets an answer with this word. On a busy machine, a call may end before
# the answer arrives, so there are five attempts.
expect_answer() {
    for _ in {1..5}; do
        ! "$2" | grep -a "$1" >/dev/null || return 0
    done
    fail "the node has not answered with $1"
}
