# shellcheck shell=bash
# Runs the steps of ci/check, ci/release-check, ci/nightly and ci/soak, and has the commands that they share. A script
# sets $logs to a directory, and defines a function `steps` with one line for each step:
#
#   step PART NAME COMMAND…
#
# A command that exits with 3 cannot run on this machine. Each step appends "PART NAME VERDICT SECONDS" to
# $logs/results, and writes its output to $logs/NAME.log.
# shellcheck disable=SC2154
. ci/lib.sh

# RUSTFLAGS would replace the flags in .cargo/config.toml, and the other variables would move the binaries.
unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS CARGO_BUILD_RUSTFLAGS CARGO_BUILD_TARGET CARGO_BUILD_TARGET_DIR
# Everything is built once, so incremental builds would only cost time and disk space.
export CARGO_INCREMENTAL=0
# Root can install whatever a test needs, so no test has a reason to skip itself.
((EUID != 0)) || export TESTS_MUST_RUN=1

jobs=$(nproc)
chosen=()
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT

# Prints "PART NAME" for each step.
list_steps() (
    step() { echo "$1 $2"; }
    in_background() { "$@"; }
    steps
)

# Limits the run to the parts and steps with these names.
choose() {
    chosen=("$@")
    for name; do
        list_steps | tr ' ' '\n' | grep -xF -- "$name" >/dev/null ||
            { echo "unknown step or part $name; expected one of: $(list_steps | tr ' ' '\n' | sort -u | xargs)" >&2 && exit 2; }
    done
}

# should_run PART NAME. A script may redefine this.
should_run() { ((${#chosen[@]} == 0)) || [[ " ${chosen[*]} " == *" $1 "* || " ${chosen[*]} " == *" $2 "* ]]; }

step() {
    local part=$1 name=$2 began=$SECONDS code=0 verdict
    should_run "$part" "$name" || return 0
    echo "== $name"
    "${@:3}" >"$logs/$name.log" 2>&1 || code=$?
    case $code in
        0) verdict=passed && grep -E '^(test result|[0-9]+ (seeds|runs|scenarios|mutants)| +Summary)' "$logs/$name.log" || true ;;
        3) verdict=impossible && tail -n 3 "$logs/$name.log" ;;
        *) verdict=FAILED && tail -n 400 "$logs/$name.log" ;;
    esac
    echo "== $name: $verdict, $((SECONDS - began)) s"
    echo "$part $name $verdict $((SECONDS - began))" >>"$logs/results"
}

# summarize TITLE: prints the results. Returns 1 if a step failed or never ended, and 3 if one could not run.
summarize() {
    local part name
    list_steps | while read -r part name; do
        ! should_run "$part" "$name" || grep -q "^$part $name " "$logs/results" || echo "$part $name FAILED 0" >>"$logs/results"
    done
    echo "== $SECONDS s in total"
    awk -v title="$1" '{ printf "   %-26s %5d s  %s\n", $2, $4, $3; count[$3]++ } END {
        printf "steps of %s: %d passed, %d failed, %d not possible here\n", title, count["passed"], count["FAILED"], count["impossible"]
        exit count["FAILED"] ? 1 : count["impossible"] ? 3 : 0 }' "$logs/results"
}

# Runs a function with steps that only compute, while the caller continues with steps that mostly wait.
in_background() { "$@" & }

# Runs a command with the CPU time that nothing else wants, so that it cannot make a test on real servers late. Many
# kernels share the CPU among sessions first (autogroup), so the command gets a session with a low priority as well.
when_idle() {
    setpriv --pdeathsig TERM setsid --wait sh -c '{ echo 19 >/proc/self/autogroup; } 2>/dev/null; exec nice -n 19 "$@"' idle "$@"
}

# ---- Commands

# seeds COUNT: a range that begins at $first_seed.
seeds() { echo "$first_seed..$((first_seed + $1 - 1))"; }

sim() { when_idle "$target/debug/sim" "$@"; }

# sweep PROFILE COUNT OPTION…
sweep() {
    local world=()
    [[ $1 != turmoil ]] || world=(--world turmoil)
    sim sweep "chaos/profiles/$1.toml" --seeds "$(seeds "$2")" --jobs "$jobs" "${world[@]}" "${@:3}"
}

chaos() { "$target/debug/chaos" --node "$CI_PROGRAM" "$@"; }

# Runs scenarios on real servers. With more than one cluster per core, a slow machine misses their time limits.
run_scenarios() { in_memory chaos run --jobs "$jobs" "$@"; }

# with_postgres VERSION COMMAND…
with_postgres() {
    local programs
    programs=$(.cargo/provide-postgres "$1") || return 3
    PG_REPLICA_POSTGRES_BIN_DIR=$programs "${@:2}"
}

newest() { with_postgres 18 "$@"; }

# matching REGEX OPTION…: runs the tests on real servers whose names match, including the ignored ones.
matching() { in_memory server_tests --run-ignored all -E "test(/$1/)" "${@:2}"; }

# The scenarios that exercise the commit fence, which depends on the version of PostgreSQL.
fence_scenarios() {
    run_scenarios scenarios/{requests/switchover,quorum/quorum-host-crash,rejoin/former-primary-rejoins-by-rewind}.toml \
        scenarios/async/async-{host-crash,guard-and-node-killed,guard-and-node-frozen,host-frozen}.toml
}

deny() { use_tool cargo-deny && cargo-deny --locked check "$@"; }

# The advisory database is on GitHub. Without it, the step is reported as impossible instead of as a finding.
advisories() {
    use_tool cargo-deny && cargo-deny fetch db || return 3
    deny advisories
}

# Builds all tests, and the debug binaries of `pg_replica`, `sim` and `chaos`.
build() { use_tool cargo-nextest && with_cached_crates "$target/debug" cargo test "${workspace[@]}" --no-run --tests; }

# Prepares the runs that test the optimized binary.
prepare_release_build() {
    ci/install --all-versions
    build
    use_program --release
}
