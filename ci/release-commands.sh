# shellcheck shell=bash
# The commands that the steps of ci/release-check run. A change to this file makes all recorded results stale.
# shellcheck disable=SC2154

# matching REGEX OPTION…: runs the tests on real servers whose names match, including the ignored ones.
matching() { in_memory server_tests --run-ignored all -E "test(/$1/)" "${@:2}"; }

# One version of PostgreSQL: all tests that depend on it, and the scenarios that exercise the commit fence.
version() {
    FREEZES=300 in_memory server_tests --run-ignored all -E 'not test(/^(clients|foreign|load|measure|sweep|update|upgrade|backup::(s3|random))::/)' &&
        run_scenarios scenarios/{requests/switchover,quorum/quorum-host-crash,rejoin/former-primary-rejoins-by-rewind}.toml \
            scenarios/async/async-{host-crash,guard-and-node-killed,guard-and-node-frozen,host-frozen}.toml
}

# An upgrade keeps a core busy, and gives up if its pause gets too long.
upgrade_from() { UPGRADE_FROM=$1 matching "$2" --test-threads 2; }
differential() { SESSIONS=$first_seed..$((first_seed + 300)) CHANGE_EVERY=25 matching '^router::differential::'; }
slow_simulator_tests() { when_idle "$(test_binary all)" --ignored; }
larger_model() { when_idle "$(test_binary pg_replica_protocol)" --ignored --nocapture model::; }
newest() { with_postgres 18 "$@"; }
random_backups() { BACKUP_SEEDS=$first_seed..$((first_seed + 10)) matching '^backup::random::'; }

# random_runs COUNT OPTION…
random_runs() { chaos explore --known-issues chaos/known-issues --seeds "$(seeds "$1")" "${@:2}"; }

# The advisory database is on GitHub. Without it, the step is reported as impossible instead of as a finding.
advisories() {
    use_tool cargo-deny && cargo-deny fetch db || return 3
    deny advisories
}

# still_fails FILE COMMAND…: whether the scenario fails as its comment says. Timing varies on real servers, so it gets
# three attempts.
still_fails() {
    local file=$1 expected printed violations
    expected=$(grep -oP '^# Expected failure: \K.+' "$file") || { echo "$file has no line \`# Expected failure: TEXT\`" && return 1; }
    for _ in 1 2 3; do
        printed=$("${@:2}" "$file") || true
        echo "$printed"
        violations=$(grep -E '^( +R[0-9]+:|VIOLATION) ' <<<"$printed") || continue
        grep -vF "$expected" <<<"$violations" || return 0
        echo "$file failed in an unexpected way"
        return 1
    done
    echo "$file did not fail as expected; if the issue is fixed, make it a regression test and update CHANGELOG.md"
    return 1
}

# Both directories may be missing, because Git does not keep an empty one.
known_issues() {
    local file
    for file in chaos/known-issues/*.toml; do [[ ! -e $file ]] || still_fails "$file" chaos explore || return; done
    for file in chaos/known-issues/simulated/*.toml; do [[ ! -e $file ]] || still_fails "$file" sim run || return; done
}
