//! The measurements in `docs/data/kubernetes.md`.

use crate::acceptance::{lose_node, restore_node};
use crate::audit::AuditMark;
use crate::clients::{Clients, Connection};
use crate::cluster::{Cluster, NODES, eventually};
use crate::installation::{self, EXAMPLES, placement};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::process::Stdio;
use std::time::{Duration, Instant};

/// How long idle requests and CPU time are counted.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// The retained events, and the records of the hosts and the workload.
const MAX_ENTRIES_PER_SET: usize = 80;

/// Powers off the node of each example's primary in turn. Any lost write or connection is an error.
pub(crate) fn power_offs(cluster: &Cluster, count: usize) -> Result<Value> {
    installation::install_pollux(cluster)?;
    installation::create_examples(cluster)?;
    let mut clients = Clients::start(cluster, &EXAMPLES)?;
    let mut rounds = Vec::new();
    for name in EXAMPLES.iter().cycle().take(count) {
        let node = placement(cluster, name)?.primary;
        let waits = lose_node(cluster, &mut clients, node)?;
        let round =
            json!({ "primary_of": name, "redis_ms": waits[0].as_millis(), "postgres_ms": waits[1].as_millis() });
        eprintln!("{}: {round}", rounds.len() + 1);
        rounds.push(round);
        restore_node(cluster, &mut clients, node)?;
    }
    clients.check(None)?;
    let entries = "kubectl get storerecords --selector pollux.dev/record=entry --no-headers | wc -l";
    let entries: usize = cluster.run(entries)?.parse()?;
    ensure!(entries <= MAX_ENTRIES_PER_SET * EXAMPLES.len(), "the stores have grown to {entries} entries");
    Ok(json!({ "acknowledged_writes": clients.write_count(), "rounds": rounds }))
}

/// Returns the objects of the example of Redis with another name, as a set or as a StatefulSet.
fn redis_as(cluster: &Cluster, kind: &str) -> Result<impl Fn(&str) -> [Value; 2]> {
    let example =
        std::fs::read_to_string(format!("{}/packaging/kubernetes/examples/redis.yaml", crate::cluster::REPOSITORY))?;
    let example = example.replace("pollux.dev/v1alpha1", "apps/v1").replace("kind: ProtectedSet", "kind: StatefulSet");
    let json = cluster.run_with_input("kubectl create --dry-run=client --output json -f -", &example)?;
    let objects: Vec<Value> = serde_json::Deserializer::from_str(&json).into_iter().collect::<Result<_, _>>()?;
    let [mut set, service] = <[Value; 2]>::try_from(objects).ok().context("the example has two objects")?;
    set["apiVersion"] = if kind == "StatefulSet" { "apps/v1" } else { "pollux.dev/v1alpha1" }.into();
    set["kind"] = kind.into();
    Ok(move |name: &str| {
        let mut objects = [set.clone(), service.clone()];
        for object in &mut objects {
            object["metadata"]["name"] = name.into();
        }
        objects[0]["spec"]["selector"]["matchLabels"]["app"] = name.into();
        objects[0]["spec"]["template"]["metadata"]["labels"]["app"] = name.into();
        objects[1]["spec"]["selector"]["app"] = name.into();
        objects
    })
}

/// Powers off the node of the same Redis in a plain StatefulSet, and tries to connect for up to `seconds`.
pub(crate) fn baseline(cluster: &Cluster, seconds: u64) -> Result<Value> {
    installation::create_namespaces(cluster)?;
    cluster.apply(redis_as(cluster, "StatefulSet")?("plain").into())?;
    let increment = |node| Connection::open(cluster, "plain", node)?.increment();
    eventually("Redis serves", || increment(NODES[0]))?;
    let node_name = cluster.get("pod plain-0")?["spec"]["nodeName"].take();
    let node = NODES.into_iter().find(|node| node_name == format!("node{node}")).context("the pod has no node")?;
    cluster.power_off(node)?;
    let started = Instant::now();
    let mut served_after_s = None;
    while served_after_s.is_none() && started.elapsed().as_secs() < seconds {
        std::thread::sleep(Duration::from_secs(5));
        served_after_s = increment(node % 3 + 1).ok().map(|_| started.elapsed().as_secs());
    }
    let pods = cluster.run("kubectl get pods --selector app=plain --no-headers")?;
    cluster.power_on(node)?;
    Ok(json!({ "waited_s": started.elapsed().as_secs(), "served_after_s": served_after_s, "pod": pods }))
}

/// The use of resources by one process.
struct Usage {
    cpu_s: f64,
    resident_mib: u64,
}

/// Returns the usage of the first process whose command line starts with `command`.
fn usage(cluster: &Cluster, command: &str) -> Result<Usage> {
    let script = format!("pid=$(pgrep -o -f '^{command}'); cut -d ' ' -f 14,15,24 /proc/$pid/stat");
    let on_node = NODES.into_iter().find_map(|node| cluster.run_on_node(node, &script, Stdio::null()).ok());
    let fields: Vec<u64> =
        on_node.context("it does not run")?.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
    let [user_ticks, system_ticks, pages] = fields[..] else { anyhow::bail!("cannot parse /proc/PID/stat") };
    Ok(Usage { cpu_s: (user_ticks + system_ticks) as f64 / 100.0, resident_mib: pages >> 8 })
}

/// Creates `count` sets with a Service each. No machine could run their pods, so the controller manager is stopped, and
/// the rig reports their StatefulSets as ready. Test 9 counts the requests of real pods.
pub(crate) fn scale(cluster: &Cluster, count: usize) -> Result<Value> {
    installation::install_pollux(cluster)?;
    cluster.run("kubectl --namespace pollux-system rollout status daemonset pollux-gateway --timeout 240s")?;
    cluster.signal_control_plane("kube-controller-manager", "STOP")?;
    let commands = ["/usr/bin/pollux-operator run", "/usr/bin/pollux-operator gateway"];
    let usages = || commands.iter().map(|command| usage(cluster, command)).collect::<Result<Vec<_>>>();
    let wait_for_count = |arguments: &str| {
        eventually(&format!("there are {count} {arguments}"), || {
            let found = cluster.run(&format!("sleep 2; kubectl get {arguments} --no-headers | wc -l"))?;
            ensure!(found.parse::<usize>()? >= count, "there are {found}");
            Ok(())
        })
    };
    let names: Vec<_> = (0..count).map(|index| format!("scale{index}")).collect();
    let objects = redis_as(cluster, "ProtectedSet")?;
    let at_start = usages()?;
    let mark = AuditMark::now(cluster)?;
    let started = Instant::now();
    cluster.apply(names.iter().flat_map(|name| objects(name)).collect())?;
    let applied_s = started.elapsed().as_secs();
    wait_for_count("endpointslices --selector pollux.dev/set")?;
    let created_s = started.elapsed().as_secs();
    let status = json!({ "replicas": 3, "readyReplicas": 3, "availableReplicas": 3 });
    let ready = |name| json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": name }, "status": status });
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": Vec::from_iter(names.iter().map(ready)) });
    cluster.run_with_input("kubectl apply --server-side --subresource status -f -", &list.to_string())?;
    cluster.run("kubectl wait --for condition=PodsReady protectedsets --all --timeout 240s")?;
    let creation = mark.requests_since(cluster)?;

    let created = usages()?;
    let mark = AuditMark::now(cluster)?;
    std::thread::sleep(IDLE_PERIOD);
    let idle = usages()?;
    let process = |index: usize| {
        json!({
            "cpu_s_to_create": created[index].cpu_s - at_start[index].cpu_s,
            "cpu_s_while_idle": idle[index].cpu_s - created[index].cpu_s,
            "resident_mib_before": at_start[index].resident_mib,
            "resident_mib": idle[index].resident_mib,
        })
    };
    Ok(json!({
        "sets": count,
        "applied_s": applied_s,
        "created_s": created_s,
        "requests_to_create": creation.0,
        "idle_s": IDLE_PERIOD.as_secs(),
        "requests_while_idle": mark.requests_since(cluster)?.0,
        "operator": process(0),
        "gateway": process(1),
    }))
}
