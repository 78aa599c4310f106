//! Installs Pollux and the examples as a user would, and waits for their states.

use crate::cluster::{Cluster, NAMESPACE, NODES, Node, eventually};
use anyhow::{Context, Result, ensure};
use serde_json::Value;

pub(crate) const CHART: &str = "packaging/helm/pollux";
pub(crate) const SYSTEM_NAMESPACE: &str = "pollux-system";
/// The rig's registry stands for Docker Hub.
pub(crate) const HELM_FLAGS: &str = "--namespace pollux-system --set registryEnv.POLLUX_REGISTRY_MIRRORS=10.99.0.1:5000 \
    --set registryEnv.POLLUX_INSECURE_REGISTRIES=10.99.0.1:5000";
/// The same for the conversion.
pub(crate) const REGISTRY_VARIABLES: &str =
    "POLLUX_REGISTRY_MIRRORS=10.99.0.1:5000 POLLUX_INSECURE_REGISTRIES=10.99.0.1:5000";
/// The password of PostgreSQL.
pub(crate) const PASSWORD: &str = "castor";
/// The sets in `packaging/kubernetes/examples`.
pub(crate) const EXAMPLES: [&str; 2] = ["redis", "postgres"];

/// Creates the namespaces, which enforce the Pod Security Standard "restricted".
pub(crate) fn create_namespaces(cluster: &Cluster) -> Result<()> {
    for namespace in [SYSTEM_NAMESPACE, NAMESPACE] {
        cluster.run(&format!(
            "kubectl create namespace {namespace} --dry-run=client --output yaml | kubectl apply -f -
             kubectl label namespace {namespace} pod-security.kubernetes.io/enforce=restricted"
        ))?;
    }
    Ok(())
}

pub(crate) fn install_pollux(cluster: &Cluster) -> Result<()> {
    create_namespaces(cluster)?;
    cluster.run(&format!("helm upgrade --install pollux {CHART} {HELM_FLAGS}")).map(drop)
}

pub(crate) fn create_examples(cluster: &Cluster) -> Result<()> {
    apply_examples(cluster)?;
    wait_until_settled(cluster, &EXAMPLES)
}

/// Like [`create_examples`], but does not wait.
pub(crate) fn apply_examples(cluster: &Cluster) -> Result<()> {
    cluster.run(&format!(
        "kubectl create secret generic postgres --from-literal password={PASSWORD} --dry-run=client --output yaml |
             kubectl apply -f -
         kubectl apply -f packaging/kubernetes/examples"
    ))?;
    Ok(())
}

/// Returns the condition of a set, or null.
pub(crate) fn condition<'a>(set: &'a Value, kind: &str) -> &'a Value {
    let mut conditions = set["status"]["conditions"].as_array().into_iter().flatten();
    conditions.find(|condition| condition["type"] == kind).unwrap_or(&Value::Null)
}

/// Waits until a condition of the set `name` has `status`, and a message with `text`. Returns the set.
pub(crate) fn wait_for_condition(
    cluster: &Cluster,
    name: &str,
    (kind, status): (&str, &str),
    text: &str,
) -> Result<Value> {
    eventually(&format!("{kind} of {name} is {status}"), || {
        let set = cluster.get(&format!("protectedset {name}"))?;
        let found = condition(&set, kind);
        ensure!(
            found["status"] == status && found["message"].as_str().is_some_and(|message| message.contains(text)),
            "{found}"
        );
        Ok(set)
    })
}

/// Where the replicas of a set are.
#[derive(Clone, Debug)]
pub(crate) struct Placement {
    pub(crate) primary: Node,
    pub(crate) primary_pod: String,
    pub(crate) backup: Option<Node>,
    pub(crate) failovers: u64,
    pub(crate) restarts: u64,
}

pub(crate) fn placement(cluster: &Cluster, name: &str) -> Result<Placement> {
    let status = cluster.get(&format!("protectedset {name}"))?["status"].take();
    let node = |field: &str| status[field].as_str()?.strip_prefix("node")?.parse().ok();
    Ok(Placement {
        primary: node("primary").with_context(|| format!("{name} has no primary: {status}"))?,
        primary_pod: status["primaryPod"].as_str().unwrap_or_default().into(),
        backup: node("backup"),
        failovers: status["failovers"].as_u64().unwrap_or(0),
        restarts: status["restarts"].as_u64().unwrap_or(0),
    })
}

/// Waits until the set is protected without `node`.
pub(crate) fn wait_until_protected_without(cluster: &Cluster, name: &str, node: Node) -> Result<()> {
    eventually(&format!("{name} is protected without node {node}"), || {
        let found = placement(cluster, name)?;
        ensure!(found.primary != node && found.backup.is_some_and(|backup| backup != node), "{found:?}");
        Ok(())
    })
}

/// Waits until each set is protected and ready, and all its pods are up.
pub(crate) fn wait_until_settled(cluster: &Cluster, names: &[&str]) -> Result<()> {
    for name in names {
        eventually(&format!("{name} is protected, and has a spare"), || {
            let set = cluster.get(&format!("protectedset {name}"))?;
            let status = &set["status"];
            ensure!(["Protected", "Ready"].iter().all(|kind| condition(&set, kind)["status"] == "True"), "{status}");
            // Kubernetes takes most of a minute to notice a node that is down.
            let pod = status["primaryPod"].as_str().unwrap_or_default();
            let hosts = cluster.run(&format!("timeout 10 kubectl exec {pod} -- /.pollux/bin/pollux cluster hosts"))?;
            ensure!(hosts.matches(" up ").count() == NODES.len(), "{hosts}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Starts or stops the operator.
pub(crate) fn set_operator_running(cluster: &Cluster, is_running: bool) -> Result<()> {
    let kubectl = format!("kubectl --namespace {SYSTEM_NAMESPACE}");
    cluster.run(&format!("{kubectl} scale deployment pollux-operator --replicas {}", u8::from(is_running)))?;
    let wait = match is_running {
        true => "rollout status deployment pollux-operator",
        false => "wait --for delete pod --selector app.kubernetes.io/component=operator",
    };
    cluster.run(&format!("{kubectl} {wait} --timeout 240s")).map(drop)
}
