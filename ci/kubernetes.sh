# shellcheck shell=bash
# Kubernetes on three hosts of ci/hosts.sh, from the programs in $tools. The first host also has the control plane and
# DNS. As in most clusters, DNS keeps its answers for 30 s.
# shellcheck disable=SC2029,SC2087,SC2154

kubeconfig=/etc/kubernetes/super-admin.conf

# start_service NUMBER PROGRAM ARGUMENT…
start_service() {
    ssh "root@10.0.0.$1" "systemd-run --quiet --unit $2 --property Restart=always --property RestartSec=1 $tools/$2 ${*:3}"
}

start_control_plane() {
    local keys=/etc/kubernetes/pki phase version
    version=$("$tools/kubeadm" version --output short)
    for phase in "certs all" "kubeconfig super-admin"; do
        ssh root@10.0.0.1 "$tools/kubeadm init phase $phase --apiserver-advertise-address 10.0.0.1 --kubernetes-version ${version%%[-+]*}" \
            >"$work/log" 2>&1 || fail "kubeadm: $(tail "$work/log")"
    done
    export KUBECONFIG=$work/kubeconfig
    (umask 077 && ssh root@10.0.0.1 "cat $kubeconfig" >"$KUBECONFIG")
    start_service 1 etcd --data-dir /run/etcd
    start_service 1 kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 10.0.0.1 \
        --service-cluster-ip-range 10.96.0.0/16 --client-ca-file $keys/ca.crt --tls-cert-file $keys/apiserver.crt \
        --tls-private-key-file $keys/apiserver.key --service-account-key-file $keys/sa.pub \
        --service-account-signing-key-file $keys/sa.key --service-account-issuer https://kubernetes.default.svc \
        --kubelet-preferred-address-types InternalIP --feature-gates PodTopologyLabelsAdmission=true
    wait_for "the API server answers" kubectl get --raw /readyz
    start_service 1 kube-controller-manager --kubeconfig $kubeconfig --leader-elect=false \
        --service-account-private-key-file $keys/sa.key --root-ca-file $keys/ca.crt
    start_service 1 kube-scheduler --kubeconfig $kubeconfig --leader-elect=false
    ssh root@10.0.0.1 'cat >/etc/Corefile' <<END
cluster.local {
    bind 10.0.0.1
    kubernetes {
        kubeconfig $kubeconfig $(kubectl config current-context)
        ttl 30
    }
    cache 30
}
. {
    bind 10.0.0.1
    template ANY ANY {
        rcode NXDOMAIN
    }
}
END
    start_service 1 coredns -conf /etc/Corefile
}

# The host NUMBER becomes a node, whose pods have the addresses 10.244.NUMBER.0/24. It gets the images of $work/images.
start_node() {
    local host=root@10.0.0.$1 other
    ssh "$host" "mkdir -p /etc/kubernetes /etc/cni/net.d && cat >$kubeconfig" <"$KUBECONFIG"
    ssh "$host" 'cat >/etc/containerd/config.toml' <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
[plugins."io.containerd.grpc.v1.cri".registry.mirrors."$registry"]
endpoint = ["http://$registry"]
END
    ssh "$host" 'cat >/etc/cni/net.d/pods.conf' <<END
{"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "isDefaultGateway": true, "hairpinMode": true,
 "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24"}}
END
    ssh "$host" 'cat >/etc/kubelet.yaml' <<'END'
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.0.0.1]
clusterDomain: cluster.local
resolvConf: ""
cgroupDriver: cgroupfs
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: 20000
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
END
    ssh "$host" 'systemctl stop docker.socket docker && systemctl restart containerd && iptables -P FORWARD ACCEPT &&
        sysctl -qw net.ipv4.ip_forward=1 && ip route add 10.96.0.0/16 dev eth0 && ctr -n k8s.io images import - >/dev/null' <"$work/images"
    for other in 1 2 3; do
        ((other == $1)) || ssh "$host" "ip route add 10.244.$other.0/24 via 10.0.0.$other"
    done
    ip route add "10.244.$1.0/24" via "10.0.0.$1"
    start_service "$1" kubelet --config /etc/kubelet.yaml --kubeconfig $kubeconfig --node-ip "10.0.0.$1" \
        --node-labels "topology.kubernetes.io/zone=zone$1"
    start_service "$1" kube-proxy --kubeconfig $kubeconfig --cluster-cidr 10.244.0.0/16 --conntrack-max-per-core 0 --oom-score-adj 0
}

# Each node gets volumes on its own disk, and some to spare: one that was released is not used again.
create_volumes() {
    local node volume
    echo '{"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "kubernetes.io/no-provisioner",
        "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "volumeBindingMode": "WaitForFirstConsumer"}'
    for node in 1 2 3; do
        ssh "root@10.0.0.$node" 'mkdir -p /var/lib/docker/disks/{1..16}/lost+found'
        for volume in {1..16}; do
            cat <<END
{"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "db$node-$volume"},
 "spec": {"storageClassName": "local", "capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"],
  "local": {"path": "/var/lib/docker/disks/$volume"}, "nodeAffinity": {"required": {"nodeSelectorTerms":
   [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["db$node"]}]}]}}}}
END
        done
    done
}

# Needs the three hosts, and `build_with_docker`.
start_kubernetes() {
    local number
    printf '%s\n' 'FROM pg_replica' 'ENTRYPOINT ["/bin/sleep", "infinity"]' 'CMD []' | docker build --quiet --tag pause:1 - >/dev/null
    docker save pg_replica pause:1 >"$work/images"
    start_control_plane
    for number in 1 2 3; do start_node $number; done
    wait_for "three nodes are ready" eval '(($(kubectl get nodes | grep -c " Ready ") == 3))'
    wait_for "pods can be created" kubectl get serviceaccount default
    create_volumes | kubectl create --filename - >/dev/null
}

# Kills all processes in the container of this pod.
kill_member() {
    local node
    crashes=$((${crashes:-0} + 1))
    node=$(kubectl get pod "$1" --output 'jsonpath={.status.hostIP}')
    ssh "root@$node" "ctr -n k8s.io task kill --all --signal KILL $(kubectl get pod "$1" \
        --output 'jsonpath={.status.containerStatuses[0].containerID}' | cut -d / -f 3)"
}

# start_client NAME HOST [NODE]: a pod that logs in as `app` and inserts a row, again and again. For each attempt, it logs
# the row and either `ok` or the error. If HOST is localhost, the pod has a router as a sidecar.
start_client() {
    local script='while true; do
        row=$(date +%s%3N)
        if error=$(psql -XAtq -c "insert into attempts values ($row)" 2>&1); then echo "$row ok"; else echo "$row" $error; fi
        sleep 0.5
    done'
    jq --null-input --arg name "$1" --arg host "$2" --arg node "${3:-}" --arg image "$image" --arg script "$script" '
        {image: $image, imagePullPolicy: "IfNotPresent", resources: {requests: {cpu: "10m", memory: "32Mi"}},
         securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: ["ALL"]}}} as $container
        | {apiVersion: "v1", kind: "Pod", metadata: {name: $name}, spec: {
            nodeName: $node, terminationGracePeriodSeconds: 1,
            securityContext: {runAsNonRoot: true, seccompProfile: {type: "RuntimeDefault"}},
            volumes: [{name: "ca", configMap: {name: "db-ca"}}],
            initContainers: [select($host == "localhost") | $container + {name: "router", restartPolicy: "Always",
                command: ["pg_replica", "router", "--members=db-0,db-1", "--ca=/run/ca/ca.crt", "--metrics=0.0.0.0:8009"],
                startupProbe: {tcpSocket: {port: 8009}, periodSeconds: 1, failureThreshold: 30},
                volumeMounts: [{name: "ca", mountPath: "/run/ca"}]}],
            containers: [$container + {name: "client", command: ["bash", "-c", $script], env: [
                {name: "PGHOST", value: $host}, {name: "PGUSER", value: "app"},
                {name: "PGCONNECT_TIMEOUT", value: (if $host == "localhost" then "30" else "2" end)},
                {name: "PGPASSWORD", valueFrom: {secretKeyRef: {name: "app", key: "password"}}}]}]}}' |
        kubectl create --filename - >/dev/null
    wait_for "$1 writes" client_writes "$1"
}

client_log() { kubectl logs "$1" --container client "${@:2}"; }
client_writes() { [[ $(client_log "$1" --since 2s) == *" ok"* ]]; }
