//! Shows the scheduler further machines, to see where it puts the voters. No kubelet is behind
//! them, so no pod runs there.

use std::collections::BTreeSet;

use kit::wait::retry;
use serde_json::json;

use crate::{
    cases::Installation,
    kubectl::{Namespace, Outcome, TIMEOUT},
};

pub(crate) fn spread_voters(image: &str) -> Outcome<String> {
    let installation = Installation::new("spread", image)?;
    let namespace = &installation.namespace;
    for name in ["second", "third"] {
        add_machine(namespace, name)?;
    }
    installation.apply_voters()?;

    let machines: Vec<String> = retry(TIMEOUT, || {
        let pods = namespace.pods("nodosum")?;
        let machines = Vec::from_iter(pods.into_iter().filter_map(|pod| pod.machine));
        if machines.len() < 3 {
            return Err(format!("only {} voters have a machine", machines.len()));
        }
        Ok(machines)
    })?;
    if BTreeSet::from_iter(&machines).len() < 3 {
        return Err(format!("the voters are on {machines:?}"));
    }
    Ok("three voters go to three machines, although the scheduler prefers one".to_owned())
}

fn add_machine(namespace: &Namespace, name: &str) -> Outcome<()> {
    let resources = json!({ "cpu": "4", "memory": "8Gi", "pods": "100" });
    // Left to itself, the scheduler would spread the pods too. With this taint, only the manifest
    // can make it do that.
    let spec = json!({ "taints": [{ "key": "avoid", "effect": "PreferNoSchedule" }] });
    namespace.apply(&[json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": { "name": name, "labels": { "kubernetes.io/hostname": name } },
        "spec": spec,
        "status": {
            "capacity": resources,
            "allocatable": resources,
            "conditions": [{ "type": "Ready", "status": "True" }],
        },
    })])?;

    // Kubernetes marks every new machine as not ready.
    let patch = json!({ "spec": spec }).to_string();
    namespace.kubectl(&["patch", "node", name, "--type=merge", "--patch", &patch])?;
    Ok(())
}
