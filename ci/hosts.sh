# shellcheck shell=bash
# Test hosts: $distribution with systemd as its first process, each with its own files, processes and network address. They
# need root, and `enter_namespaces` of ci/lib.sh. A host reaches only the other hosts and the script.
# shellcheck disable=SC2154

if outside; then
    ci/install
    need scp openssh-client
fi

# The first process of each host, by its address.
declare -A process
# The address of `start_registry`.
registry=10.0.0.254:5000

# Sets $images, the directory with the root directories from which hosts begin, and creates them unless they exist. It needs
# this host's network. The directory can be deleted whenever no test runs.
#   empty      systemd, and downloaded packages, so that `apt-get install postgresql pgbackrest` needs no network
#   postgres   the same with these packages installed, to save time
#   docker     systemd and Docker
#   debian     no host, but the base of container images: the essential packages, and the downloaded ones
provide_images() {
    images=/var/cache/pg_replica/hosts-$distribution-$(declare -f create_images | cksum | cut -d ' ' -f 1)
    [[ ! -d $images ]] || return 0
    need debootstrap
    rm -rf --one-file-system "$images.new"
    mkdir -p "$images.new"
    create_images "$images.new"
    mv "$images.new" "$images"
}

create_images() {
    local unit packages="adduser logrotate postgresql pgbackrest" install="apt-get install --yes --no-install-recommends"
    empty_debian "$1/debian" apt
    echo force-unsafe-io >"$1/debian/etc/dpkg/dpkg.cfg.d/unsafe"
    in_root "$1/debian" "apt-get clean && apt-get update &&
        apt-get install --yes --download-only $packages ca-certificates locales procps '^postgresql-[0-9]+-cron$'"
    printf '%s\n' '#!/bin/sh' '# Debian is out of reach, so only the repositories that a test has added are updated.' \
        '[ "$1" != update ] || set -- "$@" -o Dir::Etc::sourcelist=/dev/null -o APT::Get::List-Cleanup=0' \
        'exec /usr/bin/apt-get "$@"' >"$1/debian/usr/local/bin/apt-get"
    chmod +x "$1/debian/usr/local/bin/apt-get"

    cp -a "$1/debian" "$1/empty"
    in_root "$1/empty" "$install systemd systemd-sysv dbus iproute2 procps curl iputils-arping openssh-server sudo python3 python3-apt"
    # These would change the machine, or need a terminal or the internet.
    for unit in getty.target console-getty.service systemd-{sysctl,binfmt}.service e2scrub_reap.service \
        {fstrim,e2scrub_all,apt-daily,apt-daily-upgrade}.timer; do
        ln -sf /dev/null "$1/empty/etc/systemd/system/$unit"
    done
    : >"$1/empty/etc/machine-id"

    cp -a "$1/empty" "$1/postgres"
    in_root "$1/postgres" "mkdir -p /etc/postgresql-common/createcluster.d &&
        echo create_main_cluster = false >/etc/postgresql-common/createcluster.d/image.conf &&
        apt-get install --yes $packages"
    cp -a "$1/empty" "$1/docker"
    in_root "$1/docker" "$install docker.io containerd runc containernetworking-plugins iptables conntrack openssl postgresql-client"
    rm "$1"/{empty,postgres,docker}/usr/sbin/policy-rc.d
}

in_root() {
    chroot "$1" env -i DEBIAN_FRONTEND=noninteractive PATH=/usr/sbin:/usr/bin:/sbin:/bin sh -c "$2" >"$work/log" 2>&1 ||
        fail "cannot prepare $1: $(tail "$work/log")"
}

# new_host NUMBER IMAGE [DIRECTORY:PLACE…]: boots the host dbNUMBER at 10.0.0.NUMBER, in which each DIRECTORY is at its PLACE.
# A host that had this number is gone then, with its disk.
new_host() {
    [[ -z ${process[10.0.0.$1]:-} ]] || lose_host "$1"
    rm -rf "$work/db$1"
    start_host "$@"
}

# Takes the same arguments as `new_host`, but keeps the disk of a host that has shut down.
start_host() {
    local number=$1 address=10.0.0.$1 directory=$work/db$1 group engine=() place
    mkdir -p "$directory"/{files,temporary,root}
    if [[ $2 == docker ]]; then
        # An overlay cannot be the upper layer of another.
        for place in docker containerd kubelet; do
            mkdir -p "$directory/$place"
            engine+=("$directory/$place:/var/lib/$place")
        done
    fi
    (
        for group in $(test_cgroups); do
            # An engine needs the controllers. If they are in cgroup v2, that is the only hierarchy.
            [[ $2 == docker || $(stat -fc %T "${group%/*}") == cgroup2fs ]] || continue
            join_cgroup "$group" "db$number.$BASHPID"
        done
        exec unshare --net --uts --ipc --mount --cgroup --pid --fork --kill-child \
            bash -euc "$(declare -f boot mount_cgroups); boot \"\$@\"" boot "$directory" "$images/$2" "${@:3}" "${engine[@]}"
    ) >"$directory/console" 2>&1 &
    # Otherwise Bash prints the whole job when the host reboots.
    disown
    wait_for "db$number boots" pgrep -x -P $! systemd
    process[$address]=$(pgrep -x -P $! systemd)
    connect_host "$number" "${process[$address]}"
    wait_for "systemd runs on db$number" ssh "root@$address" 'systemctl is-system-running'
}

lose_host() {
    ip link delete "host$1"
    kill -9 "${process[10.0.0.$1]}"
    wait_for "db$1 is gone" test ! -e "/proc/${process[10.0.0.$1]}"
    unset "process[10.0.0.$1]"
}

# Moves this shell into a new control group below GROUP.
join_cgroup() {
    local directory file
    for directory in "$1" "$1/$2"; do
        mkdir -p "$directory"
        for file in cpuset.cpus cpuset.mems; do
            [[ ! -e $directory/$file || -e $directory/cgroup.controllers ]] || cat "$directory/../$file" >"$directory/$file"
        done
    done
    # A group gets the processors like one process. So a busy machine would starve all hosts.
    [[ ! -e $1/cpu.shares ]] || echo 8192 >"$1/cpu.shares"
    echo "$BASHPID" >"$1/$2/cgroup.procs"
}

# Gives a new host the hierarchies in which it has a control group of its own.
mount_cgroups() {
    local controllers directory
    if [[ $1 != */docker || $(wc -l </proc/self/cgroup) == 1 ]]; then
        mount -t cgroup2 cgroup2 sys/fs/cgroup
        return
    fi
    mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
    while IFS=: read -r _ controllers _; do
        directory=sys/fs/cgroup/${controllers#name=}
        case $controllers in
            "") mkdir "${directory}unified" && mount -t cgroup2 cgroup2 "${directory}unified" ;;
            name=*) mkdir "$directory" && mount -t cgroup -o "none,$controllers" cgroup "$directory" ;;
            *) mkdir "$directory" && mount -t cgroup -o "$controllers" cgroup "$directory" ;;
        esac
    done </proc/self/cgroup
}

# Runs in the namespaces of a new host.
boot() {
    local directory=$1 image=$2 shared setting
    hostname "${directory##*/}"
    mount -t overlay overlay -o "lowerdir=$image,upperdir=$directory/files,workdir=$directory/temporary" "$directory/root"
    cd "$directory/root" || exit
    echo "${directory##*/}" >etc/hostname
    echo "127.0.0.1 localhost ${directory##*/}" >etc/hosts
    : >etc/resolv.conf
    for shared in "${@:3}"; do
        mkdir -p "./${shared#*:}"
        mount --bind "${shared%:*}" "./${shared#*:}"
    done
    # The kernel's settings belong to the machine, except those of the network.
    mount -t proc proc proc
    mount --bind proc/sys proc/sys
    mount --bind proc/sys/net proc/sys/net
    mount -o remount,bind,ro proc/sys
    mount -t sysfs -o ro sysfs sys
    mount_cgroups "$image"
    mount -t tmpfs -o mode=755 tmpfs dev
    cp -a /dev/{null,zero,full,random,urandom,tty} dev
    mkdir -p dev/{pts,shm} .machine
    mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
    ln -s pts/ptmx dev/ptmx
    # The kubelet reads the kernel's log, and insists on these settings. Plain files stand in for them.
    [[ $image != */docker ]] || ln -s null dev/kmsg
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${setting#*=}" >"dev/.${setting##*/}"
        mount --bind "dev/.${setting##*/}" "proc/sys/${setting%=*}"
    done
    cat /proc/sys/kernel/random/uuid >dev/.boot_id
    mount --bind dev/.boot_id proc/sys/kernel/random/boot_id
    pivot_root . .machine
    cd /
    hash -r
    umount --lazy /.machine
    mount --make-rshared /
    exec setpriv --bounding-set -sys_time,-sys_module,-sys_rawio env -i container=other /lib/systemd/systemd
}

# `ssh root@ADDRESS COMMAND` and `scp FILE… root@ADDRESS:PATH`, as the documents use them.
ssh() {
    local address=${1#root@}
    shift
    nsenter --target "${process[$address]}" --all env -i --chdir=/root HOME=/root LANG=C.UTF-8 \
        PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin bash -c "$*"
}

# This is the real client, connected to the host's SFTP server, because `cp` treats the modes of directories differently.
scp() {
    local destination=${*: -1} address
    address=${destination%%:*}
    printf '%s\n' '#!/bin/sh' \
        "exec nsenter --target ${process[${address#root@}]} --all /usr/lib/openssh/sftp-server -d /root" >"$work/sftp"
    chmod +x "$work/sftp"
    command scp -q -s -S "$work/sftp" "$@"
}

# The end of the logs of every host. A script with other logs defines its own.
explain_failure() {
    for address in "${!process[@]}"; do
        ssh "root@$address" 'journalctl -n 30 -u "pg*"; tail -n 20 /var/lib/pg_replica/home/postgres.log' || true
    done
}

# repack PACKAGE TARGET COMMAND…: builds a Debian package again, after the command has run in its files.
repack() {
    rm -rf "$work/package"
    dpkg-deb --raw-extract "$1" "$work/package"
    env --chdir "$work/package" "${@:3}"
    dpkg-deb -Znone --root-owner-group --build "$work/package" "$2" >/dev/null
}

# next_version PACKAGE TARGET
next_version() { repack "$1" "$2" sed -i 's/^Version: .*/Version: 99/' DEBIAN/control; }

# Lets `docker` on this machine use the engine of the host NUMBER. Docker Hub is out of reach, so the base of the image
# is a Debian from debootstrap, as the official one is.
use_docker() {
    mkdir -p "$work/bin"
    ln -sf "$images/docker/usr/bin/docker" "$work/bin"
    ln -sfn "/proc/${process[10.0.0.$1]}/root/run" "$work/engine"
    export PATH=$work/bin:$PATH DOCKER_HOST=unix://$work/engine/docker.sock
    wait_for "Docker runs" docker info
    tar --create --directory "$images/debian" . |
        docker import --change 'ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin' - debian:bookworm-slim >/dev/null
}

# Starts an image registry with $tools/crane. It has no TLS, so a Docker host needs $work/docker as its /etc/docker.
start_registry() {
    ("$tools/crane" registry serve --address $registry &>"$work/registry.log" &)
    mkdir "$work/docker"
    echo "{\"insecure-registries\": [\"$registry\"]}" >"$work/docker/daemon.json"
}

# Builds the artifacts with the engine of the host NUMBER. Further arguments are a command that changes the image's base.
build_with_docker() {
    use_docker "$1"
    "${@:2}"
    # deploy/build chooses the base by this machine's distribution.
    docker tag debian:bookworm-slim "debian:$distribution-slim"
    docker tag debian:bookworm-slim "ubuntu:$distribution"
    deploy/build >"$work/log" 2>&1 || fail "cannot build the image: $(tail -n 20 "$work/log")"
}

# Downloads with this function and with the machine's network, and then runs the script again without that network.
# download_and_isolate FUNCTION ARGUMENT-OF-THE-SCRIPT…
download_and_isolate() {
    enter_namespaces "" "${@:2}"
    provide_images
    "$1"
    if [[ ! -e $work/downloaded ]]; then
        deploy/manual/build
        touch "$work/downloaded"
        exec unshare --net "$script" "${@:2}"
    fi
    create_network
}
