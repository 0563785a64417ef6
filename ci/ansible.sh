# shellcheck shell=bash
# Prepares a script that runs the Ansible role on empty hosts of ci/hosts.sh, with ssh and sudo. The script defines `downloads`.
#
# `ssh` is a function here; Ansible uses the real one.
# shellcheck disable=SC2029,SC2034,SC2154

use_program --release
if outside; then
    need ansible-playbook ansible-core
    need ssh-keygen openssh-client
    deploy/build deb tarball >/dev/null
fi
download_and_isolate downloads "$@"
ssh-keygen -q -t ed25519 -N '' -f "$work/key"
export ANSIBLE_REMOTE_USER=admin ANSIBLE_PRIVATE_KEY_FILE=$work/key ANSIBLE_PIPELINING=true ANSIBLE_HOST_KEY_CHECKING=false \
    ANSIBLE_SSH_ARGS='-o ControlMaster=auto -o ControlPersist=10s -o UserKnownHostsFile=/dev/null' LC_ALL=C.UTF-8

# empty_host NUMBER [DIRECTORY:PLACE…]
empty_host() {
    new_host "$1" "${base:-empty}" "${@:2}"
    ssh "root@10.0.0.$1" 'useradd --create-home admin && echo "admin ALL=(ALL) NOPASSWD: ALL" >/etc/sudoers.d/admin &&
        install -D /dev/stdin /home/admin/.ssh/authorized_keys' <"$work/key.pub"
}
ask() { ssh root@10.0.0.1 pg_replica "$@"; }
on_primary() { ssh "root@10.0.0.$(primary | cut -c 3-)" "$@"; }
changes() { tail -n 8 "$work/output" | grep -o 'changed=[0-9]*' | sort -u | paste -sd ' '; }
playbook='ansible-playbook --inventory inventory.yml ansible/cluster.yml'
# fails_with PATTERN OPTION…: prints "yes" if the playbook fails with this text. Its output is in $work/log.
# shellcheck disable=SC2086  # the command has several words
fails_with() { ! timeout 300 $playbook "${@:2}" </dev/null >"$work/log" 2>&1 && grep -q "$1" "$work/log" && echo yes; }
