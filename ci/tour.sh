# shellcheck shell=bash
# `ci/tests/recipes tour`: runs the manual's tasks in random order on the tutorial's cluster, while a client writes.
#
#   TOUR_SEED=7        determines the order; default: a random seed
#   TOUR_TASKS="a b"   runs only these tasks, in this order
#
# Every function task_NAME is a task. It takes its commands from the manual, and adds only what the page asks for in
# prose. It has to check its own effect, because `set -e` ignores a failure in the middle of `a && b`.
# shellcheck disable=SC2029,SC2034,SC2154

declare -A prerequisite=(
    [delayed_standby]=add_member
    [remove_member]=delayed_standby
    [restore]=backups
    [restore_copy]=backups
    [settings_file]=backups
    [standby_from_backup]=backups
)
declare -A completed=()
# Some of the manual's loops wait forever. A task normally takes well under a minute.
task_limit_seconds=300


tour() {
    local seed=${TOUR_SEED:-$SRANDOM} tasks task
    tasks=${TOUR_TASKS:-$(shuffled_tasks "$seed")}
    echo "TOUR_SEED=$seed TOUR_TASKS='$tasks'"
    trap 'fail "$task has not finished after $task_limit_seconds s"' ALRM
    sql 'create table numbered (row int primary key)'
    last=0
    wait_for "a failover would succeed" can_fail_over
    for task in $tasks; do visit "$task"; done
    uninstall
    echo "The tour with seed $seed was clean, and took $SECONDS s."
}

visit() {
    local started=$SECONDS watchdog
    echo "==== $1" | tee -a "$work/output"
    (sleep "$task_limit_seconds" && kill -ALRM $$) &
    watchdog=$!
    resume_client
    "task_$1"
    completed[$1]=yes
    suspend_client
    check_cluster
    kill "$watchdog"
    echo "   $last rows on every member, $((SECONDS - started)) s"
}

# ---- Helpers

follow() { run "$1: $2" < <(commands_below "$1" "## $2" | sed "${3:-}"); }
follow_inline() { run "$1: $2" < <(inline_command "$1" "$2" | sed "${3:-}"); }
follow_inline_on() { run "$2: $3, on $1" <<<"ssh root@$1 $(printf %q "$(inline_command "$2" "$3")")"; }

# query HOST SQL [DATABASE]: asks one server directly, as the superuser.
query() { ssh "root@$1" "cd / && runuser -u postgres -- psql -XAtq -v ON_ERROR_STOP=1 ${3:-app}" <<<"$2"; }
answers() { [[ $(query "$1" "$2") == "$3" ]]; }
query_all() {
    local host
    for host in $hosts; do query "$host" "$1"; done
}

primary_host() {
    local host
    for host in $hosts; do
        if answers "$host" 'select pg_is_in_recovery()' f 2>/dev/null; then echo "$host"; fi
    done | grep .
}

can_fail_over() { [[ $(ask status --json | jq .failover.writes_continue) == true ]]; }
make_standby() { [[ $(primary_host) != "$1" ]] || run "switch over first" <<<'pg_replica switchover'; }
now() { date --utc '+%F %T.%6N+00'; }

# expect_restart SINCE HOSTS
expect_restart() {
    local host
    for host in $2; do wait_for "PostgreSQL has restarted on $host" answers "$host" "select pg_postmaster_start_time() > '$1'" t; done
}

expect_parameter() {
    local host
    for host in $hosts; do wait_for "$1 is $2 on $host" answers "$host" "show $1" "$2"; done
}

resume_client() { start_writing $((last + 1)) 0.3; }
has_written_since() { (($(wc -l <"$work/acknowledged") > $1)); }
suspend_client() {
    wait_for "the client writes" has_written_since "$(wc -l <"$work/acknowledged")"
    stop_writing
}

# Corrects the reader's variables and the client's connection string after a membership change.
list_members() {
    suspend_client
    hosts="$db1 $db2 $db3${db4:+ $db4}"
    PG_REPLICA_API=https://${hosts// /:8008,https://}:8008
    db="postgresql://app:change-me@${hosts// /,}/app?target_session_attrs=read-write&$limits"
    resume_client
}

install_host() {
    local hosts=10.0.0.$1
    new_host "$1" postgres "$work/backup:/backup"
    # The image includes pgBackRest, which would hide that a page forgets to install it.
    ssh "root@$hosts" 'dpkg --remove pgbackrest' >>"$work/output"
    follow install/hosts.md '1. Install the packages'
}

prepare_host() {
    install_host "$1"
    follow tasks/add-member.md 'Prepare a host' "s/10.0.0.5/10.0.0.$1/"
    [[ ! -v completed[tablespace] ]] || create_tablespace_directory "10.0.0.$1"
}

after_joining() {
    list_members
    wait_for "$1 has the data" query "$1" 'table t'
    [[ ! -v completed[floating_ip] ]] || hosts=$1 follow tasks/floating-ip.md 'On hosts'
}

create_tablespace_directory() { ssh "root@$1" 'install -d -o postgres -m 700 /srv/fast'; }

# ---- What has to hold after every task

count_rows() { echo "select count(*) from numbered where row <= $last"; }
prints_row_count() { [[ $("$@" <<<"$(count_rows)") == "$last" ]]; }

have_equal_parameters() {
    local found
    found=$(query_all "select array_agg(setting order by name) from pg_settings
        where name in ('archive_mode', 'shared_buffers', 'shared_preload_libraries')")
    (($(sort -u <<<"$found" | wc -l) == 1))
}

is_archived() { find "$work/backup/archive" -name "$1-*" -newermt "$2" | grep .; }
archive_wal() {
    local since segment
    since=$(now)
    segment=$(query "$(primary_host)" "select pg_walfile_name(pg_create_restore_point('tour')), pg_switch_wal()")
    wait_for "${segment%|*} is in the repository" is_archived "${segment%|*}" "$since"
}

check_cluster() {
    local host scrape=(curl --fail --max-time 5 --cacert tls/ca.crt)
    [[ ! -v completed[access] ]] || scrape+=(--oauth2-bearer "$(cat monitoring.token)")
    for host in $hosts; do
        wait_for "$host has all $last acknowledged rows" answers "$host" "$(count_rows)" "$last"
        [[ ! -v completed[tablespace] ]] || wait_for "$host has the tablespace" answers "$host" 'select count(*) from fast' 1000
        wait_for "Prometheus can scrape $host" "${scrape[@]}" "https://$host:8008/metrics"
    done
    wait_for "a failover would succeed" can_fail_over
    (($(primary_host | wc -l) == 1)) || fail "expected one primary, found: $(primary_host)"
    wait_for "all members have the same parameters" have_equal_parameters
    [[ ! -v completed[backups] ]] || archive_wal
    [[ ! -v completed[floating_ip] ]] || wait_for "the floating address leads to the primary" \
        prints_row_count psql -XAt "postgresql://app:change-me@$floating/app?target_session_attrs=read-write&$limits"
    [[ ! -v completed[router] ]] || wait_for "the router leads to the primary" \
        prints_row_count ssh root@10.0.0.7 'timeout 5 psql -At postgresql://app:change-me@localhost:15432/app?target_session_attrs=read-write'
}

# ---- Switchovers, restarts and updates

task_switchover() {
    make_standby "$db2"
    wait_for "a failover would succeed" can_fail_over
    follow tasks/switchover.md 'Planned switchover: change the primary'
    expect "the primary" "$(primary_host)" "$db2"
}

task_drill() {
    run "a drill" <<<"ssh root@$(primary_host) $(inline_command tasks/drill.md 'pg_replica drill') --yes"
}

# Not a page of the manual, but part of a cluster's history, and the only proof that a failover works.
task_power_failure() {
    local host
    host=$(primary_host)
    lose_host "${host##*.}"
    sql 'select' >/dev/null
    start_host "${host##*.}" postgres "$work/backup:/backup"
}

task_rolling_restart() {
    local since
    since=$(now)
    follow_inline tasks/restart.md 'pg_replica restart --all'
    expect_restart "$since" "$hosts"
}

task_reboot() {
    # The shutdown may kill the shell that has requested it.
    ssh "root@$db2" "$(inline_command tasks/restart.md 'pg_replica can-stop db2 && reboot')" >>"$work/output" 2>&1 || true
    wait_for "db2 has shut down" test ! -e "/proc/${process[$db2]}"
    ip link delete host2 2>/dev/null || true
    start_host 2 postgres "$work/backup:/backup"
}

task_cluster_shutdown() {
    local host
    follow_inline tasks/restart.md 'pg_replica pause'
    for host in $hosts; do follow_inline_on "$host" tasks/restart.md 'systemctl stop'; done
    for host in $hosts; do ssh "root@$host" 'systemctl start pg_replica'; done
    follow_inline tasks/restart.md 'pg_replica resume'
}

task_minor_update() {
    local since deb
    since=$(now)
    deb=$(ls "$downloads"/pg-replica_*.deb)
    next_version "$deb" "$deb"
    cd "$downloads" || exit
    follow tasks/minor-update.md 'On hosts' "s/for host in /&${db4:-} /"
    cd ~/cluster || exit
    expect_restart "$since" "$hosts"
}

# needrestart is unpacked rather than installed, so that its apt hook does not slow down the other tasks.
download_needrestart() {
    local deb
    [[ ! -e $work/needrestart ]] || return 0
    env --chdir "$work" apt-get download -qq -o APT::Sandbox::User=root \
        needrestart lib{intl,module-find,proc-processtable,sort-naturally,term-readkey}-perl
    for deb in "$work"/*.deb; do dpkg-deb --extract "$deb" "$work/needrestart"; done
}

task_os_update() {
    local since host action report page=tasks/operating-system.md
    since=$(now)
    host=$(primary_host)
    tar --create --directory "$work/needrestart" usr etc/needrestart | ssh "root@$host" 'tar --extract --directory /'
    ssh "root@$host" 'apt-get install --yes --reinstall postgresql-$(cat /var/lib/postgresql/main/PG_VERSION)' &>>"$work/output"
    report=$(ssh "root@$host" 'needrestart -l -r a' 2>&1)
    expect "needrestart defers the restart" "$(sed -n '/being deferred/,/^$/p' <<<"$report" | grep -c pg_replica.service)" 1
    for action in restart reload stop; do follow_inline_on "$host" $page "systemctl $action postgresql"; done
    ssh "root@$host" 'systemctl start postgresql'
    expect "pg_lsclusters" "$(ssh "root@$host" 'pg_lsclusters --no-header')" ""
    expect "PostgreSQL has kept running" "$(query "$host" "select pg_postmaster_start_time() < '$since'")" t
    follow $page needrestart
    expect_restart "$since" "$hosts"
}

# ---- Configuration

task_parameter() {
    follow_inline tasks/parameters.md 'pg_replica config set parameters.shared_buffers'
    expect_parameter shared_buffers 1GB
}

task_settings_file() {
    follow tasks/parameters.md 'Keep the settings in Git'
    expect_parameter shared_buffers 96MB
}

task_logging() {
    follow tasks/logging.md 'For pgBadger'
    follow tasks/logging.md 'As JSON'
    query "$db2" 'select pg_sleep(0.3)' >/dev/null
    wait_for "the JSON log has the slow query" ssh "root@$db2" 'grep pg_sleep /var/lib/pg_replica/home/log/*.json'
}

task_extension() {
    follow tasks/extensions.md 'On hosts'
    expect_parameter cron.database_name postgres
    query "$(primary_host)" 'create extension pg_cron' postgres
}

task_tablespace() {
    local host
    for host in $hosts; do create_tablespace_directory "$host"; done
    query "$(primary_host)" "create tablespace fast location '/srv/fast';
        create table fast tablespace fast as select generate_series(1, 1000)"
}

# ---- Clients and credentials

task_client_access() {
    local other=${db/\/app\?//postgres?}
    psql "$other" --command '' || fail "the tutorial's rule does not allow other databases"
    run "narrow the access" < <(commands tasks/client-access.md '## Which rules are in force')
    wait_for "other databases are refused" eval '[[ $(psql "$other" --command "" 2>&1) == *"no pg_hba.conf entry"* ]]'
}

task_router() {
    follow applications/router.md 'Run it'
    install_host 7
    follow applications/router.md 'Run it as a service'
}

task_floating_ip() { follow tasks/floating-ip.md 'On hosts'; }

task_access() {
    follow tasks/access.md 'Grant and revoke access'
    expect "anonymous access" "$(curl --silent --output /dev/null --write-out '%{http_code}' "http://$db1:8008/metrics")" 401
}

task_rotate_ca() {
    local before
    before=$(sed -n 2p tls/ca.crt)
    follow tasks/certificates.md 'Rotate the CA'
    expect "the old CA is no longer trusted" "$(ssh "root@$db3" 'cat /etc/pg_replica/tls/ca.crt' | grep -cF "$before")" 0
    [[ ! -v completed[router] ]] || scp -p tls/ca.crt root@10.0.0.7:/etc/pg_replica/tls/
}

# ---- Members

task_add_member() {
    prepare_host 5
    follow tasks/add-member.md 'On hosts'
    db4=10.0.0.5
    after_joining $db4
}

task_replace_member() {
    lose_host 3
    prepare_host 4
    follow tasks/replace-member.md 'On hosts'
    db3=10.0.0.4
    after_joining $db3
}

task_delayed_standby() {
    make_standby "$db4"
    follow tasks/read-replicas.md 'Delayed standby'
    wait_for "db4 delays its replay" answers "$db4" 'show recovery_min_apply_delay' 1h
    # db4 remains a read replica, but has to catch up so that its rows can be compared.
    follow tasks/read-replicas.md 'Delayed standby' s/3600/0/
}

task_remove_member() {
    follow_inline tasks/remove-member.md 'pg_replica members remove'
    follow_inline_on "$db4" tasks/remove-member.md 'systemctl disable'
    rm -r db4
    lose_host 5
    db4=
    list_members
    expect "the members" "$(ask status --json | jq --raw-output '[.members[].member] | sort | join(" ")')" "db1 db2 db3"
}

task_reinit() {
    local since
    make_standby "$db3"
    wait_for "a failover would succeed" can_fail_over
    since=$(now)
    follow_inline tasks/replace-member.md 'pg_replica reinit'
    expect_restart "$since" "$db3"
}

# ---- Backups

task_backups() {
    ssh "root@$db1" 'chown postgres /backup'
    follow tasks/backup.md 'On hosts'
}

# Prints a sed script that selects the current stanza, which the page asks for once a restore has started a second one.
select_stanza() {
    [[ -v completed[restore] ]] || return 0
    ask backup now | sed -n 's|The stanza is \(.*\)\.|s/--from/--stanza \1 \&/|p'
}

# Commits a row that a restore has to undo, and sets $restore_edits to a sed script that selects the time before it.
make_mistake() {
    restore_edits=$(select_stanza)
    restore_edits+=";s/2026-12-22 10:00:00+00/$(now)/"
    sql 'insert into t values (9)'
    archive_wal
}

task_restore() {
    suspend_client
    make_mistake
    [[ ! -v completed[tablespace] ]] || restore_edits+=';s|for directory in|mkdir /srv/old; mv /srv/fast/* /srv/old; &|'
    follow tasks/restore.md 'On hosts' "$restore_edits"
    expect "the restored rows" "$(sql 'select n from t order by n' | xargs)" "1 2"
    resume_client
}

task_restore_copy() {
    prepare_host 6
    make_mistake
    follow tasks/restore.md 'Test a restore, or get a dropped table back' "$restore_edits;s/10.0.0.4/10.0.0.6/g"
    expect "the dumped rows" "$(grep -x '[0-9]' t.sql | xargs)" "1 2"
    expect "the client's rows in the copy" "$(query 10.0.0.6 "$(count_rows)")" "$last"
    lose_host 6
    sql 'delete from t where n = 9'
}

task_standby_from_backup() {
    local since
    since=$(now)
    follow tasks/restore.md 'Create a standby from a backup' "$(select_stanza)"
    expect_restart "$since" "$db3"
}

# ---- The end of every tour

uninstall() {
    local primary
    primary=$(primary_host)
    follow install/uninstall.md 'Go back to plain PostgreSQL'
    run "purge" <<<"ssh root@$primary $(inline_command install/uninstall.md 'apt-get purge') --yes"
    follow_inline_on "$primary" install/uninstall.md 'systemctl restart'
    wait_for "plain PostgreSQL accepts writes" query "$primary" 'insert into t values (3)'
    expect "its rows" "$(query "$primary" "$(count_rows)")" "$last"
    expect "its replication slots" "$(query "$primary" 'select count(*) from pg_replication_slots')" 0
}
