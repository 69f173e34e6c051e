# shellcheck shell=sh
# A part of ./run: runs the suites of `./run test` side by side, and sums up their logs.
#
# The schedule here has all suites, for --thorough and --repeat. quick.sh has the one for a run without options.

# run_tests [--thorough] [--repeat DURATION [--busy]]
run_tests() {
    read_test_options "$@" || {
        say "./run test takes --thorough, or --repeat with a duration such as 30m or 2h, and then --busy"
        exit 2
    }
    setup
    begun=$(now)
    setup_test_tools
    if [ -n "$thorough" ]; then
        setup_browser
        setup_promtool
        setup_nginx
        export KIT_ALL_SEEDS=1
    fi

    logs=${CARGO_TARGET_DIR:-target}/test-logs
    rm -f "$logs"/*.log
    collect_skips

    suites=
    failures=
    flaky=
    left_out=
    if [ -n "$thorough$repeat_for" ]; then
        build_tests || failures=" build$failures"
    else
        build_quick_tests || failures=" build"
    fi
    case $failures in
        " build"*)
            summarise_tests
            return
            ;;
    esac
    say "== built after $(($(now) - begun)) s; the suites write to $logs"

    if [ -n "$repeat_for" ]; then
        repeat_suites
    elif [ -n "$thorough" ]; then
        with_progress run_suites
        summarise_tests
    else
        with_progress run_quick_suites
        repeat_failed_tests
        summarise_tests
    fi
}

read_test_options() {
    thorough=
    repeat_for=
    busy=
    while [ $# -gt 0 ]; do
        case $1 in
            --thorough) thorough=1 ;;
            --busy) busy=1 ;;
            --repeat)
                repeat_for=$(seconds "${2:-}") || return 1
                shift
                ;;
            *) return 1 ;;
        esac
        shift
    done
    [ -z "$busy" ] || [ -n "$repeat_for" ]
}

build_tests() {
    export USERS_RUSTC_WRAPPER="${RUSTC_WRAPPER:-}"
    export RUSTC_WRAPPER="$PWD/.ci/lib/rustc-for-tests"

    # The build begins with the library, which keeps only one CPU busy.
    in_background model cargo run --quiet --locked --manifest-path tests/model/Cargo.toml \
        --target-dir "${CARGO_TARGET_DIR:-target}/model"
    say "== build: cargo test --locked --no-run"
    cargo test --locked --no-run </dev/null
    built=$?
    await_suites model
    return $built
}

run_suites() {
    # Suites with real nodes mostly wait, so they run at once, and the simulations get the CPU time that they leave.
    in_background simulation nice -n 19 cargo test --locked --test simulation
    in_background library cargo test --locked --test library -- --skip hostile:: --test-threads=3
    in_background hostile cargo test --locked --test library -- hostile:: --test-threads=1
    in_background program cargo test --locked --test program -- --test-threads=5
    in_background isolated cargo test --locked --test isolated -- --skip ledger:: --skip soak:: --test-threads=2
    await_suites isolated
    in_background unit cargo test --locked --no-fail-fast --lib --bins --example testing -- --test-threads=2
    await_suites hostile library

    # The tests of applications again, in clusters that are larger than max_connections.
    in_background large env NODOSUM_TEST_LARGE=1 cargo test --locked --test library -- \
        applications:: requests:: streams:: user_events:: --test-threads=4
    in_background project cargo test --locked --no-fail-fast --test project --test released
    in_background documentation cargo test --locked --doc
    await_suites project documentation unit large program

    # These share the machine with no other real nodes: the first starts a hundred, and the others are under constant load.
    in_background outcomes cargo test --locked --test outcomes
    await_suites outcomes
    in_background soak cargo test --locked --test isolated -- --test-threads=1 ledger:: soak::
    await_suites soak
    in_background chaos cargo test --locked --test chaos
    await_suites chaos simulation
}

# with_progress FUNCTION
with_progress() {
    report_progress &
    reporter=$!
    running="$running $reporter"
    "$1"
    end_limited "$reporter"
}

report_progress() {
    # An open pipe in `sleep` would make a reader of our output wait for it.
    while sleep 30 >/dev/null 2>&1 && kill -0 $$ 2>/dev/null; do
        say "   $(cat "$logs"/*.log | grep -c '^test .* ok$') tests have passed after $(($(now) - begun)) s"
    done
}

# Finds the tests that fail only now and then. It finishes the round in which the time runs out.
repeat_suites() {
    # These compute, and give the same result every time.
    left_out=" simulation project documentation "
    rounds=$logs/repeat-$(date +%Y%m%d-%H%M%S)
    mkdir "$rounds" || exit 1
    : >"$rounds/failures"
    note_failures

    repeated_since=$(now)
    round=0
    while :; do
        round=$((round + 1))
        logs=$rounds/round-$round
        mkdir "$logs" || exit 1
        say "== round $round"
        run_round
        note_failures
        [ -n "$failures" ] || rm -r "$logs"
        [ $(($(now) - repeated_since)) -lt "$repeat_for" ] || break
    done

    say ""
    report_skips
    awk -F '\t' '
        { count[$1]++; logs[$1] = logs[$1] "\n    " $2 }
        END { for (test in count) print test ": failed in " count[test] " of " rounds " rounds" logs[test] }
    ' rounds="$round" "$rounds/failures"
    echo "rounds: $round in $(($(now) - repeated_since)) s${busy:+ on busy CPUs}, $(grep -c '' "$rounds/failures") failures"
    [ ! -s "$rounds/failures" ]
}

run_round() {
    suites=
    failures=
    spinners=
    if [ -n "$busy" ]; then
        idle_cpus=$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)
        while [ "$idle_cpus" -gt 0 ]; do
            start_limited sh -c 'while :; do :; done'
            spinners="$spinners $!"
            idle_cpus=$((idle_cpus - 1))
        done
    fi

    with_progress run_suites
    for spinner in $spinners; do
        end_limited "$spinner"
    done
}

# Appends a line for each test that has failed: its name, a tab, and its log.
note_failures() {
    for suite in $failures; do
        # What crashes, hangs or has a harness of its own names no test.
        awk -v suite="$suite" '
            /^test [^ ]* .*\.\.\. FAILED$/ { named = 1; print suite " " $2 "\t" FILENAME }
            END { if (!named) print suite "\t" FILENAME }
        ' "$logs/$suite.log" >>"$rounds/failures"
    done
}

is_left_out() {
    case $left_out in
        *" $1 "*) return 0 ;;
    esac
    return 1
}

# in_background NAME COMMAND...: starts a suite, for await_suites.
in_background() {
    suite=$1
    shift
    if is_left_out "$suite"; then
        return
    fi
    echo "$*" >"$logs/$suite.log"
    # A file and no pipe: a process that a failed test leaves behind would keep a pipe open for ever.
    start_limited "$@" </dev/null >>"$logs/$suite.log" 2>&1
    suites="$suites $suite:$!"
}

# await_suites NAME...: prints a line for each suite, and the log of those that fail.
await_suites() {
    for suite in "$@"; do
        if is_left_out "$suite"; then
            continue
        fi
        pid=${suites#*" $suite:"}
        if await_limited "${pid%% *}"; then
            say "-- $suite: ok"
        else
            cat "$logs/$suite.log" >&2
            say "-- $suite: FAILED"
            failures="$failures $suite"
        fi
    done
}

# count_results WORD: adds up the numbers before WORD in the last lines of all test programs.
count_results() {
    awk -v word="$1" '
        /^test result: / { for (i = 2; i <= NF; i++) if ($i ~ "^" word) sum += $(i - 1) }
        END { print sum + 0 }
    ' "$logs"/*.log
}

summarise_tests() {
    # Rust's test harness takes a skipped test for passed. Here a test that has left out any part counts as skipped.
    skipped=$(awk -F ': ' '!seen[$1]++ { count++ } END { print count + 0 }' "$KIT_SKIPS_FILE")
    passed=$(($(count_results passed) + $(count_results ignored) - skipped))
    [ "$passed" -ge 0 ] || passed=0
    flaky_count=$(printf %s "$flaky" | grep -c '')
    failed=$(($(count_results failed) - flaky_count))
    for suite in $failures; do
        # What crashes, hangs or does not compile reports no failed test.
        grep -qs '^test result: FAILED' "$logs/$suite.log" || failed=$((failed + 1))
    done

    say ""
    say "took $(($(now) - begun)) s"
    [ -n "$thorough" ] || report_left_out
    report_skips

    # Other skips fail no run, because no machine runs all tests: some need root, and one needs another user.
    for tool in $(sed -n 's/.*: \([^ ]*\) is not installed$/\1/p' "$KIT_SKIPS_FILE" | sort -u | tr '\n' ' '); do
        if [ -n "$thorough" ]; then
            failures="$failures ($tool is not installed)"
            failed=$((failed + 1))
        else
            say "$(how_to_get "$tool")"
        fi
    done

    [ -z "$failures$flaky" ] || keep_logs
    [ -z "$flaky" ] || report_flaky_tests "$kept"
    [ -z "$failures" ] || say "FAILED:$failures"
    echo "tests: $passed passed, $failed failed, $skipped skipped${flaky:+, $flaky_count flaky}"
    [ -z "$failures" ]
}

# A rare failure may not come again, and the next run removes the logs.
keep_logs() {
    kept=$logs/failed-$(date +%Y%m%d-%H%M%S)-$$
    mkdir "$kept" && cp "$logs"/*.log "$kept" && say "The logs of this run stay in $kept."
}

report_skips() {
    if [ -s "$KIT_SKIPS_FILE" ]; then
        say "SKIPPED (${KIT_SKIPS_FILE#"$PWD/"} names the tests):"
        sort -u "$KIT_SKIPS_FILE" | sed 's/^[^ ]*: //' | sort | uniq -c >&2
    fi
}

how_to_get() {
    find_manager
    case $1 in
        chromium) echo "To get $1, install its package (about 400 MB), or let ./run test --thorough do that." ;;
        promtool | nginx) echo "To get $1, put it in PATH. On Debian and Ubuntu, ./run test --thorough unpacks it into $tools." ;;
        sshd) echo "To get $1, install OpenSSH's server. On Debian and Ubuntu, ./run test as root unpacks it into $tools." ;;
        *) echo "To get $1, install the package $(package "$1")." ;;
    esac
}
