//! Runs a test's process, or a child of it, under a filter for system calls.

use std::{collections::BTreeMap, env::consts::ARCH, path::Path, process::Command};

use kit::{nodes::Lab, processes::Site, wait::TIMEOUT};
use nodosum::unversioned::transport::Offload;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

/// Returns a filter that meets the listed calls with `action`. A call without rules always matches.
pub(crate) fn filter(calls: BTreeMap<i64, Vec<SeccompRule>>, action: SeccompAction) -> BpfProgram {
    let filter = SeccompFilter::new(
        calls,
        SeccompAction::Allow,
        action,
        ARCH.try_into().unwrap(),
    );
    filter.unwrap().try_into().unwrap()
}

/// Matches a call on any file descriptor but the first three.
pub(crate) fn beyond_standard_error() -> SeccompRule {
    let condition = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Gt, 2);
    SeccompRule::new(vec![condition.unwrap()]).unwrap()
}

fn argument_is(index: u8, value: i32) -> SeccompCondition {
    let value = value.try_into().unwrap();
    SeccompCondition::new(index, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, value).unwrap()
}

#[test]
fn the_doctor_passes_a_seed_and_claims_no_size_where_fragments_cannot_be_forbidden() {
    kit::alone(|| {
        let site = Site::new(crate::PROGRAM, "sandbox");
        let mut node = site.node("n1");
        node.start();
        let seed = node.quic.to_string();
        let finding = || {
            let output = node.client(&["doctor", "--seed", &seed]);
            let findings = String::from_utf8(output.stdout).unwrap();
            let line = findings
                .lines()
                .find(|it| it.contains(&format!("seed {seed}")));
            line.unwrap().to_owned()
        };
        assert!(finding().contains("bytes of UDP"));

        let option = vec![
            argument_is(1, libc::IPPROTO_IP),
            argument_is(2, libc::IP_MTU_DISCOVER),
        ];
        let calls = [(
            libc::SYS_setsockopt,
            vec![SeccompRule::new(option).unwrap()],
        )];
        let refusal = SeccompAction::Errno(libc::EOPNOTSUPP.try_into().unwrap());
        seccompiler::apply_filter(&filter(calls.into(), refusal)).unwrap();

        let finding = finding();
        assert!(finding.starts_with("[ok"), "{finding}");
        assert!(!finding.contains("bytes of UDP"), "{finding}");
    });
}

#[test]
fn nodes_and_the_benchmark_run_where_calling_uname_would_kill_them() {
    if !Path::new("/proc/sys/kernel/osrelease").exists() {
        return kit::skip("this host hides /proc/sys");
    }

    kit::alone(|| {
        let calls = [(libc::SYS_uname, Vec::new())];
        seccompiler::apply_filter(&filter(calls.into(), SeccompAction::KillProcess)).unwrap();

        let nodes = Lab::new("no-uname").start(2);
        nodes[0].ping(nodes[1].id(), TIMEOUT).unwrap();

        let output = Command::new(crate::PROGRAM.path)
            .args("bench --peers 1 --runs 1 --for 500ms --rate 200".split(' '))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    });
}

#[test]
fn gso_is_off_where_a_sandbox_hides_the_version_of_the_kernel() {
    kit::alone(|| {
        let calls = [libc::SYS_openat, libc::SYS_uname].map(|call| (call, Vec::new()));
        let refusal = SeccompAction::Errno(libc::EPERM.try_into().unwrap());
        seccompiler::apply_filter(&filter(calls.into(), refusal)).unwrap();

        assert!(!Offload::ALL.granted().gso);
    });
}
