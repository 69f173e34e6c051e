//! What happens during a case, as two pods record it: who runs the job, and what becomes of
//! requests.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::kubectl::{Namespace, Outcome};

/// Returns a pod that prints what the jobs send to it. Their own logs vanish with their pods.
pub(crate) fn recorder(image: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "recorder", "labels": { "app": "recorder" } },
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "recorder",
                "image": image,
                "imagePullPolicy": "IfNotPresent",
                "command": ["sh", "-c", "exec 3>&1; nc -ll -p 9000 -e sh -c 'cat >&3'"],
                "securityContext": {
                    "runAsNonRoot": true,
                    "allowPrivilegeEscalation": false,
                    "capabilities": { "drop": ["ALL"] },
                    "seccompProfile": { "type": "RuntimeDefault" },
                },
            }],
        },
    })
}

/// Returns a job that sends its time, pod and fencing token to the recorder every 50 ms.
pub(crate) fn job(recorder_ip: &str) -> String {
    let beat = r#"echo "$EPOCHREALTIME $HOSTNAME $NODOSUM_FENCE""#;
    format!("while {beat}; do sleep 0.05; done | nc {recorder_ip} 9000")
}

/// One run of the job. The times are seconds since 1970.
#[derive(Debug, Clone)]
pub(crate) struct Term {
    pub(crate) pod: String,
    pub(crate) fencing_token: u64,
    first_at: f64,
    pub(crate) last_at: f64,
}

/// Returns all runs of the job so far, in the order of their fencing tokens.
pub(crate) fn terms(namespace: &Namespace) -> Outcome<Vec<Term>> {
    let mut terms = BTreeMap::new();
    for line in namespace.kubectl(&["logs", "recorder"])?.lines() {
        let beat = parse_beat(line).ok_or_else(|| format!("the recorder has the line {line:?}"))?;
        let last_at = beat.last_at;
        terms.entry(beat.fencing_token).or_insert(beat).last_at = last_at;
    }
    Ok(terms.into_values().collect())
}

fn parse_beat(line: &str) -> Option<Term> {
    let mut words = line.split(' ');
    let at = words.next()?.parse().ok()?;
    Some(Term {
        pod: words.next()?.to_owned(),
        fencing_token: words.next()?.parse().ok()?,
        first_at: at,
        last_at: at,
    })
}

/// Returns the longest time between two runs, in seconds. Fails if a run began before its
/// predecessor had ended.
pub(crate) fn longest_gap(terms: &[Term]) -> Outcome<f64> {
    let mut longest: f64 = 0.0;
    for pair in terms.windows(2) {
        let gap = pair[1].first_at - pair[0].last_at;
        if gap <= 0.0 {
            return Err(format!("two jobs ran at once: {pair:?}"));
        }
        longest = longest.max(gap);
    }
    Ok(longest)
}

/// Sends a request to each living member in turn, and prints a line for each.
pub(crate) const ASKER: &str = r#"
trap exit TERM
while :; do
    for node in $(nodosum members --status alive -o name); do
        said=$(nodosum request --to $node --app echo answered 2>&1)
        echo $node $said
        sleep 0.1
    done
done"#;

/// What has become of the requests of the asker.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    pub(crate) answered: usize,
    /// The requests that were not sent, because their node had just left. A caller can safely ask
    /// another node.
    pub(crate) refused: usize,
}

pub(crate) fn asker_lines(namespace: &Namespace) -> Outcome<Vec<String>> {
    let log = namespace.kubectl(&[
        "logs",
        "--selector=app=asker",
        "--container=app",
        "--tail=-1",
    ])?;
    Ok(log.lines().map(str::to_owned).collect())
}

/// Counts lines of the asker. Fails if a request was lost.
pub(crate) fn requests(lines: &[String]) -> Outcome<Requests> {
    let mut requests = Requests::default();
    for line in lines {
        let (node, said) = line.split_once(' ').unwrap_or_default();
        if said == "answered" {
            requests.answered += 1;
        } else if said.starts_with(&format!("error: no connection to {node}")) {
            requests.refused += 1;
        } else {
            return Err(format!("a request was lost: {line}"));
        }
    }
    Ok(requests)
}
