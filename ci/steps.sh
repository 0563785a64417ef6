# shellcheck shell=bash
# Runs the steps of ci/check and ci/nightly. Each of them has a function `steps`, with one line for each step:
#
#   step GROUP NAME COMMAND…
#
# A command that exits with 3 cannot run on this host. The caller sets these variables, and calls `run_steps`:
#
#   only, skip   groups or names of steps, separated by spaces; an empty `only` means all steps
#   logs         a folder for the output of each step; empty: print the output
#   fail_fast    not empty: run no further step after a failure
#
# Afterwards, `results` has "name|verdict|seconds" for each step, and `passed`, `failed` and `not_here` count them.

# RUSTFLAGS would replace the flags in .cargo/config.toml. The CARGO_BUILD_TARGET variables would move the
# programs to another folder.
unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS CARGO_BUILD_RUSTFLAGS CARGO_BUILD_TARGET CARGO_BUILD_TARGET_DIR

only='' skip='' logs='' fail_fast='' results=() passed=0 failed=0 not_here=0

# Exits unless each NAME=VALUE has a number above zero.
expect_numbers() {
    local setting
    for setting; do
        [[ $setting =~ =[1-9][0-9]{0,17}$ ]] || {
            echo "expected a number above zero: $setting" >&2
            exit 2
        }
    done
}

# Prints "GROUP NAME" for each step.
list_steps() (
    step() { echo "$1 $2"; }
    steps
)

# Whether the list of words $1 has one of the other arguments.
has_word() {
    local list=" ${1//[[:space:]]/ } " word
    for word in "${@:2}"; do
        [[ $list != *" $word "* ]] || return 0
    done
    return 1
}

step() {
    local group=$1 name=$2 began=$SECONDS code=0 verdict
    shift 2
    [[ -z ${only//[[:space:]]/} ]] || has_word "$only" "$group" "$name" || return 0
    if has_word "$skip" "$group" "$name" || [[ -n $fail_fast && $failed != 0 ]]; then return 0; fi
    echo "== $name: $*"
    if [[ -z $logs ]]; then "$@" || code=$?; else "$@" >"$logs/$name.log" 2>&1 || code=$?; fi
    case $code in
        0) verdict=passed passed=$((passed + 1)) ;;
        3) verdict="skipped: this host cannot run it" not_here=$((not_here + 1)) ;;
        *)
            verdict=FAILED failed=$((failed + 1))
            [[ -z $logs ]] || tail -n 20 "$logs/$name.log"
            ;;
    esac
    echo "== $name: $verdict, $((SECONDS - began)) s"
    results+=("$name|$verdict|$((SECONDS - began))")
}

run_steps() {
    local known word
    known=$(list_steps | tr ' ' '\n' | awk '!seen[$0]++' | paste -sd ' ')
    for word in $only $skip; do
        has_word "$known" "$word" || {
            echo "unknown step $word; expected one of: $known" >&2
            exit 2
        }
    done
    steps
    ((${#results[@]} > 0)) || {
        echo "every step was skipped: nothing was checked" >&2
        exit 2
    }
}
