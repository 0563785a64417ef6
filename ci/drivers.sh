# shellcheck shell=bash
# Four applications that write while the primary changes, and the comparison of what they were told with the
# database. They use psycopg, asyncpg, node-postgres and JDBC with HikariCP, all with their default settings.
# `use_frameworks` replaces them by four others.
#
# A script sets $work, and $url, which has the form postgresql://user:password@host:port/database.
# shellcheck disable=SC2154

apps=(psycopg asyncpg node-postgres jdbc)

install_drivers() {
    local drivers=(python3-psycopg python3-asyncpg default-jdk-headless libpostgresql-jdbc-java libhikaricp-java)
    dpkg --status "${drivers[@]}" >/dev/null 2>&1 || packages "${drivers[@]}"
}

# The code below a heading of docs/applications/frameworks.md.
retry_loop() {
    awk -v heading="## $1" '/^## / { here = $0 == heading } /^```/ { code = !code; next } here && code' docs/applications/frameworks.md
}

use_frameworks() {
    local frameworks=(python3-{django,sqlalchemy,psycopg2} ruby-{activerecord,pg})
    dpkg --status "${frameworks[@]}" >/dev/null 2>&1 || packages "${frameworks[@]}"
    apps=(django sqlalchemy rails pg-boss)
    retry_loop Django >"$work/retry_django.py"
    retry_loop SQLAlchemy >"$work/retry_sqlalchemy.py"
    retry_loop Rails >"$work/retry_rails.rb"
    retry_loop 'Job queues' | cat - tests/drivers/queue.js >"$work/queue.js"
}

check_faults() {
    local fault
    for fault; do
        [[ $fault =~ ^(switchover|crash|silence)$ ]] || fail "unknown fault $fault; expected switchover, crash or silence"
    done
}

# Whether every application has committed after this time, in milliseconds.
write_since() {
    local app
    for app in "${apps[@]}"; do
        tail -n 1 "$work/$app" | awk -v time="$1" '$1 > time && $3 == "ok" { ok = 1 } END { exit !ok }' || return
    done
}

become_app() {
    local jars=/usr/share/java
    [[ $url =~ ://(.*):(.*)@(.*) ]]
    case $1 in
        node-postgres) NODE_PATH=$work/node_modules exec node tests/drivers/app.js "$url" ;;
        pg-boss) exec node "$work/queue.js" "$url" ;;
        rails) exec /usr/bin/ruby -I "$work" tests/drivers/app.rb "$url" ;;
        jdbc)
            exec java -cp "$jars/postgresql.jar:$jars/HikariCP.jar:$jars/slf4j-api.jar" tests/drivers/App.java \
                "jdbc:postgresql://${BASH_REMATCH[3]}?user=${BASH_REMATCH[1]}&password=${BASH_REMATCH[2]}"
            ;;
        *) PYTHONPATH=$work exec /usr/bin/python3 tests/drivers/app.py "$1" "$url" ;;
    esac
}

# Sets $running to their process IDs.
start_apps() {
    local app
    need npm
    [[ -d $work/node_modules ]] || npm install --silent --prefix "$work" pg pg-boss@10
    sql 'set client_min_messages = warning; drop table if exists told; create table told (app text, number bigint)'
    running=()
    for app in "${apps[@]}"; do
        become_app "$app" >"$work/$app" 2>"$work/$app.errors" &
        running+=($!)
    done
    wait_for "every application writes" write_since 0
}

# repeat_fault FAULT COUNT. The script defines `is_ready`, `switch_over`, and `processes_of_primary`.
repeat_fault() {
    local count processes
    : >"$work/times"
    for ((count = 0; count < $2; count++)); do
        [[ -z ${ROUTER_RESTS:-} ]] || kill -STOP "${running[@]}"
        wait_for "the cluster can fail over" is_ready
        [[ -z ${ROUTER_RESTS:-} ]] || { kill -CONT "${running[@]}" && sleep "0.$((3 + RANDOM % 5))"; }
        mapfile -t processes < <(processes_of_primary)
        date +%s%3N >>"$work/times"
        case $1 in
            switchover) switch_over ;;
            crash) kill -KILL "${processes[@]}" 2>/dev/null || true ;;
            silence) kill -STOP "${processes[@]}" 2>/dev/null || true ;;
        esac
        wait_for "every application writes again" write_since $(($(date +%s%3N) + 200))
        [[ $1 != silence ]] || kill -CONT "${processes[@]}" 2>/dev/null || true
    done
    kill "${running[@]}" || fail "$1: an application has ended"
    wait "${running[@]}" || true
}

print_heading() {
    echo "| fault | driver | commits | 40001 | other errors | of these, committed | wrong answers | mean pause | longest pause |"
    echo "|---|---|---|---|---|---|---|---|---|"
}

# judge APP FAULT: prints a row of the table, and fails if the application has seen more than the router promises.
judge() {
    sql "select number from told where app = '$1'" >"$work/stored"
    awk -v app="$1" -v fault="$2" -v work="$work" '
        FILENAME == work "/stored" { wrong += stored[$1]++ > 0; next }
        FILENAME == work "/times" { at[++faults] = $1; next }
        $3 == "ok" {
            commits++; wrong += !($2 in stored)
            while (passed < faults && at[passed + 1] < $1) passed++
            if (last && $1 - last > pause[passed]) pause[passed] = $1 - last
            last = $1; next
        }
        $3 == "40001" { repeat++; wrong += $2 in stored; next }
        NF == 3 { other++; codes[$3]; unknown += $2 in stored }
        END {
            for (i = 1; i <= faults; i++) { sum += pause[i]; if (pause[i] > longest) longest = pause[i] }
            for (code in codes) list = list " " code
            printf "| %s | %s | %d | %d | %d%s | %d | %d | %.2f s | %.2f s |\n", fault, app, commits, repeat, other,
                list, unknown, wrong, sum / faults / 1000, longest / 1000
            exit wrong || other || (fault == "switchover" && repeat)
        }' "$work/stored" "$work/times" "$work/$1"
}
