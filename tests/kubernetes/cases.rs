//! The life of one installation of `statefulset.yaml` and `deployment.yaml`. Only the job of the
//! application is replaced.

use std::{
    thread,
    time::{Duration, Instant},
};

use kit::wait::retry;
use serde_json::{Value, json};

use crate::{
    kubectl::{Namespace, Outcome, Pod, TIMEOUT, run},
    witnesses::{self, Term},
};

pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) play: fn(&Installation) -> Outcome<String>,
}

pub(crate) const ALL: [Case; 9] = [
    case("first start", first_start),
    case("an application with a leader", application),
    case("pods with a dot in their names", names_with_a_dot),
    case("scaling", scaling),
    case("a deleted standby", deleted_standby),
    case("rolling update of the application", update_application),
    case("rolling update of the voters", update_voters),
    case("a bad update of the voters", bad_update),
    case("a force-deleted leader", force_deleted_leader),
];

const fn case(name: &'static str, play: fn(&Installation) -> Outcome<String>) -> Case {
    Case { name, play }
}

/// A lease that is not released stays taken for at least two thirds of the lease time of 10 s. So
/// after a shorter gap, it was released.
const MAX_HANDOVER_SECONDS: f64 = 5.0;

/// A pod that takes this long to go has ignored SIGTERM; see `deployment.yaml`.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// A good voter is ready one lease time and one probe after its start. A bad one is watched for
/// twice as long.
const BAD_VOTER_WATCH: Duration = Duration::from_secs(30);

pub(crate) struct Installation {
    pub(crate) namespace: Namespace,
    image: String,
}

impl Installation {
    pub(crate) fn new(purpose: &str, image: &str) -> Outcome<Self> {
        Ok(Self {
            namespace: Namespace::create(purpose)?,
            image: image.to_owned(),
        })
    }

    /// Does what the head of `statefulset.yaml` says.
    pub(crate) fn apply_voters(&self) -> Outcome<()> {
        self.create_secret("nodosum")?;
        let objects = self.namespace.manifest("statefulset.yaml", &self.image)?;
        self.namespace.apply(&objects)
    }

    fn create_secret(&self, name: &str) -> Outcome<()> {
        let program = env!("CARGO_BIN_EXE_nodosum");
        let secret = run(program, &["secret", "create", "--cluster", "prod"], "")?;
        let file = "--from-file=secret=/dev/stdin";
        self.namespace
            .kubectl_with(&["create", "secret", "generic", name, file], &secret)?;
        Ok(())
    }

    fn deployment(&self) -> Outcome<Value> {
        let mut objects = self.namespace.manifest("deployment.yaml", &self.image)?;
        objects.pop().ok_or_else(|| "no Deployment".to_owned())
    }

    fn scale(&self, workload: &str, replicas: usize) -> Outcome<()> {
        let replicas = format!("--replicas={replicas}");
        self.namespace.kubectl(&["scale", workload, &replicas])?;
        Ok(())
    }

    fn living_members(&self, pod: &str) -> Outcome<Vec<String>> {
        let args = ["members", "--status=alive", "--output=name"];
        let names = self.namespace.nodosum(pod, &args)?;
        Ok(names.lines().map(str::to_owned).collect())
    }

    /// Waits until the first voter counts exactly the pods that exist as alive. Returns their
    /// number.
    fn await_agreement(&self) -> Outcome<usize> {
        retry(TIMEOUT, || {
            let mut expected = Vec::new();
            for app in ["asker", "nodosum", "web"] {
                let pods = self.namespace.pods(app)?;
                expected.extend(pods.iter().map(|pod| pod.name.replace('.', "-")));
            }
            let living = self.living_members("nodosum-0")?;
            if living != expected {
                return Err(format!("the pods are {expected:?}, the members {living:?}"));
            }
            Ok(living.len())
        })
    }

    /// Waits until one of the present pods is seen to run the job.
    fn await_leader(&self) -> Outcome<Term> {
        let pods = self.namespace.pods("web")?;
        let mut seen_at = None;
        retry(TIMEOUT, || {
            let term = witnesses::terms(&self.namespace)?.pop();
            let term = term.ok_or("nobody has led")?;
            let earlier = seen_at.replace(term.last_at);
            let is_running = earlier.is_some_and(|earlier| earlier < term.last_at);
            if !is_running || !pods.iter().any(|pod| pod.name == term.pod) {
                return Err(format!("nobody leads since {term:?}"));
            }
            Ok(term)
        })
    }

    /// Returns the runs of the job from `first` until now.
    fn terms_since(&self, first: &Term) -> Outcome<Vec<Term>> {
        self.await_leader()?;
        let mut terms = witnesses::terms(&self.namespace)?;
        terms.retain(|term| term.fencing_token >= first.fencing_token);
        Ok(terms)
    }

    fn check_still_leading(&self, leader: &Term) -> Outcome<()> {
        let terms = self.terms_since(leader)?;
        if terms.len() != 1 {
            return Err(format!("the leader has lost its lease: {terms:?}"));
        }
        Ok(())
    }

    /// Replaces all three pods of a workload. Returns how long that took, and what became of the
    /// requests meanwhile.
    fn restart(&self, kind: &str, app: &str) -> Outcome<String> {
        let old = self.namespace.pods(app)?;
        let asked_before = witnesses::asker_lines(&self.namespace)?.len();

        let begun = Instant::now();
        self.namespace.kubectl(&["rollout", "restart", kind, app])?;
        let new = self.namespace.await_ready(app, 3, &old)?;
        let took = begun.elapsed().as_secs_f64();

        let lines = retry(TIMEOUT, || {
            let lines = witnesses::asker_lines(&self.namespace)?.split_off(asked_before);
            let has_answered = |pod: &Pod| lines.contains(&format!("{} answered", pod.name));
            if !new.iter().all(has_answered) {
                return Err("a new pod answers no request".to_owned());
            }
            Ok(lines)
        })?;
        let requests = witnesses::requests(&lines)?;
        Ok(format!(
            "took {took:.1} s; {} requests answered, {} to leaving pods refused, none lost",
            requests.answered, requests.refused
        ))
    }
}

fn first_start(it: &Installation) -> Outcome<String> {
    let begun = Instant::now();
    it.apply_voters()?;
    let pods = it.namespace.await_ready("nodosum", 3, &[])?;
    let took = begun.elapsed().as_secs();

    // Ready is a promise, so nothing here is tried twice.
    for pod in &pods {
        let living = it.living_members(&pod.name)?;
        if living.len() != 3 {
            return Err(format!("{} is ready, but sees {living:?}", pod.name));
        }
        let lock = ["lock", &pod.name, "--no-wait", "--", "sh", "-c", ":"];
        it.namespace.nodosum(&pod.name, &lock)?;
    }
    Ok(format!(
        "ready after {took} s, as one cluster that grants leases"
    ))
}

fn application(it: &Installation) -> Outcome<String> {
    let mut deployment = it.deployment()?;
    it.namespace
        .apply(&[deployment.clone(), witnesses::recorder(&it.image)])?;
    let shipped = it.namespace.await_ready("web", 3, &[])?;
    retry(TIMEOUT, || {
        let leader = it.namespace.nodosum("nodosum-0", &["leases", "leader"])?;
        let log = it
            .namespace
            .kubectl(&["logs", &leader, "--container=app"])?;
        if !log.starts_with("leading") {
            return Err(format!("{leader} holds the lease, and says {log:?}"));
        }
        Ok(())
    })?;

    let recorder = it.namespace.await_ready("recorder", 1, &[])?.remove(0);
    let job = witnesses::job(&recorder.ip.ok_or("the recorder has no address")?);
    deployment["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["sh", "-c", job]);
    it.namespace.apply(&[deployment])?;
    it.namespace.await_ready("web", 3, &shipped)?;
    it.await_leader()?;
    Ok("one of three pods leads, as another user than its node".to_owned())
}

/// Leaves one pod behind, which sends requests during all later cases.
fn names_with_a_dot(it: &Installation) -> Outcome<String> {
    let mut deployment = it.deployment()?;
    deployment["metadata"]["name"] = json!("asker.v2");
    let spec = &mut deployment["spec"];
    spec["replicas"] = json!(2);
    spec["selector"]["matchLabels"]["app"] = json!("asker");
    spec["template"]["metadata"]["labels"]["app"] = json!("asker");
    let app = &mut spec["template"]["spec"]["containers"][0];
    app["command"] = json!(["sh", "-c"]);
    app["args"] = json!([witnesses::ASKER]);

    it.namespace.apply(&[deployment])?;
    it.namespace.await_ready("asker", 2, &[])?;
    it.await_agreement()?;

    it.scale("deployment/asker.v2", 1)?;
    it.namespace.await_ready("asker", 1, &[])?;
    Ok("each is a member of its own".to_owned())
}

fn scaling(it: &Installation) -> Outcome<String> {
    let leader = it.await_leader()?;
    it.scale("statefulset/nodosum", 5)?;
    it.namespace.await_ready("nodosum", 5, &[])?;
    let most = it.await_agreement()?;

    it.scale("statefulset/nodosum", 3)?;
    it.namespace.await_ready("nodosum", 3, &[])?;
    let rest = it.await_agreement()?;
    for pod in ["nodosum-3", "nodosum-4"] {
        it.namespace
            .nodosum("nodosum-0", &["members", pod, "--status=left"])?;
    }

    it.check_still_leading(&leader)?;
    Ok(format!("{most} members, then {rest}, under one leader"))
}

fn deleted_standby(it: &Installation) -> Outcome<String> {
    let leader = it.await_leader()?;
    let mut pods = it.namespace.pods("web")?;
    pods.retain(|pod| pod.name != leader.pod);

    let begun = Instant::now();
    it.namespace.kubectl(&["delete", "pod", &pods[0].name])?;
    let took = begun.elapsed();
    if took >= GRACE_PERIOD {
        return Err("it waited for the lease until it was killed".to_owned());
    }

    it.namespace.await_ready("web", 3, &[])?;
    it.check_still_leading(&leader)?;
    Ok(format!("gone after {:.1} s", took.as_secs_f64()))
}

fn update_application(it: &Installation) -> Outcome<String> {
    let leader = it.await_leader()?;
    let update = it.restart("deployment", "web")?;

    let terms = it.terms_since(&leader)?;
    let gap = witnesses::longest_gap(&terms)?;
    if gap > MAX_HANDOVER_SECONDS {
        return Err(format!("a lease was not released: {terms:?}"));
    }
    Ok(format!(
        "{update}; {} leaders, never two at once, at most {gap:.2} s without one",
        terms.len()
    ))
}

fn update_voters(it: &Installation) -> Outcome<String> {
    let leader = it.await_leader()?;
    let update = it.restart("statefulset", "nodosum")?;
    it.check_still_leading(&leader)?;
    Ok(format!("{update}; the leader kept its lease"))
}

/// The new pods get another secret, so that no member accepts them.
fn bad_update(it: &Installation) -> Outcome<String> {
    let leader = it.await_leader()?;
    let old = it.namespace.pods("nodosum")?;
    it.create_secret("wrong")?;
    let volume = json!({ "name": "secret", "secret": { "secretName": "wrong" } });
    let patch = json!({ "spec": { "template": { "spec": { "volumes": [volume] } } } }).to_string();
    it.namespace
        .kubectl(&["patch", "statefulset/nodosum", "--patch", &patch])?;

    let bad = retry(TIMEOUT, || {
        let mut pods = it.namespace.pods("nodosum")?;
        pods.retain(|pod| pod.is_running && old.iter().all(|old| old.uid != pod.uid));
        pods.pop().ok_or_else(|| "no new pod runs".to_owned())
    })?;
    thread::sleep(BAD_VOTER_WATCH);

    // The node must run. Otherwise it would be unready for another reason.
    it.namespace.nodosum(&bad.name, &["status"])?;
    let pods = it.namespace.pods("nodosum")?;
    if pods.get(..2) != old.get(..2) || pods.get(2).is_none_or(|pod| pod.is_ready) {
        return Err(format!("the update went on: {pods:?}"));
    }

    it.namespace
        .kubectl(&["rollout", "undo", "statefulset/nodosum"])?;
    it.namespace.await_ready("nodosum", 3, &[bad])?;
    it.check_still_leading(&leader)?;
    Ok("stopped at the first voter, and was undone; the leader kept its lease".to_owned())
}

/// Kubernetes starts the replacement at once, without waiting for the old pod to exit.
fn force_deleted_leader(it: &Installation) -> Outcome<String> {
    let leader = it.await_leader()?;
    it.namespace
        .kubectl(&["delete", "pod", &leader.pod, "--force", "--grace-period=0"])?;
    it.namespace.await_ready("web", 3, &[])?;
    let gap = witnesses::longest_gap(&it.terms_since(&leader)?)?;
    it.await_agreement()?;

    // No two jobs have overlapped in any case.
    witnesses::longest_gap(&witnesses::terms(&it.namespace)?)?;
    Ok(format!(
        "another pod led {gap:.2} s after its last sign of life"
    ))
}
