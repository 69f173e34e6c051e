//! Tests that handlers have the stack that the program's own threads have.

use std::{env, hint::black_box, process::Command};

use kit::{nodes::Lab, wait::TIMEOUT};
use nodosum::Request;

const LARGE_STACK_BYTES: usize = 32 << 20;

fn use_stack(kibibytes: usize) -> usize {
    let frame = [0_u8; 1_024];
    if kibibytes == 0 {
        return 0;
    }
    use_stack(kibibytes - 1) + black_box(&frame).len()
}

/// Runs both kinds of handlers, each with a third of the stack that a thread of this process gets.
#[test]
fn handlers_have_the_stack_of_any_thread() {
    kit::alone(|| {
        let wanted = env::var("RUST_MIN_STACK").map_or(0, |it| it.parse().unwrap());
        let kibibytes = wanted.max(2 << 20) / 3 / 1_024;
        let handler = move |_: &Request| Ok(use_stack(kibibytes).to_string().into_bytes());

        let nodes = Lab::new("stacks").start(2);
        let [pooled, inline] = ["pooled", "inline"].map(|it| nodes[1].register(it).unwrap());
        pooled.on_request(1, handler).unwrap();
        inline.on_inline_request(handler).unwrap();
        for name in ["inline", "pooled"] {
            let client = nodes[0].client(name).unwrap();
            client.request(nodes[1].id(), "", TIMEOUT).unwrap();
        }
    });
}

#[test]
fn the_stack_of_handlers_follows_the_environment_upwards() {
    // Half a mebibyte is enough for the test's own thread.
    for bytes in [LARGE_STACK_BYTES, 512 << 10] {
        let output = Command::new(env::current_exe().unwrap())
            .args(["--exact", "stacks::handlers_have_the_stack_of_any_thread"])
            .env("RUST_MIN_STACK", bytes.to_string())
            .output()
            .unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("ok. 1 passed"), "{bytes}: {report}");
    }
}
