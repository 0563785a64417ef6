# shellcheck shell=bash
# Test hosts: Debian with systemd as its first process, each with its own files, processes and network address. They
# need root, and `enter_namespaces` of ci/lib.sh. A host reaches only the other hosts and the script.
# shellcheck disable=SC2154

# The root directories from which hosts begin. They can be deleted whenever no test runs.
#   empty      systemd, and downloaded packages, so that `apt-get install postgresql pgbackrest` needs no network
#   postgres   the same with these packages installed, to save time
# shellcheck source=/dev/null
images=/var/cache/pg_replica/hosts-$(. /etc/os-release && echo "$VERSION_CODENAME")-$(cksum <ci/hosts.sh | cut -d ' ' -f 1)

# The first process of each host, by its address.
declare -A process

# Creates the images unless they exist. It needs this host's network.
provide_images() {
    local root=$images.new/empty unit packages="adduser logrotate postgresql pgbackrest"
    [[ ! -d $images ]] || return 0
    need debootstrap
    rm -rf --one-file-system "$images.new"
    mkdir -p "$root"
    empty_debian "$root" systemd,systemd-sysv,dbus,iproute2,procps,curl,iputils-arping
    echo force-unsafe-io >"$root/etc/dpkg/dpkg.cfg.d/unsafe"
    in_root "$root" "apt-get update && apt-get install --yes --download-only $packages"
    printf '#!/bin/sh\n# There is no network.\n[ "$1" = update ] || exec /usr/bin/apt-get "$@"\n' >"$root/usr/local/bin/apt-get"
    chmod +x "$root/usr/local/bin/apt-get"
    # These would change the machine, or need a terminal or the internet.
    for unit in getty.target console-getty.service systemd-{sysctl,binfmt}.service e2scrub_reap.service \
        {fstrim,e2scrub_all,apt-daily,apt-daily-upgrade}.timer; do
        ln -sf /dev/null "$root/etc/systemd/system/$unit"
    done
    : >"$root/etc/machine-id"
    cp -a "$root" "$images.new/postgres"
    in_root "$images.new/postgres" "mkdir -p /etc/postgresql-common/createcluster.d &&
        echo create_main_cluster = false >/etc/postgresql-common/createcluster.d/image.conf &&
        apt-get install --yes $packages"
    rm "$images".new/*/usr/sbin/policy-rc.d
    mv "$images.new" "$images"
}

in_root() {
    chroot "$1" env -i DEBIAN_FRONTEND=noninteractive PATH=/usr/sbin:/usr/bin:/sbin:/bin sh -c "$2" >"$work/log" 2>&1 ||
        fail "cannot prepare $1: $(tail "$work/log")"
}

# new_host NUMBER IMAGE [FOLDER:PLACE…]: boots the host nNUMBER at 10.0.0.NUMBER, in which each FOLDER is at its PLACE.
new_host() {
    local number=$1 address=10.0.0.$1 folder=$work/n$1
    mkdir -p "$CI_CGROUP/n$number" "$folder"/{files,temporary,root} || fail "hosts with systemd need cgroup v2"
    (
        echo "$BASHPID" >"$CI_CGROUP/n$number/cgroup.procs"
        exec unshare --net --uts --ipc --mount --cgroup --pid --fork --kill-child \
            bash -euc "$(declare -f boot); boot \"\$@\"" boot "$folder" "$images/$2" "${@:3}"
    ) >"$folder/console" 2>&1 &
    wait_for "n$number boots" pgrep -x -P $! systemd
    process[$address]=$(pgrep -x -P $! systemd)
    connect_host "$number" "${process[$address]}"
    wait_for "systemd runs on n$number" ssh "root@$address" 'systemctl is-system-running'
}

# Runs in the namespaces of a new host.
boot() {
    local folder=$1 image=$2 shared
    hostname "${folder##*/}"
    mount -t overlay overlay -o "lowerdir=$image,upperdir=$folder/files,workdir=$folder/temporary" "$folder/root"
    cd "$folder/root" || exit
    echo "${folder##*/}" >etc/hostname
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
    mount -t cgroup2 cgroup2 sys/fs/cgroup
    mount -t tmpfs -o mode=755 tmpfs dev
    cp -a /dev/{null,zero,full,random,urandom,tty} dev
    mkdir dev/{pts,shm} .machine
    mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
    ln -s pts/ptmx dev/ptmx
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

scp() {
    local sources=() word last=${*: -1}
    for word in "${@:1:$#-1}"; do
        [[ $word == -* ]] || sources+=("$word")
    done
    local to=${last#*:} address=${last%%:*}
    [[ $to == /* ]] || to=/root/$to
    cp -a --no-preserve=ownership "${sources[@]}" "/proc/${process[${address#root@}]}/root$to"
}
