//! The test of a chart's way into a set and back. It uses the chart of the guide, in a namespace of its own.

use crate::cluster::{Cluster, NAMESPACE, NODES, eventually};
use crate::installation::{EXAMPLES, REGISTRY_VARIABLES, placement, wait_until_protected_without, wait_until_settled};
use anyhow::{Context, Result, ensure};
use std::process::Stdio;
use std::time::{Duration, Instant};

const UPGRADE: &str =
    "helm upgrade --install cache packaging/kubernetes/examples/chart --reset-values --wait --timeout 240s";
const CONVERT: &str = "--post-renderer pollux";
/// The namespace controller waits five seconds between its passes. Without the pods' help, it waits over five minutes.
const MAX_NAMESPACE_DELETION: Duration = Duration::from_secs(120);

pub(crate) fn convert_chart(cluster: &Cluster) -> Result<()> {
    cluster.run("kubectl create namespace chart; kubectl config set-context rig --namespace chart")?;
    Chart { cluster }.go_there_and_back()?;
    cluster.run(&format!("kubectl config set-context rig --namespace {NAMESPACE}"))?;
    wait_until_settled(cluster, &EXAMPLES)
}

struct Chart<'a> {
    cluster: &'a Cluster,
}

impl Chart<'_> {
    fn go_there_and_back(&self) -> Result<()> {
        self.cluster.run(r#"helm plugin install "$HOME/kubectl-pollux""#)?;
        self.upgrade("")?;
        self.check_counter(1)?;
        self.check_refusals()?;

        self.upgrade(CONVERT)?;
        self.expect("get message", "first")?;
        self.check_counter(2)?;
        wait_until_settled(self.cluster, &["cache"])?;
        self.check_pod_features()?;
        self.expect_failure("helm rollback cache 1", "kubectl pollux release cache")?;
        self.check_counter(3)?;
        self.lose_and_drain_nodes()?;

        self.upgrade(&format!("{CONVERT} --set message=second"))?;
        self.expect("get message", "second")?;
        self.expect("get stops", "2")?;
        self.check_counter(6)?;
        ensure!(self.in_guest("test -e /work/kept").is_err(), "the emptyDir has outlived its template");

        self.cluster.run("timeout 240 kubectl pollux release cache")?;
        self.cluster.run("helm rollback cache 1 --wait --timeout 240s")?;
        self.check_counter(7)?;
        // The set's own claims still have the older data.
        self.upgrade(CONVERT)?;
        self.check_counter(8)?;

        let started = Instant::now();
        self.cluster.run("kubectl delete namespace chart --timeout 600s")?;
        println!("the namespace was deleted in {:.0?}", started.elapsed());
        ensure!(started.elapsed() < MAX_NAMESPACE_DELETION, "the pods have delayed the deletion");
        Ok(())
    }

    fn upgrade(&self, flags: &str) -> Result<()> {
        let started = Instant::now();
        self.cluster.run(&format!("{REGISTRY_VARIABLES} {UPGRADE} {flags}"))?;
        println!("helm upgrade {flags}: {:.0?}", started.elapsed());
        Ok(())
    }

    fn expect_failure(&self, script: &str, text: &str) -> Result<()> {
        let error = self.cluster.run(script).err().with_context(|| format!("`{script}` has succeeded"))?;
        ensure!(error.to_string().contains(text), "{error}");
        Ok(())
    }

    /// Sends one command through the Service. Only the connection is repeated, since kube-proxy follows with a delay.
    fn request(&self, command: &str) -> Result<String> {
        let ip = self.cluster.run("kubectl get service cache --output 'jsonpath={.spec.clusterIP}'")?;
        let client = format!("timeout 10 redis-cli -e -h {ip}");
        let node = eventually("a node reaches the Service", || {
            let responds = |node: &_| self.cluster.run_on_node(*node, &format!("{client} ping"), Stdio::null()).is_ok();
            NODES.into_iter().find(responds).context("no node does")
        })?;
        Ok(self.cluster.run_on_node(node, &format!("{client} {command}"), Stdio::null())?.trim().into())
    }

    fn expect(&self, command: &str, expected: &str) -> Result<()> {
        let response = self.request(command)?;
        ensure!(response == expected, "`{command}` has returned {response:?}, and not {expected:?}");
        Ok(())
    }

    /// Each step must find the write of the one before.
    fn check_counter(&self, step: u32) -> Result<()> {
        self.expect("incr step", &step.to_string())
    }

    fn in_guest(&self, script: &str) -> Result<String> {
        self.cluster.run_with_input("kubectl pollux exec -i cache -- sh -e", script)
    }

    /// Neither the conversion's refusal nor that of the API server may touch the running pod.
    fn check_refusals(&self) -> Result<()> {
        let identity = "kubectl get pod cache-0 --output 'jsonpath={.metadata.uid} {.metadata.deletionTimestamp}'";
        let before = self.cluster.run(identity)?;
        let volume = "--set volumes[0].name=node,volumes[0].hostPath.path=/tmp";
        self.expect_failure(&format!("{UPGRADE} {CONVERT} {volume}"), "volumes[2].hostPath")?;
        let change_kind = "sed 's,apps/v1,pollux.dev/v1alpha1,; s,StatefulSet,ProtectedSet,'";
        let upgrade = UPGRADE.replace("packaging/kubernetes/examples/chart", "$HOME/edited");
        let script = format!(
            "cp -r packaging/kubernetes/examples/chart $HOME/edited
             {change_kind} -i $HOME/edited/templates/cache.yaml
             {upgrade} {volume}"
        );
        self.expect_failure(&script, "the files of a node cannot move")?;
        let retain = |policy: &str, owner: &str| {
            let patch =
                format!(r#"{{"spec": {{"persistentVolumeClaimRetentionPolicy": {{"whenDeleted": "{policy}"}}}}}}"#);
            self.cluster.run(&format!("kubectl patch statefulset cache --patch '{patch}'"))?;
            eventually("the claim has its new owner", || {
                let owners = "kubectl get pvc data-cache-0 --output 'jsonpath={.metadata.ownerReferences[*].name}'";
                ensure!(self.cluster.run(owners)? == owner);
                Ok(())
            })
        };
        retain("Delete", "cache")?;
        self.expect_failure(&format!("{UPGRADE} {CONVERT}"), "would be deleted with its StatefulSet")?;
        retain("Retain", "")?;
        ensure!(self.cluster.run(identity)? == before, "the pod has changed");
        Ok(())
    }

    fn check_pod_features(&self) -> Result<()> {
        let name = self.in_guest("cat /work/name")?;
        ensure!(name == "cache-0.cache-headless.chart.svc.cluster.local", "the sidecar has written {name:?}");
        // The file is larger than the workload's memory.
        self.in_guest("dd if=/dev/zero of=/work/large bs=1M count=300; rm /work/large; touch /work/kept")?;
        let process = self.request("info server")?;
        let run_id = process.lines().find(|line| line.starts_with("run_id")).context("Redis has no run ID")?;
        // The command may end with its container.
        let _ = self.in_guest("redis-cli shutdown");
        eventually("the container has restarted", || {
            ensure!(!self.request("info server")?.contains(run_id));
            Ok(())
        })?;
        self.in_guest("test -e /work/kept").context("the restart has erased the emptyDir")?;
        let policies = self.cluster.run("kubectl get networkpolicies --selector pollux.dev/set=cache --output yaml")?;
        ensure!(policies.contains("port: 6379"), "the pods have no policy: {policies}");
        Ok(())
    }

    fn lose_and_drain_nodes(&self) -> Result<()> {
        let cluster = self.cluster;
        let before = placement(cluster, "cache")?;
        cluster.power_off(before.primary)?;
        wait_until_protected_without(cluster, "cache", before.primary)?;
        self.check_counter(4)?;
        cluster.power_on(before.primary)?;
        wait_until_settled(cluster, &["cache"])?;
        let node = placement(cluster, "cache")?.primary;
        let pods = "--pod-selector pollux.dev/set=cache";
        cluster.run(&format!("kubectl drain node{node} {pods} --delete-emptydir-data --timeout 240s"))?;
        wait_until_protected_without(cluster, "cache", node)?;
        self.check_counter(5)?;
        cluster.run(&format!("kubectl uncordon node{node}"))?;
        self.in_guest("test -e /work/kept").context("the emptyDir has not moved with the workload")?;
        wait_until_settled(cluster, &["cache"])
    }
}
