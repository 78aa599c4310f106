//! The ten acceptance tests. They use the examples, Redis and PostgreSQL with a volume, with default settings.
//!
//! Each test starts and ends with both examples protected, and all nodes up.

use crate::audit::AuditMark;
use crate::clients::{Clients, Connection};
use crate::cluster::{Cluster, NODES, Node, eventually};
use crate::installation::{
    self, CHART, EXAMPLES, HELM_FLAGS, SYSTEM_NAMESPACE, condition, placement, set_operator_running,
    wait_for_condition, wait_until_protected_without, wait_until_settled,
};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::thread::sleep;
use std::time::Duration;

/// How long a state must last to count as stable: longer than every timeout of the reconciler, and than its rescan.
const STABLE_PERIOD: Duration = Duration::from_secs(35);
/// How long a fault lasts: longer than the timeouts of links and heartbeats.
const FAULT_DURATION: Duration = Duration::from_secs(8);

/// How many writes a backup may have only in its memory: those of one second.
const MAX_BACKUP_LAG: u64 = 300;

pub(crate) struct Test {
    pub(crate) title: &'static str,
    pub(crate) run: fn(&Cluster) -> Result<()>,
}

pub(crate) const TESTS: [Test; 10] = [
    Test { title: "Helm installs into restricted namespaces, and bad resources say what to change", run: install },
    Test { title: "each node loses its power, and the observer follows the backup", run: power_off_each_node },
    Test { title: "each node loses its power while the operator is stopped", run: power_off_without_operator },
    Test { title: "the primary's node is cut off, and connected again", run: cut_off_primary },
    Test { title: "the API server stops, and a node fails meanwhile", run: stop_api_server },
    Test { title: "nodes are drained, a primary's pod is deleted, and Pollux is upgraded", run: hand_over },
    Test { title: "all nodes lose their power, and a volume is replaced", run: power_off_all_nodes },
    Test {
        title: "ConfigMaps, Secrets, tokens, names, probes, logs and exec survive a failover",
        run: use_pod_features,
    },
    Test { title: "an idle set writes nothing, and a deleted one leaves only its data", run: idle_and_delete },
    Test {
        title: "a chart is converted, survives, is upgraded, and goes back with its data",
        run: crate::conversion::convert_chart,
    },
];

fn install(cluster: &Cluster) -> Result<()> {
    installation::create_namespaces(cluster)?;
    let render = format!("helm template pollux {CHART} --namespace {SYSTEM_NAMESPACE}");
    let manifests = "packaging/kubernetes/pollux.yaml";
    cluster.run(&format!("helm lint --strict {CHART} --set monitoring.enabled=true --kube-version 1.34.0"))?;
    cluster.run(&format!("{render} | diff - {manifests}")).with_context(|| format!("hint: {render} > {manifests}"))?;
    cluster.run(&format!("kubectl config set-context rig --namespace {SYSTEM_NAMESPACE}"))?;
    let dry_run =
        cluster.run(&format!("kubectl apply --dry-run=server --warnings-as-errors -f {CHART}/crds -f {manifests}"));
    cluster.run("kubectl config set-context rig --namespace app")?;
    dry_run?;
    create_undecodable_service(cluster)?;
    installation::install_pollux(cluster)?;
    installation::create_examples(cluster)?;
    let table = cluster.run("kubectl get protectedsets")?;
    println!("{table}");
    ensure!(table.split_whitespace().take(6).eq(["NAME", "STATE", "PRIMARY", "BACKUP", "FAILOVERS", "AGE"]));
    Clients::start(cluster, &EXAMPLES)?.check(None)?;
    cluster.run("kubectl delete service late")?;
    check_bad_services(cluster)?;
    check_bad_resources(cluster)
}

/// Any user can create such a Service, and the operator watches those of all namespaces.
fn create_undecodable_service(cluster: &Cluster) -> Result<()> {
    let time = "9999-12-31T23:59:59Z";
    cluster.run("kubectl create service externalname late --external-name example.org")?;
    let mut nested = json!({});
    for _ in 0..200 {
        nested = json!({ "f:nested": nested });
    }
    // The API server ignores a patch that changes only such times.
    let patch = json!([
        { "op": "add", "path": "/metadata/managedFields/0/fieldsV1/f:deep", "value": nested },
        { "op": "replace", "path": "/metadata/managedFields/0/time", "value": time },
        { "op": "add", "path": "/metadata/labels/changed", "value": "yes" },
    ]);
    cluster.run(&format!("kubectl patch service late --type json --patch '{patch}'"))?;
    let service = cluster.run("kubectl get service late --show-managed-fields --output json")?;
    ensure!(service.contains(time), "the API server has not kept the time: {service}");
    ensure!(service.matches("f:nested").count() == 200, "the API server has not kept the nested fields");
    Ok(())
}

/// A Service that the operator cannot serve must not affect the others.
fn check_bad_services(cluster: &Cluster) -> Result<()> {
    let create = |name: &str, spec: Value| {
        cluster
            .apply(vec![json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec })])
    };
    let selector = json!({ "app": "redis" });
    create("redis-pollux", json!({ "ports": [{ "port": 80 }] }))?;
    create("headless", json!({ "selector": selector, "clusterIP": "None" }))?;
    wait_for_condition(cluster, "redis", ("Accepted", "False"), "redis-pollux")?;
    ensure!(cluster.get("service redis-pollux")?["metadata"]["ownerReferences"].is_null());
    let ports = Vec::from_iter((1..=101).map(|port| json!({ "name": format!("p{port}"), "port": port })));
    create("wide", json!({ "selector": selector, "ports": ports }))?;
    wait_for_condition(cluster, "redis", ("Accepted", "False"), "ports")?;
    create("good", json!({ "selector": selector, "ports": [{ "port": 6379 }] }))?;
    eventually("the good Service has endpoints", || {
        ensure!(cluster.get("endpointslice good.redis.pollux-0")?["ports"][0]["port"].is_number());
        Ok(())
    })?;
    cluster.run("kubectl delete services headless wide good redis-pollux")?;
    wait_for_condition(cluster, "redis", ("Accepted", "True"), "").map(drop)
}

/// Each case changes the example of Redis, and names the condition that must say what is wrong.
fn check_bad_resources(cluster: &Cluster) -> Result<()> {
    let mut example = cluster.get("protectedset redis")?;
    let labels = json!({ "app": "bad" });
    example["spec"]["selector"]["matchLabels"] = labels.clone();
    example["spec"]["template"]["metadata"]["labels"] = labels;
    let bad_set = |name: &str, pointer: &str, field: &str, value: Value| {
        let mut spec = example["spec"].clone();
        spec.pointer_mut(pointer).with_context(|| format!("the example lacks {pointer}"))?[field] = value;
        anyhow::Ok(
            json!({ "apiVersion": example["apiVersion"], "kind": "ProtectedSet", "metadata": { "name": name }, "spec": spec }),
        )
    };
    let error =
        cluster.apply(vec![bad_set("replicas", "", "replicas", json!(3))?]).err().context("3 replicas passed")?;
    ensure!(error.to_string().contains("spec.replicas"), "{error}");

    let pod = "/template/spec";
    let container = "/template/spec/containers/0";
    let error = cluster.apply(vec![bad_set("network", pod, "hostNetwork", json!(true))?]).err();
    let error = error.context("hostNetwork passed")?;
    ensure!(error.to_string().contains("spec.template.spec.hostNetwork"), "{error}");
    let mounts = json!([{ "name": "none", "mountPath": "/none" }]);
    let cases = [
        (bad_set("mount", container, "volumeMounts", mounts)?, "Accepted", "volumeMounts[0].name"),
        (bad_set("security", container, "securityContext", json!({}))?, "PodsReady", "allowPrivilegeEscalation"),
        (bad_set("nodes", pod, "nodeSelector", json!({ "disk": "none" }))?, "PodsReady", "has no node"),
        (bad_set("program", container, "command", json!(["missing"]))?, "Ready", "missing"),
    ];
    cluster.apply(cases.iter().map(|(set, ..)| set.clone()).collect())?;
    for (set, kind, text) in &cases {
        let name = set["metadata"]["name"].as_str().unwrap_or_default();
        let set = wait_for_condition(cluster, name, (kind, "False"), text)?;
        println!("{name}: {kind}: {}", condition(&set, kind)["message"]);
    }
    let events = cluster.run("kubectl events --for protectedset/mount")?;
    ensure!(events.contains("volumeMounts"), "{events}");
    cluster.run("kubectl delete protectedsets mount security nodes program --timeout 240s").map(drop)
}

/// Powers a node off, checks the clients of the others, and waits until the examples are protected without it. Returns
/// the longest wait of each example's clients.
pub(crate) fn lose_node(cluster: &Cluster, clients: &mut Clients<'_>, node: Node) -> Result<Vec<Duration>> {
    clients.check(None)?;
    cluster.power_off(node)?;
    clients.stop_on(node);
    let waits = clients.check(None)?;
    for name in EXAMPLES {
        wait_until_protected_without(cluster, name, node)?;
    }
    Ok(waits)
}

pub(crate) fn restore_node(cluster: &Cluster, clients: &mut Clients<'_>, node: Node) -> Result<()> {
    cluster.power_on(node)?;
    wait_until_settled(cluster, &EXAMPLES)?;
    clients.start_on(node)
}

/// Returns how often the examples have lost their memory.
fn restarts(cluster: &Cluster) -> Result<u64> {
    EXAMPLES.iter().map(|name| Ok(placement(cluster, name)?.restarts)).sum()
}

fn power_off_each_node(cluster: &Cluster) -> Result<()> {
    cluster.run(r#"kubectl patch protectedset redis --type merge --patch '{"spec": {"watch": {}}}'"#)?;
    wait_until_observed(cluster)?;
    cluster.run("kubectl rollout status statefulset redis-pollux --timeout 240s")?;
    wait_until_settled(cluster, &EXAMPLES)?;
    let mut clients = Clients::start(cluster, &EXAMPLES)?;
    let before = placement(cluster, "redis")?;
    for node in NODES {
        wait_until_observed(cluster)?;
        println!("node {node}: the longest waits were {:.2?}", lose_node(cluster, &mut clients, node)?);
        restore_node(cluster, &mut clients, node)?;
    }
    clients.check(None)?;
    ensure!(placement(cluster, "redis")?.failovers > before.failovers, "the status counts no failover");
    let events = cluster.run("kubectl events --for protectedset/redis")?;
    ensure!(events.contains("Failover"), "{events}");
    check_finding(cluster)
}

fn wait_until_observed(cluster: &Cluster) -> Result<()> {
    eventually("the backup's pod observes Redis", || {
        let status: Value = serde_json::from_str(&cluster.run("kubectl pollux status redis --json")?)?;
        let host = &status["observer"]["host"];
        ensure!(host.is_string() && *host == status["backups"][0], "{status}");
        Ok(())
    })
}

/// Deletes a program in `/tmp` while it runs, until the observer has reported that.
fn check_finding(cluster: &Cluster) -> Result<()> {
    wait_until_observed(cluster)?;
    eventually("a finding becomes an Event", || {
        let script = "cp /bin/sleep /tmp/sleep; /tmp/sleep 3 & sleep 0.2; rm /tmp/sleep; wait";
        cluster.run_with_input("kubectl pollux exec -i redis -- sh -e", script)?;
        let events = cluster.run("kubectl events --for protectedset/redis")?;
        ensure!(events.contains("runs from a deleted executable"), "{events}");
        Ok(())
    })
}

fn power_off_without_operator(cluster: &Cluster) -> Result<()> {
    let mut clients = Clients::start(cluster, &EXAMPLES)?;
    for node in NODES {
        set_operator_running(cluster, false)?;
        println!("node {node}: the longest waits were {:.2?}", lose_node(cluster, &mut clients, node)?);
        cluster.power_on(node)?;
        wait_until_settled(cluster, &EXAMPLES)?;
        clients.check(None)?;
        // The node's gateway has a new address, which only the operator can add to the Services.
        set_operator_running(cluster, true)?;
        clients.start_on(node)?;
    }
    clients.check(None).map(drop)
}

fn cut_off_primary(cluster: &Cluster) -> Result<()> {
    let clients = Clients::start(cluster, &EXAMPLES)?;
    for name in EXAMPLES {
        let node = placement(cluster, name)?.primary;
        cluster.set_connected(node, false)?;
        clients.check(Some(node))?;
        wait_until_protected_without(cluster, name, node)?;
        // The clients on that node keep asking the old primary, whose every response would repeat a value.
        sleep(FAULT_DURATION);
        cluster.set_connected(node, true)?;
        clients.check(None)?;
        wait_until_settled(cluster, &EXAMPLES)?;
    }
    Ok(())
}

fn stop_api_server(cluster: &Cluster) -> Result<()> {
    let mut clients = Clients::start(cluster, &EXAMPLES)?;
    for name in EXAMPLES {
        let node = placement(cluster, name)?.primary;
        cluster.stop_api_server()?;
        sleep(FAULT_DURATION);
        println!("without the API server, the longest waits were {:.2?}", clients.check(None)?);
        cluster.power_off(node)?;
        clients.stop_on(node);
        sleep(Duration::from_secs(1));
        let highest = clients.highest_value(name);
        sleep(FAULT_DURATION);
        ensure!(clients.highest_value(name) == highest, "{name} has failed over without a claim");
        cluster.start_api_server()?;
        clients.check(None)?;
        wait_until_protected_without(cluster, name, node)?;
        restore_node(cluster, &mut clients, node)?;
    }
    clients.check(None).map(drop)
}

fn hand_over(cluster: &Cluster) -> Result<()> {
    let clients = Clients::start(cluster, &EXAMPLES)?;
    let restarts_before = restarts(cluster)?;
    let check = |step: &str| {
        cluster
            .run("for set in redis postgres; do kubectl rollout status statefulset $set-pollux --timeout 240s; done")?;
        wait_until_settled(cluster, &EXAMPLES)?;
        println!("{step}: the longest waits were {:.2?}", clients.check(None)?);
        anyhow::Ok(())
    };
    for node in NODES {
        cluster.run(&format!("kubectl drain node{node} --ignore-daemonsets --delete-emptydir-data --timeout 240s"))?;
        for name in EXAMPLES {
            wait_until_protected_without(cluster, name, node)?;
        }
        cluster.run(&format!("kubectl uncordon node{node}"))?;
        check(&format!("drain of node {node}"))?;
    }
    for name in EXAMPLES {
        cluster.run(&format!("kubectl delete pod {} --timeout 240s", placement(cluster, name)?.primary_pod))?;
        check(&format!("deletion of the primary of {name}"))?;
    }
    cluster.run(&format!("helm upgrade pollux {CHART} {HELM_FLAGS} --set image.tag=next"))?;
    eventually("all pods have the new image", || {
        let images = cluster.run("kubectl get pods --output 'jsonpath={.items[*].spec.initContainers[0].image}'")?;
        ensure!(images.split(' ').eq(["pollux:next"; 6]), "{images}");
        Ok(())
    })?;
    let gateways = || {
        let selection = format!("pods --namespace {SYSTEM_NAMESPACE} --selector app.kubernetes.io/component=gateway");
        anyhow::Ok(cluster.get(&selection)?["items"].as_array().cloned().unwrap_or_default())
    };
    // `kubectl rollout status` would also wait for the old gateways, and so for their clients.
    eventually("the old gateways are terminating", || {
        let pods = gateways()?;
        ensure!(pods.iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_string()).count() == NODES.len());
        Ok(())
    })?;
    check("upgrade")?;
    let status = cluster.run("kubectl pollux status redis --json")?;
    ensure!(serde_json::from_str::<Value>(&status)?["has_old_runner"] == true, "{status}");
    Clients::start(cluster, &EXAMPLES)?.check(None)?;
    ensure!(restarts(cluster)? == restarts_before, "a guest was restarted");
    drop(clients);
    eventually("the old gateways have exited without their clients", || {
        ensure!(gateways()?.len() == NODES.len());
        Ok(())
    })
}

/// Returns the next value of PostgreSQL's counter, once that serves.
fn next_postgres_value(cluster: &Cluster) -> Result<u64> {
    eventually("PostgreSQL serves", || Connection::open(cluster, "postgres", NODES[0])?.increment())
}

/// Cuts the power of all nodes under load. Returns the highest value that PostgreSQL has acknowledged.
fn black_out(cluster: &Cluster) -> Result<u64> {
    let clients = Clients::start(cluster, &EXAMPLES)?;
    clients.check(None)?;
    cluster.power_off_together(&NODES)?;
    Ok(clients.highest_value("postgres"))
}

fn power_off_all_nodes(cluster: &Cluster) -> Result<()> {
    // After a handover, the copies differ.
    cluster.run("kubectl pollux switchover postgres")?;
    let acknowledged = black_out(cluster)?;
    NODES.into_iter().try_for_each(|node| cluster.power_on(node))?;
    ensure!(next_postgres_value(cluster)? > acknowledged, "PostgreSQL has lost a write");
    wait_until_settled(cluster, &EXAMPLES)?;

    let pod = placement(cluster, "postgres")?.primary_pod;
    let volume = cluster.get(&format!("pvc pollux-{pod}"))?["spec"]["volumeName"].take();
    let acknowledged = black_out(cluster)?;
    std::fs::remove_dir_all(cluster.volume_directory(volume.as_str().unwrap_or_default()).join("host"))?;
    NODES.into_iter().try_for_each(|node| cluster.power_on(node))?;
    let set = wait_for_condition(cluster, "postgres", ("Available", "False"), "recover")?;
    println!("with an empty volume: {}", condition(&set, "Available")["message"]);
    sleep(STABLE_PERIOD);
    let primary = cluster.get("protectedset postgres")?["status"]["primary"].take();
    ensure!(primary.is_null(), "PostgreSQL has started without the newest copy");
    let copies = cluster.run("kubectl pollux cluster recover postgres --json")?;
    let newest: Value = serde_json::from_str(copies.lines().next().unwrap_or_default())?;
    cluster.run(&format!("kubectl pollux cluster recover postgres --yes --from {}", newest["host"]))?;
    let recovered = next_postgres_value(cluster)? - 1;
    println!("{acknowledged} writes were acknowledged, and the backup has {recovered}");
    ensure!(recovered + MAX_BACKUP_LAG >= acknowledged, "the backup's copy lacks too much");
    wait_until_settled(cluster, &EXAMPLES)
}

/// Runs a shell command in the guest of the set `features`.
fn in_guest(cluster: &Cluster, script: &str) -> Result<String> {
    cluster.run_with_input("kubectl pollux exec -i features -- sh -e", script)
}

fn wait_for_output(goal: &str, expected: &str, mut run: impl FnMut() -> Result<String>) -> Result<()> {
    eventually(goal, || {
        let output = run()?;
        ensure!(output.contains(expected), "expected {expected:?} in {output:?}");
        Ok(())
    })
}

/// Changes the ConfigMap and the Secret to `value`, and uses everything else once.
fn check_pod_features(cluster: &Cluster, value: &str) -> Result<()> {
    let pod = placement(cluster, "features")?.primary_pod;
    // Kubelet would otherwise update the files within a minute.
    cluster.run(&format!(
        r#"kubectl patch configmap features --patch '{{"data": {{"colour": "{value}"}}}}'
           kubectl patch secret features --patch '{{"stringData": {{"password": "{value}"}}}}'
           kubectl annotate --overwrite pods --selector pollux.dev/set=features changed={value}"#
    ))?;
    let read_files = || in_guest(cluster, "cat /etc/features/colour /etc/secret/password");
    wait_for_output("the guest has the new files", &value.repeat(2), read_files)?;
    ensure!(in_guest(cluster, "touch /etc/features/other").is_err(), "the guest can write to a ConfigMap");

    let read_token = "cat /var/run/secrets/kubernetes.io/serviceaccount/token";
    let token = cluster.run(&format!("kubectl exec {pod} -- {read_token}"))?;
    wait_for_output("the guest has the token of its pod", &token, || in_guest(cluster, read_token))?;
    let as_guest = format!("kubectl --token {token}");
    ensure!(cluster.run(&format!("{as_guest} auth whoami"))?.contains("system:serviceaccount:app:default"));
    ensure!(cluster.run(&format!("{as_guest} get storerecords")).is_err(), "the guest can read the store");

    let ping = "redis-cli -h redis ping; redis-cli -h features-0.features -p 6380 ping";
    wait_for_output("the guest reaches Services by their short names", "PONG\nPONG", || in_guest(cluster, ping))?;
    let logs = || cluster.run(&format!("kubectl logs {pod}"));
    wait_for_output("the pod has the guest's output", "starting as 999 on features-0 with first and red", logs)?;
    let metrics = cluster.run(&format!("kubectl get --raw /api/v1/namespaces/app/pods/{pod}:7879/proxy/metrics"))?;
    ensure!(metrics.contains("pollux_workload_protected"), "{metrics}");

    in_guest(cluster, "touch /tmp/unready")?;
    wait_for_condition(cluster, "features", ("Available", "False"), "readiness probe")?;
    let endpoints =
        "kubectl get endpointslice features.features.pollux-0 --output 'jsonpath={.endpoints[*].conditions}'";
    wait_for_output("the Service has no endpoint that is ready", "false", || cluster.run(endpoints))?;
    in_guest(cluster, "rm /tmp/unready")?;
    wait_for_condition(cluster, "features", ("Available", "True"), "").map(drop)
}

fn use_pod_features(cluster: &Cluster) -> Result<()> {
    cluster.run("kubectl apply -f crates/dev/rig/manifests/features.yaml")?;
    wait_until_settled(cluster, &["features"])?;
    check_pod_features(cluster, "green")?;
    let node = placement(cluster, "features")?.primary;
    cluster.power_off(node)?;
    wait_until_protected_without(cluster, "features", node)?;
    cluster.power_on(node)?;
    wait_until_settled(cluster, &["features", "redis", "postgres"])?;
    check_pod_features(cluster, "blue")?;

    ensure!(placement(cluster, "features")?.restarts == 0, "the guest was restarted");
    let logs = || cluster.run("kubectl pollux logs features -n app");
    in_guest(cluster, "touch /tmp/dead")?;
    wait_for_output("the liveness probe has restarted the guest, with the new files", "first and blue", logs)?;
    let patch = r#"[{"op": "replace", "path": "/spec/template/spec/containers/0/env/1", "value": {"name": "WORD", "value": "second"}}]"#;
    cluster.run(&format!("kubectl patch protectedset features --type json --patch '{patch}'"))?;
    wait_for_output("the guest has the new template", "second and blue", logs)?;
    wait_for_condition(cluster, "features", ("Applied", "True"), "")?;

    // Without a request, each pod would need two free cores.
    let resources = json!({ "limits": { "memory": "96Mi", "cpu": 2 }, "requests": { "cpu": "50m" } });
    let patch = json!([
        { "op": "replace", "path": "/spec/template/spec/containers/0/resources", "value": resources },
        { "op": "add", "path": "/spec/protection/parallelThreads", "value": 2 },
    ]);
    cluster.run(&format!("kubectl patch protectedset features --type json --patch '{patch}'"))?;
    wait_for_output("the guest has less memory", "98304 kB", || in_guest(cluster, "grep MemTotal /proc/meminfo"))?;
    cluster.run("kubectl rollout status statefulset features-pollux --timeout 240s")?;
    wait_until_settled(cluster, &["features"])?;
    wait_for_output("the guest has two CPUs", "0-1", || in_guest(cluster, "cat /sys/devices/system/cpu/online"))?;
    wait_for_condition(cluster, "features", ("ParallelThreads", "True"), "2 threads")?;
    in_guest(cluster, "echo kept > /tmp/memory")?;
    let node = placement(cluster, "features")?.primary;
    cluster.power_off(node)?;
    wait_until_protected_without(cluster, "features", node)?;
    cluster.power_on(node)?;
    wait_until_settled(cluster, &["features", "redis", "postgres"])?;
    wait_for_output("the guest has kept its memory", "kept", || in_guest(cluster, "cat /tmp/memory"))?;

    // Without its account, the set could not fail over.
    cluster.run("kubectl delete rolebindings,secrets --selector pollux.dev/set=features")?;
    wait_for_output("the operator has restored the account", "secret/features-pollux", || {
        cluster.run("kubectl get secrets --selector pollux.dev/set=features --output name")
    })?;
    let pod = placement(cluster, "features")?.primary_pod;
    eventually("the set hands over", || cluster.run("kubectl pollux switchover features"))?;
    eventually("the status has the new primary", || {
        ensure!(placement(cluster, "features")?.primary_pod != pod);
        Ok(())
    })?;

    // All files of the set end with its pods.
    cluster.run("kubectl delete pods --selector pollux.dev/set=features --timeout 240s")?;
    wait_for_output("the guest runs again", "PONG", || in_guest(cluster, "redis-cli -p 6380 ping"))?;
    cluster.run("kubectl delete -f crates/dev/rig/manifests/features.yaml --timeout 240s").map(drop)
}

fn idle_and_delete(cluster: &Cluster) -> Result<()> {
    // The pods and the operator first report the end of the last test.
    sleep(FAULT_DURATION);
    let mark = AuditMark::now(cluster)?;
    sleep(2 * STABLE_PERIOD);
    let requests = mark.requests_since(cluster)?;
    println!("requests of two idle sets in {:?}: {:?}", 2 * STABLE_PERIOD, requests.0);
    ensure!(requests.writes().is_empty() && requests.count("pod dry-run") > 0);

    let value = next_postgres_value(cluster)?;
    cluster.run("kubectl scale protectedsets redis postgres --replicas 0")?;
    for name in EXAMPLES {
        wait_for_condition(cluster, name, ("Available", "False"), "spec.replicas is 0")?;
    }
    installation::create_examples(cluster)?;
    ensure!(next_postgres_value(cluster)? == value + 1, "a stop has changed the data");

    let primary_pod = placement(cluster, "postgres")?.primary_pod;
    let replaced = if primary_pod == "postgres-pollux-0" { "postgres-pollux-1" } else { "postgres-pollux-0" };
    let replaced_node = cluster.run(&format!("kubectl get pod {replaced} --output jsonpath={{.spec.nodeName}}"))?;
    cluster.run("kubectl delete -f packaging/kubernetes/examples --timeout 240s; kubectl delete secret postgres")?;
    let kinds =
        "all,pvc,secrets,roles,rolebindings,pdb,endpointslices,controllerrevisions,storerecords,serviceaccounts";
    eventually("only the claims of the volumes are left", || {
        let left = cluster.run(&format!("kubectl get {kinds} --output name"))?;
        let claims = (0..3).map(|index| format!("persistentvolumeclaim/pollux-postgres-pollux-{index}\n"));
        ensure!(left == claims.collect::<String>() + "serviceaccount/default", "{left}");
        Ok(())
    })?;
    cluster.run(&format!("kubectl delete pvc pollux-{replaced}"))?;
    // Without a claim, the pod could get the node of another pod's local volume, and that pod would never get a node.
    let other_nodes = format!("--selector kubernetes.io/hostname!={replaced_node}");
    cluster.run(&format!("kubectl cordon {other_nodes}"))?;
    installation::apply_examples(cluster)?;
    // This pod would create a new workload if it did not wait for the others.
    eventually(&format!("{replaced} runs"), || {
        let pod = cluster.get(&format!("pod {replaced}"))?;
        ensure!(pod["status"]["phase"] == "Running", "{}", pod["status"]);
        Ok(())
    })?;
    cluster.run(&format!("kubectl uncordon {other_nodes}"))?;
    installation::wait_until_settled(cluster, &EXAMPLES)?;
    ensure!(next_postgres_value(cluster)? == value + 2, "a new set has not continued with the data of the old one");
    let logs = cluster.run("kubectl pollux logs postgres 2>&1")?;
    ensure!(logs.rsplit("starting PostgreSQL").next().is_some_and(|run| run.contains("was shut down")), "{logs}");
    Ok(())
}
