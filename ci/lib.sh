# shellcheck shell=bash
# What the scripts of ci/ share. They source it in the top directory of the checkout.
#
#   CI_PROGRAM=target/debug/pg_replica   every script uses this binary instead of building one
#   DISTRIBUTION=noble                   the test hosts run this release of Debian or Ubuntu instead of this machine's

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
# Downloads and compiled crates that all clones share. The directory can be deleted whenever no check is running.
if ((EUID == 0)); then cache=/var/cache/pg_replica-ci; else cache=${XDG_CACHE_HOME:-$HOME/.cache}/pg_replica-ci; fi
# shellcheck source=/dev/null
distribution=${DISTRIBUTION:-$(. /etc/os-release && echo "${VERSION_CODENAME:-}")}
# Every script builds the tests with these options, so that no crate is compiled twice.
workspace=(--locked --workspace --features "sim,slow-tests")

# Sets $node to the binary. The argument is --release, or nothing for a debug build.
# shellcheck disable=SC2120
use_program() {
    local directory=$target/debug
    [[ ${1:-} != --release ]] || directory=$target/release
    [[ -n ${CI_PROGRAM:-} ]] || with_cached_crates "$directory" cargo build --quiet --locked --bin pg_replica "$@"
    node=$(realpath -e "${CI_PROGRAM:-$directory/pg_replica}")
    export CI_PROGRAM=$node
}

# with_cached_crates DIRECTORY COMMAND…: runs a command that compiles into a directory such as target/debug. If the
# directory is new, it first gets the third-party crates that another clone has compiled.
#
# Our own crates are never cached. Cargo judges them by modification times, which say nothing across clones.
with_cached_crates() {
    local directory=$1 saved own
    saved=$cache/crates-$({ echo "${1#"$target"}" && rustc -V && cat .cargo/config.toml; } | cksum | cut -d ' ' -f 1)
    if [[ ! -e $directory && -e $saved.tar ]]; then
        mkdir -p "$directory" && tar --extract --file "$saved.tar" --directory "$directory" || return
    fi
    "${@:2}" || return
    own=$(cargo tree --locked --workspace --depth 0 --edges normal | awk 'NF { print $1 }' | paste -sd '|') || return
    # A unit's files have the same hash as its entry in .fingerprint.
    find "$directory/.fingerprint" -mindepth 1 -maxdepth 1 -printf '%f\n' | grep -vE "^($own)-[0-9a-f]+$" | sed 's/.*-/-/' | sort >"$directory/crates"
    if [[ ! -e $saved.tar ]] || grep -qvxFf "$saved.list" "$directory/crates"; then
        mkdir -p "$cache" && (cd "$directory" && find .fingerprint build deps -maxdepth 1 | grep -Ff crates |
            tar --create --format posix --files-from - --file "$saved.$$") && mv "$saved.$$" "$saved.tar" && cp "$directory/crates" "$saved.list"
    fi
}

# Runs the tests on real servers. The arguments are options of cargo-nextest.
server_tests() { cargo nextest run "${workspace[@]}" --tests --profile servers "$@"; }

# Prints the path of the binary with these tests, for a script that runs it where cargo is not available.
# It selects all tests, as the other scripts do, because `--test NAME` makes cargo compile our crates a second time.
test_binary() {
    local printed
    printed=$(cargo test "${workspace[@]}" --no-run --tests 2>&1) || { echo "$printed" >&2 && return 1; }
    grep -o "[^(]*/deps/$1-[^)]*" <<<"$printed"
}

# Runs a command with its temporary files in memory if there is room. The tests' time limits allow for waiting for a
# core, but not for a disk that other clusters keep busy.
in_memory() {
    if (($(df --output=avail --block-size=G /dev/shm | tr -dc 0-9) + 0 < 4)); then "$@"; else TMPDIR=/dev/shm "$@"; fi
}

# Sets $tools to a directory with these programs from conda-forge. It needs this machine's network, once.
provide_tools() {
    local conda prefix
    prefix=$cache/tools-$(cksum <<<"$*" | cut -d ' ' -f 1)
    tools=$prefix/bin
    [[ ! -e $prefix/complete ]] || return 0
    conda=$(command -v micromamba || command -v mamba || command -v conda) ||
        { echo "installing $* needs micromamba, mamba or conda" >&2 && return 3; }
    rm -rf "$prefix"
    "$conda" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$@" >/dev/null &&
        touch "$prefix/complete"
}

# Adds a program to the PATH from conda-forge, unless it is installed.
use_tool() { command -v "$1" >/dev/null || { provide_tools "$1" && PATH=$PATH:$tools; }; }

# Installs packages of Debian or Ubuntu.
packages() {
    local install=(env DEBIAN_FRONTEND=noninteractive apt-get install --quiet --yes --no-install-recommends -o DPkg::Lock::Timeout=600)
    (($# == 0)) || "${install[@]}" "$@" || { apt-get update --quiet && "${install[@]}" "$@"; }
}

# Installs a program if it is missing. The second argument is its package, if that has another name.
need() {
    type -P "$1" >/dev/null || packages "${2:-$1}"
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

# ---- Questions to a cluster. The script defines `ask`, which runs a command of pg_replica against it.

primary() { ask status --json | jq --raw-output '.members[] | select(.is_primary) | .member'; }
epoch() { ask status --json | jq .epoch; }
has_standbys() { [[ $(ask status --json | jq '[.members[] | select((.role | test("standby")) and .state == "streaming")] | length') == 2 ]]; }
await_standbys() { wait_for "two standbys stream" has_standbys; }

# One line for each member, with its name and its number: db1=1.
members() { ask members list | awk 'NR > 1 { print $1 "=" $2 }'; }

# shellcheck disable=SC2154 # The script sets $url.
sql() { psql "$url" -XAtq -v ON_ERROR_STOP=1 -c "$1"; }

# ---- Hosts in namespaces. These need root.

# Whether `enter_namespaces` is still to come. What needs this host's network has to be done until then.
outside() {
    [[ -z ${CI_WORK:-} ]]
}

# Runs the script again, with its own mounts and processes, and a temporary directory $work. Whatever it starts or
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

# Sets $keyring to a file with the keys of Ubuntu's archive. Debian 12 does not package them, but Debian 13 does.
provide_ubuntu_keyring() {
    keyring=/usr/share/keyrings/ubuntu-archive-keyring.gpg
    [[ ! -e $keyring ]] || return 0
    need mmdebstrap
    mmdebstrap --quiet --variant=extract --include=ubuntu-keyring trixie "$work/keyring"
    keyring=$work/keyring$keyring
}

# Creates the root directory of a new $distribution, with these packages (a,b,c) beside the essential ones and apt.
# Installing a package there starts no service.
empty_debian() {
    local root=$1 keyring arguments=("$distribution" "$1")
    if [[ $(realpath "/usr/share/debootstrap/scripts/$distribution") != */sid ]]; then
        need zstd
        provide_ubuntu_keyring
        # All releases of Ubuntu use the script of gutsy, including those that are newer than debootstrap.
        arguments=('--components=main,universe' "--keyring=$keyring" "${arguments[@]}" '' gutsy)
    fi
    debootstrap --variant=minbase "--include=$2" "${arguments[@]}" >"$work/log" 2>&1 ||
        { tail "$work/log" >&2 && fail "debootstrap cannot create $root"; }
    printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
    chmod +x "$root/usr/sbin/policy-rc.d"
}

# Mounts a host's root directory at DIRECTORY/root. It begins as a copy of LOWER, which never changes.
mount_host() {
    local directory=$1 lower=$2 own
    rm -rf "$directory"/{files,temporary}
    mkdir -p "$directory"/{files,temporary,root}
    mount -t overlay overlay -o "lowerdir=$lower,upperdir=$directory/files,workdir=$directory/temporary" "$directory/root"
    mount --rbind /dev "$directory/root/dev"
    for own in dev/shm run tmp; do mount -t tmpfs tmpfs "$directory/root/$own"; done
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
