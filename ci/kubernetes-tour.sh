# shellcheck shell=bash
# `ci/tests/kubernetes tour`: makes the chart's changes in random order and rolls about half of them back, while clients
# write through a sidecar and through the Service. After each step, the cluster must match the values, and every member
# must have every acknowledged row.
#
#   TOUR_SEED=7         determines the order and the rollbacks; default: a random seed
#   TOUR_TASKS="a b"    runs only these tasks, in this order
#   TOUR_TOOL=kubectl   deploys with `helm template` and `kubectl apply`, instead of Helm
#   TOUR_PAIR=1         starts with two servers and a witness
#
# Every function task_NAME is a task. The values are in values.yaml, as JSON, and earlier.yaml has the previous ones.
# shellcheck disable=SC2034,SC2154

declare -A prerequisite=([restore]=backups [reinstall]=backups [lose_all_volumes]=restore)
tool=${TOUR_TOOL:-helm}

tour() {
    local tasks task started
    seed=${TOUR_SEED:-$SRANDOM}
    tasks=${TOUR_TASKS:-$(shuffled_tasks "$seed")}
    echo "TOUR_SEED=$seed TOUR_TOOL=$tool TOUR_PAIR=${TOUR_PAIR:-} TOUR_TASKS='$tasks'"
    create_cluster
    for task in $tasks; do
        echo "==== $task" | tee -a "$work/output"
        started=$SECONDS
        "task_$task"
        echo "   $(wc -l <acknowledged) rows on every member, $((SECONDS - started)) s"
    done
    expect "the Secret" "$(kubectl get secret db --output 'jsonpath={.data}')" "$secret"
    echo "The tour with seed $seed was clean, and took $SECONDS s."
}

# Up to five members share the three nodes.
create_cluster() {
    jq --null-input --arg image "$image" '{image: $image, existingSecret: "db", members: 3, witness: {enabled: false},
        spread: {nodes: "preferred"}, resources: {requests: {cpu: "200m", memory: "256Mi"}}, parameters: {}}' >values.yaml
    [[ -z ${TOUR_PAIR:-} ]] || edit '.members = 2 | .witness.enabled = true | .allowSingleCopy = true'
    run "the Secrets" < <(commands_below install/kubernetes.md '## Create a cluster' | head -n 1
        commands_below tasks/backup.md '## On Kubernetes' | head -n 1)
    secret=$(kubectl get secret db --output 'jsonpath={.data}')
    deploy
    run "a role" < <(commands_below install/kubernetes.md '## Connect an application' | sed '/^kubectl apply/,$d')
    on_primary 'set role app; create table attempts (row bigint)'
    : >acknowledged
    start_clients
}

# ---- Deploying

value() { jq --raw-output "$1" values.yaml; }

edit() {
    cp values.yaml earlier.yaml
    jq "$1" earlier.yaml >values.yaml
}

# Deploys the values, and waits until the tool reports success.
deploy() {
    case $tool in
        helm) run "helm upgrade" <<<'helm upgrade --install db ./helm/pg-replica --values values.yaml --wait --timeout 8m' ;;
        kubectl) run "kubectl apply" < <(commands_below install/kubernetes.md '## Deploy from Git' | sed 's/status /&--timeout 8m /') ;;
    esac
}

# deploy_and_fail WORKLOAD REASON: the tool must not report success, and the workload's log must give the reason.
deploy_and_fail() {
    if [[ $tool == helm ]]; then
        ! helm upgrade --install db ./helm/pg-replica --values values.yaml --wait --timeout 30s &>>"$work/output"
    else
        helm template db ./helm/pg-replica --values values.yaml | kubectl apply --filename - >>"$work/output"
        ! kubectl rollout status deployment/db-reconciler --timeout 30s &>>"$work/output"
    fi || fail "$tool has reported success"
    (($# == 0)) || expect_log "$@"
}

expect_log() { within 180 "$1 says: $2" eval "kubectl logs $1 | grep ${2@Q}"; }

roll_back() {
    mv earlier.yaml values.yaml
    if [[ $tool == helm ]]; then
        run "rollback" < <(commands_below install/kubernetes.md '## Change the cluster, and roll back' | sed '/logs/d; s/--wait/& --timeout 8m/')
    else
        deploy
    fi
    check_cluster
}

change() {
    edit "$1"
    deploy
    check_cluster
}

# Whether this task's change is rolled back, which depends on the seed.
is_rolled_back() { [[ $(md5sum <<<"$seed $task") == [0-7]* ]]; }

try_change() {
    change "$1"
    ! is_rolled_back || roll_back
}

uninstall() {
    if [[ $tool == helm ]]; then
        run "uninstall" < <(commands_below install/uninstall.md '## On Kubernetes' | head -n 1)
    else
        run "uninstall" <<<'kubectl delete --filename db.yaml --cascade=foreground'
    fi
}

# ---- Checks

on_primary() { in_pod "$(primary)" psql app -XAtq -v ON_ERROR_STOP=1 -c "$1"; }
servers() { seq --format db-%g 0 $(($(value .members) - 1)); }
current_stanza() { ask backup now | sed -n 's/The stanza is \(.*\)\./\1/p'; }

start_clients() {
    start_client sidecar localhost
    start_client service db
}

# The Service closes connections in a switchover, but the sidecar's client must not notice any change.
collect_rows() {
    local client
    for client in sidecar service; do
        wait_for "$client writes" client_writes $client
        client_log $client | awk '$2 == "ok" { print $1 }' | sort --unique --output acknowledged - acknowledged
    done
    expect "errors of the sidecar's client" "$(client_log sidecar | grep -v ' ok$' || true)" ""
}

stop_clients() {
    collect_rows
    kubectl delete pod sidecar service >/dev/null
}

has_all_rows() { [[ -z $(in_pod "$1" psql app -XAtc 'table attempts' | sort | comm -13 - acknowledged) ]]; }

# Success must mean that the change is complete, so only the rows may take a moment to arrive.
check_cluster() {
    local status voters pod name
    status=$(ask status --json)
    voters=$(servers && value 'select(.witness.enabled) | "db-witness-0"')
    expect "the members" "$(jq --raw-output '.members[].member' <<<"$status" | sort | xargs)" "$(xargs <<<"$voters")"
    expect "the voters" "$(jq --raw-output '.raft_voters[]' <<<"$status" | sort | xargs)" "$(xargs <<<"$voters")"
    expect "backups" "$(jq '.backups_configured == true' <<<"$status")" "$(value '.backup != null')"
    for pod in $(servers); do
        for name in shared_buffers shared_preload_libraries; do
            [[ $(in_pod "$pod" psql -XAtc "show $name" | sed -E 's/,? ?pg_replica,? ?//; s/^128MB$//') == "$(value ".parameters.$name // empty")" ]] ||
                fail "$pod has another $name: $(in_pod "$pod" psql -XAtc "show $name")"
        done
    done
    collect_rows
    for pod in $(servers); do wait_for "$pod has every acknowledged row" has_all_rows "$pod"; done
    within 120 "the cluster is healthy" ask status --check
}

# ---- Tasks

task_parameters() { try_change '.parameters.shared_buffers = "96MB"'; }

task_extension() { try_change '.image = "pg_replica:cron" | .parameters.shared_preload_libraries = "pg_cron"'; }

task_settings() {
    try_change '.failoverTimeoutMs = 3000 | .hba = ["host all nobody all reject"]'
    expect "the settings" "$(ask config show --json | jq -c '[.timing.failover_timeout_ms, .hba]')" \
        "$(jq -c '[.failoverTimeoutMs // 2000, .hba // []]' values.yaml)"
}

task_pod_options() {
    kubectl create priorityclass database --value 1000 >/dev/null
    change '.priorityClassName = "database" | .podAnnotations.team = "shop" | .podLabels.tier = "data"
        | .serviceAccount.annotations.role = "backups" | .service.type = "NodePort"
        | .sidecars = [{name: "exporter", image: .image, command: ["bash", "-c", "trap exit TERM; sleep infinity & wait"],
            resources: {requests: {cpu: "1m", memory: "8Mi"}},
            securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: ["ALL"]}}}]'
    expect "the pod" "$(kubectl get pod db-0 --output json |
        jq -r '.metadata.annotations.team, .metadata.labels.tier, .spec.priority, .spec.serviceAccountName, .spec.containers[1].name' |
        xargs)" "shop data 1000 db exporter"
    expect "the Service" "$(kubectl get service db --output 'jsonpath={.spec.type}')" NodePort
    ! is_rolled_back || roll_back
}

# Later tasks need the backups, so a rollback is followed by the same change again.
task_backups() {
    local backups='.backupSecret = "s3" | .extraVolumes = [{name: "s3-ca", configMap: {name: "s3-ca"}}]
        | .extraVolumeMounts = [{name: "s3-ca", mountPath: "/run/s3"}]
        | .backup = {repository: "s3://backups/db", s3_endpoint: "10.0.0.254", s3_region: "here", s3_uri_style: "path",
            storage_ca_file: "/run/s3/ca.crt", bundle: true}'
    change "$backups"
    is_rolled_back || return 0
    roll_back
    expect "archiving" "$(on_primary 'show archive_mode')" off
    change "$backups"
}

# The second time, the new pods find the volumes of the members that were removed.
task_scale() {
    change '.members += 2'
    run "a primary that has to leave" <<<"[[ \$(primary) == $(servers | tail -n 1) ]] || ask switchover --to $(servers | tail -n 1) --yes"
    roll_back
    change '.members += 2'
    change '.members -= 2'
}

task_witness() {
    local trade='.members += (if .witness.enabled then 1 else -1 end) | .witness.enabled |= not | .allowSingleCopy = .witness.enabled'
    change "$trade"
    if is_rolled_back; then roll_back; else change "$trade"; fi
}

task_invalid_parameter() {
    edit '.parameters.work_mem = "plenty"'
    deploy_and_fail deployment/db-reconciler 'could not apply the settings'
    roll_back
}

task_read_only() {
    stop_clients
    edit '.parameters.default_transaction_read_only = "on"'
    deploy_and_fail deployment/db-reconciler 'clients cannot write'
    mv earlier.yaml values.yaml
    deploy
    start_clients
    check_cluster
}

task_missing_image() {
    edit '.image = "pg_replica:missing"'
    deploy_and_fail
    collect_rows
    roll_back
}

task_lose_volume() {
    local before pod=db-1
    [[ $(value .witness.enabled) == false ]] || pod=db-witness-0
    before=$(members | grep "^$pod=")
    run "a lost volume" < <(commands_below tasks/replace-member.md '## On Kubernetes' | sed "s/db-2/$pod/g")
    within 180 "$pod is replaced" eval '! members | grep -e "^$before$" -e old && ask status --check'
    check_cluster
}

# Neither a running cluster nor its volumes may pass for a restore.
task_reinstall() {
    edit ".restore.time = \"$(date --utc '+%F %T+00')\""
    deploy_and_fail deployment/db-reconciler 'the volumes already hold a cluster'
    stop_clients
    uninstall
    deploy_and_fail db-0 'the volumes already hold a cluster'
    mv earlier.yaml values.yaml
    deploy
    start_clients
    check_cluster
}

# The request for this restore stays in the values. Two volumes of the original cluster are left behind, and their
# epochs are higher than any of the restored one.
task_restore() {
    local stanza pod
    change '.members += 2'
    for _ in 1 2 3; do run "a switchover" <<<'ask can-stop "$(primary)" --wait 60 && ask switchover --yes'; done
    change '.members -= 2'
    stop_clients
    stanza=$(current_stanza)
    uninstall
    for pod in $(servers) db-witness-0; do kubectl delete pvc "data-$pod" --ignore-not-found >/dev/null; done
    deploy_and_fail db-0 'refusing to create an empty cluster'
    edit '.restore = {time: "latest", stanza: "main-misspelled"}'
    deploy_and_fail db-0 'is missing from the repository'
    edit ".restore.stanza = \"$stanza\""
    deploy
    start_clients
    check_cluster
    fail_over_beside_old_volumes
}

# The primary dies as soon as a new member has joined, while that member still has its old data.
fail_over_beside_old_volumes() {
    local deploying former before
    stop_clients
    former=$(primary) before=$(members | wc -l)
    edit '.members += 2'
    deploy &
    deploying=$!
    within 180 "a new member joins" eval '(($(members | wc -l) > before))'
    kill_member "$former"
    wait $deploying
    start_clients
    check_cluster
    change '.members -= 2'
}

task_lose_all_volumes() {
    local stanza
    stop_clients
    stanza=$(current_stanza)
    kubectl delete pvc --selector app.kubernetes.io/instance=db --wait=false >/dev/null
    kubectl delete pod --selector 'app.kubernetes.io/component in (member, witness)' >/dev/null
    expect_log db-0 'a newer cluster of the same name has backups'
    expect "ready members" "$(kubectl get statefulset db --output 'jsonpath={.status.readyReplicas}')" ""
    edit ".restore.stanza = \"$stanza\""
    deploy
    start_clients
    check_cluster
}
