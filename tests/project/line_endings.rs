//! Tests what a clone on Windows looks like, where Git converts line endings by default.

use std::{path::Path, process::Command};

#[test]
fn a_clone_on_windows_has_the_same_scripts_and_status_page() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    if !root.join(".git").exists() {
        return kit::skip("this is no Git checkout");
    }

    for file in ["run", "docs/deployment/image-files", "src/http/page.js"] {
        // The checkout may belong to another user than the one who runs the tests.
        let output = Command::new("git")
            .args(["-c", "safe.directory=*", "-c", "core.autocrlf=true"])
            .args(["cat-file", "--filters", &format!("HEAD:{file}")])
            .current_dir(root)
            .output()
            .expect("the build needs Git too");

        assert!(output.status.success(), "{output:?}");
        assert!(!output.stdout.contains(&b'\r'), "{file} has CRLF");
    }
}
