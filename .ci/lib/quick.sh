# shellcheck shell=sh disable=SC2154,SC2034,SC2046,SC2086  # suites.sh shares the variables; options are lists of words
# A part of ./run: chooses the suites of a plain `./run test`, and repeats the few tests that fail in them.
#
# Nothing is optimised here. That would take longer than it saves without the long simulations.

# Filters for the tests that take long, or load the whole host.
long_in_library="
    backpressure::a_thousand_stalled_streams
    eviction::beyond_the_hard_limit
    grants::relay::one_caller_gets_a_thousand
    hostile::
    isolation::a_subscriber_that_never_reads
    large::"
long_in_program="
    actions::ports::a_thousand
    actions::streams::a_gigabyte
    actions::tunnels::ssh_rsync_and_http
    bench::
    churn::
    commands::the_commands_are_right_beyond_max_connections
    deploys::
    enrollment::
    grants::floods::
    guests::guests_that_come
    http::the_filter_finds_members_beyond_the_rows
    identities::orders::a_new_ca_loses
    identities::rotation::the_manual_replaces_the_ca
    netns::a_partition_of_a_minute
    page::open::
    page::the_page_of_a_large_cluster
    processes::twenty_kills
    topics::subscriptions::a_refused_subscription
    topics::a_publisher_fails_if_its_stop
    topics::topics_that_no_publisher_could_serve"
long_in_simulation="
    campaigns::partitions_of_any_length
    campaigns::what_was_broken_once"

# More failures than these are no accident of a busy machine.
max_repeated_tests=3

# quick_targets SUITE: prints the options of `cargo test` that select it.
quick_targets() {
    case $1 in
        unit) echo --lib --bins --example testing ;;
        documentation) echo --doc ;;
        *) echo --test "$1" ;;
    esac
}

build_quick_tests() {
    build_at_once
    set -- --locked --profile dev --no-run $(quick_targets unit) --test library --test program --test simulation
    say "== build: cargo test $*"
    # The suite `program` runs the examples.
    cargo test "$@" </dev/null && cargo build --locked --examples </dev/null
}

run_quick_suites() {
    export KIT_FEW_SEEDS=1
    set -- cargo test --locked --profile dev --no-fail-fast

    # Suites with real nodes mostly wait, so they run at once, and the simulation gets the CPU time that they leave.
    in_background simulation nice -n 19 "$@" --test simulation -- campaigns:: $(skip_options $long_in_simulation)
    in_background program "$@" --test program -- --test-threads=10 $(skip_options $long_in_program)
    in_background library "$@" --test library -- --test-threads=7 $(skip_options $long_in_library)
    in_background unit "$@" $(quick_targets unit) -- --test-threads=2
    await_suites unit
    in_background documentation "$@" --doc -- --test-threads=2
    await_suites documentation library program simulation
}

skip_options() {
    for filter in "$@"; do
        echo --skip "$filter"
    done
}

report_left_out() {
    say "LEFT OUT (./run test --thorough runs them):"
    say "  the suites chaos, isolated, model, outcomes, project and released"
    say "  the second pass of library, in large clusters"
    say "  all of simulation outside campaigns::, such as the worlds --transport and --healthy"
    say "  all but a few seeds of the other worlds, and the scripts in tests/scenarios/bugs"
    for filter in $long_in_simulation; do
        say "  simulation $filter*"
    done
    for filter in $long_in_library; do
        say "  library $filter*"
    done
    for filter in $long_in_program; do
        say "  program $filter*"
    done
}

# failed_tests SUITE: prints the names of its failed tests, and nothing if it has crashed or hung.
failed_tests() {
    awk '
        /^running [0-9]+ tests?$/ { unfinished++ }
        /^test result: / { unfinished-- }
        /^ +process didn.t exit successfully/ { has_crashed = 1 }

        # The list of names follows the output of the tests, under the same heading.
        /^failures:$/ { list = "" }
        /^    [^ ]/ { list = list substr($0, 5) "\n" }
        /^test result: FAILED/ { names = names list }

        END { if (!unfinished && !has_crashed) printf "%s", names }
    ' "$logs/$1.log" | sort -u
}

# Runs each failed test once more, alone. Adds those that pass to $flaky, and takes the suites without other failures
# out of $failures.
repeat_failed_tests() {
    count=$(for suite in $failures; do failed_tests "$suite"; done | grep -c '')
    if [ "$count" -gt $max_repeated_tests ]; then
        return
    fi

    still_failing=
    for suite in $failures; do
        names=$(failed_tests "$suite")
        if [ -z "$names" ] || ! repeat_tests "$suite" "$names"; then
            still_failing="$still_failing $suite"
        fi
    done
    failures=$still_failing
}

# repeat_tests SUITE NAMES: fails if one of the tests does. NAMES has a line for each.
repeat_tests() {
    repeated=0
    while IFS= read -r name; do
        say "== once more, alone: $1 $name"
        if passes_alone "$1" "$name"; then
            flaky="$flaky$1 $name
"
        else
            cat "$logs/alone.out" >&2
            say "-- $1 $name: FAILED again"
            repeated=1
        fi
    done <<END
$2
END
    return $repeated
}

# passes_alone SUITE NAME
passes_alone() {
    if [ "$1" = documentation ]; then
        # Such a name is `FILE - ITEM (line N)`, and rustdoc splits a filter at its spaces. So a few others may run too.
        set -- "$1" "${2##* }" --test-threads=1
    else
        set -- "$1" "$2" --exact
    fi
    limited cargo test --locked --profile dev $(quick_targets "$1") -- "$2" "$3" </dev/null >"$logs/alone.out" 2>&1 || return 1

    # A filter that matches nothing succeeds too.
    grep -q '^test result: ok\. [1-9]' "$logs/alone.out"
}

# report_flaky_tests DIRECTORY: where the logs of this run stay.
report_flaky_tests() {
    say "FLAKY (these failed, and then passed alone; please report them with their logs):"
    printf %s "$flaky" | awk -v logs="$1" '{ print "  " $0 "\n    " logs "/" $1 ".log" }' >&2
}
