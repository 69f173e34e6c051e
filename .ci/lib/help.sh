# shellcheck shell=sh
# A part of ./run: the overview of its commands, and the help of each.

usage() {
    cat <<'END'
usage: ./run COMMAND [ARGS]        ./run help COMMAND has the details

Every day
  demo           build, and show a cluster of three nodes on loopback
  test           run the main tests; with --thorough, all that CI runs
  check          after an edit: format, lints, unit tests, a short simulation
  lint           before a commit: format, lints and rustdoc
  setup          install what the build needs, and nothing else
  clean          remove all that was built or fetched into target/

Further checks that CI runs
  features       type-check the library with each feature alone
  oldest-rust    build with the oldest Rust that Cargo.toml allows
  oldest-quiche  test the transport on the oldest quiche that Cargo.toml allows
  lint-packages  lint the packages outside the workspace
  tokio, raft    try the examples that are packages of their own
  fallbacks      test without the features that a system may lack
  model, tsan    look for lost wake-ups, and for data races
  fuzz           look for input that nodosum cannot handle

Further checks that CI does not run
  endurance      run the long tests
  ports          check macOS, Windows and aarch64 from Linux
  systemd, containers, kubernetes
                 try a way to deploy nodosum

Releases
  released       compare the checkout's behaviour with the last release
  pictures       draw the pictures of the manual again
  package        build a release in target/dist, and try it

Benchmarks
  bench WHAT     measure, compare or simulate; ./run help bench lists them

Commands install missing tools. With NODOSUM_NO_INSTALL=1, they only say how.
Exit codes: 0 done, 1 failed, 2 usage, 5 missing prerequisite.
END
}

# help_of COMMAND: fails if there is no such command.
help_of() {
    case $1 in
        demo) cat <<'END' ;;
usage: ./run demo [ARGS]

Builds the program without optimisation, and runs a cluster of three nodes on
loopback. ARGS go to `nodosum demo`, as in `./run demo --for 30s`. After the
build, `target/debug/nodosum demo --help` lists them.
END
        test) cat <<'END' ;;
usage: ./run test [--thorough] [--repeat DURATION [--busy]]

Runs the unit tests, the documentation's tests, a short simulation, and the
suites `library` and `program` without their longest tests. If up to three
tests fail, each runs once more, alone. One that passes then is reported as
flaky, and does not fail the run. The logs are in target/test-logs, and
tests/README.md describes the suites.

  --thorough         run all suites on an optimised build, as CI does, and give
                     no test a second chance. It installs Chromium, promtool
                     and nginx, and fails if a test lacks a program.
  --repeat DURATION  run all suites with real nodes round after round, for a
                     time such as 2h, and list the tests that have failed
  --busy             add a spinning process for each CPU to those rounds
END
        check) cat <<'END' ;;
usage: ./run check

Checks the format and the lints of Rust, and runs the unit tests and a short
simulation. The simulation plays other seeds each time.
END
        lint) cat <<'END' ;;
usage: ./run lint

Checks the format, the width of comments, the lints of Rust and of scripts, and
rustdoc. `cargo fmt` mends the format, and `.ci/lib/wrap_comments.py .` the
comments.
END
        setup) cat <<'END' ;;
usage: ./run setup

Installs what the build needs. If a plain `cargo` would not find all of it,
prints the environment variables that it needs.
END
        clean) cat <<'END' ;;
usage: ./run clean

Removes all that was built or fetched into target/.
END
        features) cat <<'END' ;;
usage: ./run features

Type-checks the library without features, and with each of them alone.
END
        oldest-rust) cat <<'END' ;;
usage: ./run oldest-rust

Builds the library and the program with the oldest Rust that Cargo.toml allows.
END
        oldest-quiche) cat <<'END' ;;
usage: ./run oldest-quiche

Runs the tests of the transport, unoptimised, on the oldest quiche that
Cargo.toml allows. It changes only a copy of Cargo.lock.
END
        lint-packages) cat <<'END' ;;
usage: ./run lint-packages

Lints the packages of which `./run lint` checks only the format: the
comparisons in benches, the fuzzer, the model and the example for Tokio.
END
        tokio) cat <<'END' ;;
usage: ./run tokio

Runs the example for async callers, in examples/tokio.
END
        raft) cat <<'END' ;;
usage: ./run raft

Lints the replicated store in examples/raft, and tests it with processes that
crash and pause.
END
        fallbacks) cat <<'END' ;;
usage: ./run fallbacks

Runs the tests of the transport without GSO, without GRO, without separate
sockets for accepted connections, and without all three. It also runs them with
one thread for all connections of a node, and with BBR on loopback. Then it
tests the library on the portable back end, which macOS and Windows use.
END
        endurance) cat <<'END' ;;
usage: ./run endurance [--for DURATION] [--seed N]

Runs the long tests, each alone. With an option, it runs only the last part.

1. The transport, for a quarter of an hour: 256 MiB through small windows, a
   million requests, 2,000 pairs of nodes that dial each other, thousands of
   handshakes at once, 10,000 connections that come and go, as many failed
   dials, and a peer that is killed under load.
2. Nodes renew certificates of one minute for ten minutes, 50 nodes enrol at
   once, and 12,400 short-lived nodes come and go.
3. A ledger of the calls of many threads, while receivers come and go. Then a
   mix of loss, eviction, aborts, timeouts and slow readers. Each runs for 5m
   or for DURATION.
END
        model) cat <<'END' ;;
usage: ./run model

Runs the code by which the threads of a connection hand each other work, in
every order of their steps.
END
        tsan) cat <<'END' ;;
usage: ./run tsan

Runs tests of the transport under ThreadSanitizer, in a build of its own.
END
        fuzz) cat <<'END' ;;
usage: ./run fuzz [TARGET] [--for DURATION]

Looks for bytes from outside that nodosum cannot handle, guided by coverage.
It fuzzes TARGET, or each target in turn, for 1m or for DURATION.
tests/fuzz/corpus has a folder for each target.
END
        ports) cat <<'END' ;;
usage: ./run ports

Type-checks for macOS and Windows. Runs tests for Windows under Wine and for
aarch64 under qemu, and joins each to a Linux node. It takes an hour.
END
        systemd) cat <<'END' ;;
usage: ./run systemd

Builds the Debian package, and tries its units under a real systemd, on a host
in namespaces. It needs root, and takes ten minutes.
END
        containers) cat <<'END' ;;
usage: ./run containers

Plays what happens to containers: pauses, updates, new addresses and full
volumes. It uses the engine that runs, or starts one, and takes ten minutes.
END
        kubernetes) cat <<'END' ;;
usage: ./run kubernetes [--current-context]

Starts a Kubernetes, which needs root and control groups of version 1, and
installs the manifests there. Then it scales, updates and breaks the
installation, and prints what that costs. It takes five minutes.

  --current-context  use a new namespace in the cluster of kubectl, which must
                     be able to get the image NODOSUM_IMAGE (nodosum:latest)
END
        released) cat <<'END' ;;
usage: ./run released [--against COMMIT]

Compares the checkout with the last release, or with COMMIT. It shows the calls
and commands whose outcomes differ, upgrades and rolls back under traffic, and
opens the files that the release has written. It needs Git's history, and takes
five minutes.
END
        pictures) cat <<'END' ;;
usage: ./run pictures

Draws the manual's pictures of the status page and of `nodosum top` again.
END
        package) cat <<'END' ;;
usage: ./run package

Builds a release in target/dist: archives with static programs, the Debian
package, the crate and checksums. Then it tries each as a user would. It takes
two hours.
END
        bench) cat <<'END' ;;
usage: ./run bench WHAT [ARGS]        ./run bench WHAT --help lists the ARGS

Comparisons
  peers        with quinn, quiche alone and NATS
  paths        with TLS, TCP and quinn, on a switch and on long paths (root)
  scale        with quiche alone, on 1 to 1,024 connections
  load         an overloaded service, on nodosum and on NATS
  raft         a replicated store, on nodosum and on TLS (root)
  serf         30 real nodes with 30 agents of Serf
  ssh          streams and ports with ssh host cat, ssh -L and ssh -J (root)
  state        shared state with chitchat
  regressions  the checkout with an earlier commit (root)

Costs
  features     each feature at its usual size and at ten times that
  fleet        what thousands of guests cost a member
  cost         the instructions and system calls of a request
  allocations  what a message allocates
  python       a worker on the admin socket

Faults
  sim          campaigns of simulated clusters
  membership   experiments on simulated membership
  chaos        real clusters under faults (root)
END
        help) usage ;;
        *) return 1 ;;
    esac
}
