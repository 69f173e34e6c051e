//! `./run released`: sets this checkout beside an earlier commit.

use std::{
    env, fs,
    path::Path,
    process::{Command, Stdio},
};

use crate::{
    PROGRAM, processes, stored,
    table::{Expected, Table},
};

/// `build` is the folder with the earlier program and the earlier build of this suite. Cells that
/// differ are no failure, because a release may mend something.
pub(crate) fn compare_with(build: &Path) -> bool {
    let build = fs::canonicalize(build).unwrap();
    let program = build.join("nodosum");
    let program = program.to_str().unwrap();
    let suite = build.join("outcomes");
    let expected = Expected::load();

    println!("== this checkout");
    let present = crate::play();
    let mut has_passed = expected.check(&present);

    println!("\n== the earlier commit");
    let mut earlier = calls_of(&suite);
    earlier.extend(processes::play(program, program));
    print_differences(&expected, &present, &earlier);

    println!("\n== an earlier caller, and peers of this checkout");
    print_differences(&expected, &present, &processes::play(program, PROGRAM.path));
    println!("\n== a caller of this checkout, and earlier peers");
    print_differences(&expected, &present, &processes::play(PROGRAM.path, program));

    let own = env::current_exe().unwrap();
    for (client, whose) in [(&suite, "the earlier commit"), (&own, "this checkout")] {
        println!("\n== an upgrade and a rollback, under traffic from {whose}");
        let status = Command::new(client)
            .arg("--upgrade")
            .args([&suite, &own])
            .status();
        if !status.unwrap().success() {
            has_passed = false;
        }
    }

    println!("\n== what the earlier program has stored");
    stored::open_all(program);

    println!("\n{}", if has_passed { "ok" } else { "FAILED" });
    has_passed
}

fn calls_of(suite: &Path) -> Table {
    let output = Command::new(suite)
        .arg("--print-calls")
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    assert!(output.status.success(), "the earlier suite has failed");
    Table::parse(&String::from_utf8(output.stdout).unwrap())
}

fn print_differences(expected: &Expected, present: &Table, other: &Table) {
    let mut differences = 0;
    for (call, state, now) in present.cells() {
        let Some(there) = other.get(call, state) else {
            continue;
        };
        let may_vary = expected.lists(call, state, now) && expected.lists(call, state, there);
        if there != now && !may_vary {
            println!(
                "{call}; {}\n    there  {there}\n    here   {now}",
                state.name()
            );
            differences += 1;
        }
    }
    println!("{differences} cells differ from this checkout");
}
