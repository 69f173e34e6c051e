//! Drives Kubernetes with `kubectl`. Everything that a test makes is in a namespace of its own.

use std::{
    io::Write as _,
    process::{self, Command, Stdio},
    time::Duration,
};

use kit::wait::retry;
use serde_json::{Deserializer, Value, json};

pub(crate) type Outcome<T> = Result<T, String>;

/// The limit for every wait. On a quiet machine the longest one, for an update of all voters, takes
/// a quarter of it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(240);

/// Runs a program in the root of the project. Returns its output, or what it has said on standard
/// error.
pub(crate) fn run(program: &str, args: &[&str], input: &str) -> Outcome<String> {
    let failed = |error| format!("{program}: {error}");
    let mut child = Command::new(program)
        .args(args)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that fails before it reads says why.
        let _ = stdin.write_all(input.as_bytes());
    }

    let output = child.wait_with_output().map_err(failed)?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{program} {}: {}", args.join(" "), error.trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pod {
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) machine: Option<String>,
    pub(crate) ip: Option<String>,
    pub(crate) is_running: bool,
    pub(crate) is_ready: bool,
}

impl Pod {
    fn new(item: &Value) -> Self {
        let status = &item["status"];
        let is_ready = list(&status["conditions"])
            .iter()
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        Self {
            name: text(&item["metadata"]["name"]).unwrap_or_default(),
            uid: text(&item["metadata"]["uid"]).unwrap_or_default(),
            machine: text(&item["spec"]["nodeName"]),
            ip: text(&status["podIP"]),
            is_running: status["phase"] == "Running",
            is_ready: is_ready && item["metadata"]["deletionTimestamp"].is_null(),
        }
    }
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A namespace that admits only pods with the fewest rights. Dropping it deletes all that is in it.
pub(crate) struct Namespace {
    name: String,
}

impl Namespace {
    pub(crate) fn create(purpose: &str) -> Outcome<Self> {
        let name = format!("nodosum-test-{purpose}-{}", process::id());
        run("kubectl", &["create", "namespace", &name], "")?;
        let namespace = Self { name };

        let policy = "pod-security.kubernetes.io/enforce=restricted";
        namespace.kubectl(&["label", "namespace", &namespace.name, policy])?;
        // Kubernetes refuses pods until it has made this account.
        retry(TIMEOUT, || {
            namespace.kubectl(&["get", "serviceaccount", "default"])
        })?;
        Ok(namespace)
    }

    pub(crate) fn kubectl(&self, args: &[&str]) -> Outcome<String> {
        self.kubectl_with(args, "")
    }

    pub(crate) fn kubectl_with(&self, args: &[&str], input: &str) -> Outcome<String> {
        let args = [&["--namespace", &self.name], args].concat();
        run("kubectl", &args, input)
    }

    /// Returns the objects of a file in `docs/deployment`, with `image` in the place of the image
    /// that it names.
    pub(crate) fn manifest(&self, file: &str, image: &str) -> Outcome<Vec<Value>> {
        let file = format!("--filename=docs/deployment/{file}");
        let objects = self.kubectl(&["create", "--dry-run=client", "--output=json", &file])?;
        Deserializer::from_str(&objects.replace("nodosum:latest", image))
            .into_iter()
            .collect::<Result<_, _>>()
            .map_err(|error| format!("{file}: {error}"))
    }

    pub(crate) fn apply(&self, objects: &[Value]) -> Outcome<()> {
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": objects });
        self.kubectl_with(&["apply", "--filename=-"], &list.to_string())?;
        Ok(())
    }

    /// Returns the pods with this label `app`, by name. Those that are being deleted are among
    /// them.
    pub(crate) fn pods(&self, app: &str) -> Outcome<Vec<Pod>> {
        let selector = format!("--selector=app={app}");
        let found = self.kubectl(&["get", "pods", "--output=json", &selector])?;
        let found: Value = serde_json::from_str(&found).map_err(|error| error.to_string())?;
        Ok(list(&found["items"]).iter().map(Pod::new).collect())
    }

    /// Waits until an app has exactly `count` pods, all are ready, and none is one of the `old`.
    pub(crate) fn await_ready(&self, app: &str, count: usize, old: &[Pod]) -> Outcome<Vec<Pod>> {
        retry(TIMEOUT, || {
            let pods = self.pods(app)?;
            let has_old = pods
                .iter()
                .any(|pod| old.iter().any(|it| it.uid == pod.uid));
            if pods.len() != count || has_old || !pods.iter().all(|pod| pod.is_ready) {
                return Err(format!("{app} does not have {count} pods that are ready"));
            }
            Ok(pods)
        })
    }

    /// Runs the program in a pod. In that of an application, it runs in the application's
    /// container.
    pub(crate) fn nodosum(&self, pod: &str, args: &[&str]) -> Outcome<String> {
        self.kubectl(&[&["exec", pod, "--", "nodosum"], args].concat())
    }

    /// Returns what helps to explain a failure.
    pub(crate) fn describe(&self) -> String {
        let looks: [&[&str]; 3] = [
            &["get", "pods", "--output=wide"],
            &["events", "--types=Warning"],
            &["logs", "--selector=app", "--all-containers", "--prefix"],
        ];
        looks
            .map(|args| self.kubectl(args).unwrap_or_else(|error| error))
            .join("\n")
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if let Err(error) = self.kubectl(&["delete", "namespace", &self.name, "--wait=false"]) {
            eprintln!("warning: the namespace is left behind: {error}");
        }
    }
}
