# shellcheck shell=bash
# `ci/tests/ansible tour`: runs the manual's Ansible tasks in random order on one cluster. A client writes through a router
# that the role has installed, and Prometheus evaluates the alerts.
#
#   TOUR_SEED=7        determines the order; default: a random seed
#   TOUR_TASKS="a b"   runs only these tasks, in this order
#   TOUR_PAIR=1        uses two database servers and a witness, with allow_single_copy
#
# Every function task_NAME is a task. It takes its commands from the manual, and has to check its own effect.
# shellcheck disable=SC2029,SC2034,SC2154

declare -A prerequisite=([remove_members]=add_members)
# These tasks must raise no alert above `info`.
routine=" maintenance parameters configuration update_and_rollback rotate_secret "
router=10.0.0.9
as_pair='s/10.0.0.3}/10.0.0.3, pg_replica_witness: true}/; /^  vars:/a\    pg_replica_allow_single_copy: true'

tour() {
    local seed=${TOUR_SEED:-$SRANDOM} tasks task number alerts=$PWD/deploy/helm/pg-replica/alerts.yml
    tasks=${TOUR_TASKS:-$(shuffled_tasks "$seed")}
    echo "TOUR_SEED=$seed TOUR_TASKS='$tasks'"
    base=postgres
    mkdir "$work/backup"
    for number in 1 2 3 9; do tour_host $number; done
    ssh root@10.0.0.1 'chown postgres /backup'
    become_user
    run "create" < <(commands_below install/ansible.md '## Create a cluster' | sed "${TOUR_PAIR:+$as_pair}")
    as_dba "create role app login password 'app'; create table numbered (row int primary key); grant all on numbered to app"
    echo '    pg_replica_backup: {repository: /backup, cipher_pass: SECRET-PASSPHRASE}' >>inventory.yml
    follow applications/router.md 'With Ansible'
    start_prometheus "$alerts"
    last=0
    for task in $tasks; do visit "$task"; done
    run "a preview at the end" <<<"command $playbook --check --diff"
    expect "changes" "$(changes)" changed=0
    expect "secrets in the output" "$(grep -cFf <(echo SECRET-PASSPHRASE && cat ansible/secrets/*) "$work/output" || true)" 0
    echo "The tour with seed $seed was clean, and took $SECONDS s."
}

visit() {
    local started host
    echo "==== $1" | tee -a "$work/output"
    [[ $routine != *" $1 "* ]] || within 120 "no alert is firing" has_fired_none 5
    started=$SECONDS
    resume_client
    "task_$1"
    suspend_client
    list_targets
    [[ $routine != *" $1 "* ]] || expect "alerts above info" "$(fired $((SECONDS - started)))" ""
    for host in $(servers); do
        wait_for "$host has all $last acknowledged rows" has_rows "$host"
    done
    echo "   $last rows on every member, $(wc -l <"$work/refused") errors, $((SECONDS - started)) s"
}

# ---- Helpers

tour_host() { empty_host "$1" "$work/backup:/backup"; }
follow() { run "$1: $2" < <(commands_below "$1" "${4:-##} $2" | sed "${3:-}"); }
query() { ssh "root@$1" 'cd / && runuser -u postgres -- psql -XAtq -v ON_ERROR_STOP=1' <<<"$2"; }
addresses() { ask status --json | jq --raw-output ".members[] | select($1) | .address | sub(\":.*\"; \"\")"; }
servers() { addresses '.role != "witness"'; }
as_dba() { query "$(addresses .is_primary)" "$1"; }
has_rows() { [[ $(query "$1" "select count(*) from numbered where row <= $last") == "$last" ]]; }
is_ok() { ask status --check; }

# Every row takes a new login. The number of a row is used again until its commit was acknowledged.
resume_client() {
    local row=$((last + 1))
    touch "$work/writing"
    : >"$work/acknowledged"
    : >"$work/refused"
    while [[ -e $work/writing ]]; do
        sleep 0.5
        ssh "root@$router" "psql -Xq postgresql://app:app@localhost:15432/postgres \
            -c 'insert into numbered values ($row) on conflict do nothing'" 2>>"$work/refused" || continue
        echo $((row++)) >>"$work/acknowledged"
    done &
    writer=$!
}

has_written_since() { (($(wc -l <"$work/acknowledged") > $1)); }
suspend_client() {
    wait_for "the client writes" has_written_since "$(wc -l <"$work/acknowledged")"
    rm "$work/writing"
    wait "$writer"
    last=$(tail -n 1 "$work/acknowledged")
}

# ---- Prometheus

start_prometheus() {
    list_targets
    cat >"$work/prometheus.yml" <<END
global: {scrape_interval: 2s, evaluation_interval: 2s}
rule_files: [$1]
scrape_configs:
  - {job_name: pg_replica, file_sd_configs: [{files: [$work/targets.json]}]}
  - {job_name: pg_replica_router, static_configs: [{targets: ["$router:8009"]}]}
END
    prometheus --config.file="$work/prometheus.yml" --storage.tsdb.path="$work/prometheus" &>"$work/prometheus.log" &
    wait_for "Prometheus scrapes the router" has_series 'pg_replica_router_cut_off == 0'
}

list_targets() { addresses true | jq --null-input --raw-input '[{targets: [inputs + ":8008"]}]' >"$work/targets.json"; }
series() { curl --silent --fail --noproxy '*' --data-urlencode "query=$1" localhost:9090/api/v1/query | jq --compact-output '.data.result[].metric'; }
has_series() { series "$1" | grep .; }
fired() { series "last_over_time(ALERTS{alertstate='firing', severity!='info'}[$1s])"; }
has_fired_none() { [[ -z $(fired "$1") ]]; }

# ---- Previews

# One line for each running member: its host's name, and the processes of its service and of PostgreSQL.
processes() {
    local address
    for address in "${!process[@]}"; do
        ssh "root@$address" 'systemctl is-active --quiet pg_replica &&
            echo $(pg_replica status --json | grep -m 1 -oP "\"member\": \"\K[^\"]+") $(systemctl show -P MainPID pg_replica) \
                $(head -n 1 /var/lib/postgresql/main/postmaster.pid 2>/dev/null)' || true
    done | sort
}

# What a preview must not change.
state_of_hosts() {
    local address
    processes
    ask config show 2>&1 || true
    for address in "${!process[@]}"; do
        ssh "root@$address" 'find /etc/pg_replica -type f -exec md5sum {} +; dpkg-query --show "*pg*" "postgresql*"' 2>&1 || true
    done
}

# Previews every run of the manual's commands, and compares the predicted restarts with the real ones.
# shellcheck disable=SC2329
ansible-playbook() {
    local before running restarted
    [[ $part == tour && -e ansible/secrets ]] || { command ansible-playbook "$@"; return; }
    before=$(state_of_hosts)
    running=$(processes)
    timeout 600  "$(type -P ansible-playbook)" "$@" --check --diff 2>&1 | tee "$work/preview"
    expect "changes made by the preview" "$(diff <(echo "$before") <(state_of_hosts) || true)" ""
    command ansible-playbook "$@"
    restarted=$(join <(echo "$running") <(processes))
    expect "predicted restarts of members" "$(grep -oP 'Would restart \K(?!PostgreSQL)\w+' "$work/preview" | sort | xargs)" \
        "$(awk '$2 != $(NF == 5 ? 4 : 3) { print $1 }' <<<"$restarted" | xargs)"
    if [[ -n $(awk 'NF == 5 && $2 == $4 && $3 != $5' <<<"$restarted") ]]; then
        grep -q 'Would restart PostgreSQL\|Would remove' "$work/preview" || fail "the preview did not predict the restart of PostgreSQL"
    fi
}

# ---- Tasks

task_maintenance() {
    run "a switchover, a backup and a pause" <<'END'
    ask switchover --yes
    is_ok
    ask backup now
    ask pause
    wait_for "Prometheus knows of the pause" has_series "ALERTS{code='FAILOVER_PAUSED'}"
END
    wait_for "only an alert that waits for hours is pending" eval "! has_series \"ALERTS{alertname!='MaintenanceDue', severity!='info'}\""
    ask resume >/dev/null
    wait_for "the verdict is OK" is_ok
}

task_power_failure() {
    local host
    host=$(addresses .is_primary)
    lose_host "${host##*.}"
    wait_for "the failover alert" has_series "ALERTS{alertname='Failover', alertstate='firing'}"
    start_host "${host##*.}" postgres "$work/backup:/backup"
    wait_for "the verdict is OK" is_ok
}

task_parameters() {
    follow tasks/extensions.md 'With Ansible'
    expect "the parameter" "$(as_dba 'show shared_buffers')" 96MB
    sed -i s/96MB/80MB/ inventory.yml
    run "another value" <<<"$playbook"
    expect "the preview" "$(grep -c '96MB.* -> .*80MB\|Would restart PostgreSQL.* parameters.shared_buffers' "$work/preview")" 2
}

task_configuration() {
    follow install/ansible.md 'Configure a member'
    expect "the preview" "$(grep -m 1 '^+log' "$work/preview")" '+log.format = "json"'
    expect "the log" "$(ssh root@10.0.0.1 'journalctl -o cat -u pg_replica' | grep -m 1 -o '^{')" '{'
}

task_update_and_rollback() {
    local package address
    package=$(ls pg-replica_*.deb)
    mv "$package" "$work/previous.deb"
    versions() { for address in "${!process[@]}"; do ssh "root@$address" 'dpkg-query --show pg-replica' | cut -f 2; done | sort -u; }
    repack "$work/previous.deb" "$package" sh -c 'printf "#!/bin/sh\necho level 0\n" >usr/bin/pg_replica'
    expect "a release below the cluster's level is refused" "$(fails_with 'cannot run a release of level 0')" yes
    next_version "$work/previous.deb" "$package"
    follow tasks/minor-update.md 'With Ansible'
    expect "the new version" "$(versions)" 99
    mv "$work/previous.deb" "$package"
    follow tasks/minor-update.md 'With Ansible'
    expect "the previous version" "$(versions)" "$(dpkg-deb --field "$package" Version)"
    expect "the router's program" "$(ssh "root@$router" 'readlink /proc/$(systemctl show -P MainPID pg_replica-router)/exe')" /usr/bin/pg_replica
}

task_rotate_secret() {
    local old
    old=$(ssh "root@$router" 'cat /etc/pg_replica/tls/ca.crt')
    expect "a weak secret" "$(fails_with 'too weak' -e pg_replica_rotate_secret=true -e "pg_replica_secret=$(printf 'ab%.0s' {1..20})")" yes
    follow tasks/certificates.md 'With Ansible'
    expect "the secret" "$(ssh root@10.0.0.2 'cat /etc/pg_replica/tls/secret')" "$(cat ansible/secrets/shop)"
    expect "the client's errors" "$(cat "$work/refused")" ""
    expect "the old CA is refused" "$(curl --silent --output /dev/null --cacert <(echo "$old") https://10.0.0.1:8008/metrics || echo yes)" yes
}

task_add_members() {
    tour_host 4
    tour_host 5
    follow tasks/add-member.md 'With Ansible'
    expect "the new members" "$(members | grep -c '^db[45]=')" 2
}

task_remove_members() {
    local secret=/etc/pg_replica/tls/secret
    [[ $(primary) == db4 ]] || ask switchover --to db4 --yes >/dev/null
    # The same run rotates the secret. Neither a host that leaves nor a router that has planted a file may get it.
    ssh root@10.0.0.4 "systemd-run --quiet sh -c 'while sleep 0.2; do cat $secret; done >/root/seen'"
    ssh "root@$router" "tee $secret" <ansible/secrets/shop >/dev/null
    mv ansible/secrets/shop ansible/secrets/shop.removed
    follow tasks/remove-member.md 'With Ansible' \
        's/db4\(.*\)&\(.*\)/db[45]\1\&\2/; s/db4:.d/db[45]:\/d/; s/^ansible-playbook.*/& -e pg_replica_rotate_secret=true/'
    expect "the secret" "$(ssh "root@$(addresses .is_primary)" "cat $secret")" "$(cat ansible/secrets/shop)"
    expect "secrets that db4 has seen" "$(ssh root@10.0.0.4 'sort -u /root/seen')" "$(cat ansible/secrets/shop.removed)"
    expect "the router's planted file" "$(ssh "root@$router" "cat $secret; rm $secret")" "$(cat ansible/secrets/shop.removed)"
    expect "the client's errors" "$(cat "$work/refused")" ""
    expect "the removed members" "$(members | grep -c '^db[45]=' || true)" 0
    expect "processes and keys on db4" "$(ssh root@10.0.0.4 'pgrep -cu postgres; ls /etc/pg_replica/tls' | xargs)" 0
    lose_host 4
    lose_host 5
}

task_witness() {
    tour_host 8
    follow tasks/add-member.md 'A read replica and a witness' /reports:/d '###'
    expect "the witness" "$(addresses '.role == "witness"')" 10.0.0.8
}

task_replace_member() {
    lose_host 3
    tour_host 6
    follow tasks/replace-member.md 'With Ansible'
    expect "the address of db3" "$(addresses '.member == "db3"')" 10.0.0.6
}

current_stanza() { ask backup now | sed -n 's/The stanza is \(.*\)\./\1/p'; }

# Takes a backup, and selects its stanza for the next restore.
select_stanza() {
    sed -i /pg_replica_restore_stanza/d inventory.yml
    sed -i "/^    pg_replica_backup:/a\    pg_replica_restore_stanza: $(current_stanza)" inventory.yml
}

# A new cluster needs an odd number of voters.
drop_witness() {
    grep -q judge: inventory.yml || return 0
    lose_host 8
    sed -i /judge:/d inventory.yml
}

task_restore() {
    suspend_client
    expect "a restore time for a running cluster" "$(fails_with 'already exists' -e pg_replica_restore_time=latest)" yes
    select_stanza
    drop_witness
    follow tasks/restore.md 'With Ansible'
    expect "an empty cluster is refused" "$(fails_with 'already has backups of shop (shop-')" yes
    expect "the service after a reboot" "$(ssh root@10.0.0.1 'systemctl is-enabled pg_replica')" disabled
    follow tasks/restore.md 'Run the playbook' 's/2026-12-24 03:00+01/latest/' '###'
    expect "the restore's result" "$(tail -n 2000 "$work/output" | grep -cm 1 'Restored backup .* on timeline')" 1
    resume_client
}

task_rotate_passphrase() {
    local before
    before=$(current_stanza)
    sed -i s/SECRET-PASSPHRASE/SECRET-PASSPHRASE-2/ inventory.yml
    run "another passphrase" <<<"$playbook"
    [[ $(current_stanza) != "$before" ]] || fail "the cluster still writes to stanza $before"
}

task_lose_all_hosts() {
    local host members
    suspend_client
    select_stanza
    members=$(addresses '.member != "judge"')
    drop_witness
    for host in $members; do lose_host "${host##*.}"; done
    for host in $members; do tour_host "${host##*.}"; done
    follow tasks/restore.md 'Run the playbook' 's/2026-12-24 03:00+01/latest/' '###'
    resume_client
}
