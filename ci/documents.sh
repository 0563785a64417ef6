# shellcheck shell=bash
# Runs the commands of docs/ as they are written. It needs $work.
# shellcheck disable=SC2154

documents=$PWD/docs

# commands DOCUMENT HEADING: prints the commands up to this heading.
commands() {
    awk -v end="$2" '$0 == end { exit } /^```/ { inside = !inside; if (!inside) print ""; next } inside' "$documents/$1"
}

# commands_below DOCUMENT HEADING: prints the commands from this heading to the next one.
commands_below() {
    awk -v begin="$2" '/^ *```/ { inside = !inside; indent = index($0, "`"); is_text = /```text/; next }
        !inside && /^##+ / { below = $0 == begin }
        below && inside && !is_text { print substr($0, indent) }' "$documents/$1" | grep '' ||
        echo "fail '$1 has no commands below $2'"
}

# inline_command DOCUMENT PREFIX: prints the first command in the running text that starts with this prefix.
inline_command() {
    awk -F '`' -v prefix="$2" '{ for (i = 2; i < NF; i += 2) if (index($i, prefix) == 1) { print $i; exit } }' "$documents/$1" |
        grep '' || echo "fail '$1 has no command that starts with $2'"
}

# Switches to the user's own computer, with a new home, and goes to the directory with the unpacked packages, which is
# $downloads. The arguments are a command that prints another way to get them than from target/artifacts.
# shellcheck disable=SC2120
become_user() {
    (($#)) || set -- commands_below install/packages.md '## Unpack'
    export HOME=$work/home
    mkdir -p "$HOME"
    # If a command of `run` fails, the trap runs while the standard error is still redirected. The command's own exit
    # code must not get through, because 3 means that a step cannot run on this machine.
    exec {errors}>&2
    trap '(($? == 0)) || { tail -n 30 "$work/output" >&$errors; exit 1; }' EXIT
    run "unpack" < <("$@")
    # shellcheck disable=SC2034
    downloads=$PWD
}

# run TITLE: runs the commands that it reads. What they print is shown only if something fails.
run() {
    echo "== $1"
    cat >"$work/commands"
    # shellcheck source=/dev/null
    . "$work/commands" >>"$work/output" 2>&1 </dev/null
}

# Prints the names of the functions task_NAME in the order of this seed, each after its $prerequisite. Unlike $RANDOM, a
# hash gives the same order in every version of Bash.
shuffled_tasks() {
    local task order=()
    while true; do
        task=$(for task in $(compgen -A function task_ | cut -d _ -f 2-); do
            [[ " ${order[*]} " != *" $task "* ]] || continue
            [[ ! -v prerequisite[$task] || " ${order[*]} " == *" ${prerequisite[$task]} "* ]] || continue
            echo "$(md5sum <<<"$1 ${#order[@]} $task") $task"
        done | LC_ALL=C sort | awk 'NR == 1 { print $NF }')
        [[ -n $task ]] || break
        order+=("$task")
    done
    echo "${order[*]}"
}

# Fails if more than 2 minutes have passed since $begun.
expect_quick_start() {
    echo "   $((SECONDS - begun)) s from the artifacts to a cluster that has survived kill -9"
    ((SECONDS - begun < 120)) || fail "more than 2 minutes"
}
