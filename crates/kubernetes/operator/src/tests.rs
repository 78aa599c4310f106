//! Tests of what the operator derives from a set. `pollux-rig` tests it on a real cluster.

mod conversion;
mod neighbours;
mod pod_features;

use crate::conflicts::{self, Neighbours};
use crate::endpoints::{GatewayPod, Services};
use crate::fields::Refusal;
use crate::objects::{self, Installation, Owner};
use crate::ports::{GuestPort, PortTable, RESERVATION_S, SetName};
use crate::workload::Workload;
use pollux_api::spec::Machine;
use pollux_kubernetes::SetStatus;
use pollux_kubernetes::pod::PodConfig;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;

const DEFINITION: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../packaging/helm/pollux/crds/protectedsets.json");
const CONTAINER: &str = "/spec/template/spec/containers/0";

/// A StatefulSet as `kubectl get -o json` prints it, with the defaults filled in.
fn example() -> Value {
    let container = json!({
        "name": "db",
        "image": "postgres:17",
        "args": ["-c", "port=$(PORT)"],
        "env": [
            { "name": "PORT", "value": "5432" },
            { "name": "NAME", "valueFrom": { "fieldRef": { "fieldPath": "metadata.name" } } },
            { "name": "MIB", "valueFrom": { "resourceFieldRef": { "resource": "limits.memory", "divisor": "1Mi" } } },
        ],
        "ports": [{ "name": "sql", "containerPort": 5432, "protocol": "TCP" }],
        "resources": { "limits": { "memory": "511Mi" } },
        "volumeMounts": [
            { "name": "data", "mountPath": "/data", "subPath": "pg" },
            { "name": "config", "mountPath": "/etc/db" },
            { "name": "run", "mountPath": "/run/db" },
        ],
        "livenessProbe": { "exec": { "command": ["sh", "-c", "check $(PORT) $(id -u)"] }, "initialDelaySeconds": 5 },
        "startupProbe": { "tcpSocket": { "port": "sql" }, "failureThreshold": 30 },
        "readinessProbe": { "httpGet": { "path": "/ready", "port": 8080, "scheme": "HTTP" }, "successThreshold": 2 },
        "terminationMessagePath": "/dev/termination-log",
    });
    let volumes = json!([{ "name": "config", "configMap": { "name": "db" } }, { "name": "run", "emptyDir": {} }]);
    let claim = json!({ "accessModes": ["ReadWriteOnce"], "volumeMode": "Filesystem", "resources": { "requests": { "storage": "8Gi" } } });
    json!({ "spec": {
        "replicas": 1,
        "serviceName": "db",
        "selector": { "matchLabels": { "app": "db" } },
        "updateStrategy": { "type": "RollingUpdate", "rollingUpdate": { "partition": 0 } },
        "persistentVolumeClaimRetentionPolicy": { "whenDeleted": "Retain", "whenScaled": "Retain" },
        "template": {
            "metadata": { "labels": { "app": "db", "team": "a" } },
            "spec": { "containers": [container], "volumes": volumes, "restartPolicy": "Always", "hostNetwork": false },
        },
        "volumeClaimTemplates": [{ "metadata": { "name": "data" }, "spec": claim }],
    } })
}

fn accept(set: &Value) -> Result<Workload, Vec<Refusal>> {
    Workload::new(&owner().set_name(), set)
}

/// Returns the example with these fields in its pod.
fn with_pod(fields: Value) -> Value {
    let mut set = example();
    for (name, value) in fields.as_object().expect("the fields are an object") {
        set["spec"]["template"]["spec"][name] = value.clone();
    }
    set
}

fn pods_of(workload: &Workload, installation: &Installation) -> Value {
    json!(objects::stateful_set(&owner(), workload, installation, objects::claim_template(workload, &[]), true))
}

fn workload() -> Workload {
    accept(&example()).expect("accept the example")
}

fn owner() -> Owner {
    Owner { namespace: "app".into(), name: "db".into(), uid: "0123456789".into() }
}

fn installation(image: &str) -> Installation {
    let image_pull_policy = "Never".into();
    Installation {
        image: image.into(),
        image_pull_policy,
        registry_env: Vec::new(),
        gateway_secret: vec![2],
        seed: vec![1],
    }
}

fn stateful_set_json(installation: &Installation) -> Value {
    pods_of(&workload(), installation)
}

fn pod_config(stateful_set: &Value) -> PodConfig {
    let variables = stateful_set.pointer(&format!("{CONTAINER}/env")).and_then(Value::as_array).expect("find env");
    let variable =
        variables.iter().find(|variable| variable["name"] == "POLLUX_POD_CONFIG").expect("find the configuration");
    let text = variable["value"].as_str().expect("it is text");
    assert!(!text.contains('$'), "kubelet would expand it");
    serde_json::from_str(text).expect("parse the configuration")
}

#[test]
fn reference_schema_matches_the_code() {
    let expected = serde_json::to_string_pretty(&crate::schema::definition()).expect("print the definition") + "\n";
    if std::env::var_os("POLLUX_BLESS").is_some() {
        std::fs::write(DEFINITION, &expected).expect("write the definition");
    }
    let committed = std::fs::read_to_string(DEFINITION).expect("read the definition");
    assert!(committed == expected, "hint: POLLUX_BLESS=1 cargo test -p pollux-operator reference");
}

#[test]
fn stateful_set_maps_onto_one_specification() {
    let stateful_set = stateful_set_json(&installation("pollux:1"));
    let PodConfig { spec, containers, pods, subdomain, .. } = pod_config(&stateful_set);
    assert_eq!((spec.memory_bytes(), pods, containers[0].has_command), (512 << 20, 3, false));
    assert_eq!(subdomain.as_deref(), Some("db"));
    let health = spec.containers()[0].health.clone().expect("the liveness probe is the health check");
    assert_eq!((&*health.command[2], health.start_period.0.as_secs()), ("check 5432 $(id -u)", 305));
    let readiness_probe = containers[0].readiness_probe.clone().expect("find the probe");
    assert_eq!(readiness_probe.check.http.expect("it uses HTTP").to_string(), "8080/ready");
    let Machine::Native(native) = spec.machine else { panic!("the machine is native") };
    let mounts = Vec::from_iter(native.volumes.iter().map(|volume| (volume.ephemeral, &*volume.mounts[1].target)));
    assert_eq!(mounts, [(false, "/data"), (true, "/run/db")]);
    assert_eq!(containers[0].mounts[0].target, "/etc/db");

    let at = |path: &str| stateful_set.pointer(path).expect(path).to_string();
    assert_eq!(at("/spec/template/metadata/labels"), r#"{"pollux.dev/set":"db","team":"a"}"#);
    assert_eq!(at("/spec/volumeClaimTemplates/0/spec/resources/requests/storage"), r#""14720Mi""#);
    assert_eq!(at(&format!("{CONTAINER}/resources/requests/memory")), r#""639Mi""#);
    assert_eq!([1, 2].map(|index| at(&format!("{CONTAINER}/env/{index}/value"))), [r#""db-0""#, r#""511""#]);
    assert_eq!(at("/metadata/name"), r#""db-pollux""#, "a rollback needs the set's own name");
    assert_eq!(stateful_set.pointer(&format!("{CONTAINER}/livenessProbe")), None, "it would kill all three pods");
}

#[test]
fn upgrade_of_pollux_replaces_the_pods_and_keeps_the_revision() {
    let [old, new] = ["pollux:1", "pollux:2"].map(|image| stateful_set_json(&installation(image)));
    assert_ne!(old["spec"]["template"], new["spec"]["template"]);
    assert_eq!(pod_config(&old).revision, pod_config(&new).revision);
    let mut changed = example();
    changed["spec"]["template"]["metadata"]["annotations"] = json!({ "restartedAt": "now" });
    assert_ne!(objects::revision(&owner(), &accept(&changed).expect("accept it")), pod_config(&old).revision);
}

#[test]
fn change_of_a_table_of_pollux_gives_a_new_revision() {
    let revision = |set: &Value| objects::revision(&owner(), &accept(set).expect("accept the set"));
    for (table, content) in [("protection", json!({ "failureTimeout": "2s" })), ("watch", json!({}))] {
        let mut changed = example();
        changed["spec"][table] = content;
        assert_ne!(revision(&changed), revision(&example()), "the pods would ignore {table}");
    }
}

#[test]
fn field_that_cannot_be_honoured_is_refused_by_name() {
    let pod = "/spec/template/spec";
    let cases = [
        (pod, "hostNetwork", json!(true), "spec.template.spec.hostNetwork: "),
        (pod, "fieldOfTheFuture", json!(1), "spec.template.spec.fieldOfTheFuture: "),
        (pod, "volumes", json!([{ "name": "a", "hostPath": { "path": "/" } }]), "volumes[0].hostPath: "),
        (pod, "volumes", json!([]), "volumeMounts[1].name: no volume"),
        ("/spec", "selector", json!({ "matchLabels": { "app": "x" } }), "spec.selector: "),
        ("/spec", "ordinals", json!({ "start": 1 }), "spec.ordinals.start: "),
        ("/spec", "persistentVolumeClaimRetentionPolicy", json!({ "whenDeleted": "Delete" }), "never deletes data"),
        ("/spec", "protection", json!({ "failureTimeout": "soon" }), "spec.protection.failureTimeout: "),
        ("/spec", "protection", json!({ "failureTimeout": "1ms" }), "spec.protection"),
        ("/spec", "protection", json!({ "strategy": "other" }), "spec.protection.strategy: "),
        (CONTAINER, "resources", json!({ "limits": { "cpu": "many" } }), "limits.cpu: "),
        ("/spec/volumeClaimTemplates/0/spec", "volumeMode", json!("Block"), "[0].spec.volumeMode: "),
        (CONTAINER, "securityContext", json!({ "privileged": true }), "containers[0].securityContext.privileged: "),
        (CONTAINER, "resources", json!({ "limits": { "nvidia.com/gpu": 1 } }), "limits.nvidia.com/gpu: "),
        (CONTAINER, "resources", json!({ "limits": { "memory": "1Ti" } }), "limits.memory: "),
        (CONTAINER, "resources", json!({ "limits": { "memory": "much" } }), "limits.memory: "),
        (CONTAINER, "ports", json!([{ "containerPort": 7877 }]), "ports[0].containerPort: "),
        (CONTAINER, "lifecycle", json!({ "preStop": { "httpGet": { "port": 1 } } }), "lifecycle.preStop.httpGet: "),
        (
            pod,
            "initContainers",
            json!([{ "name": "a", "securityContext": { "privileged": true } }]),
            "[0].securityContext",
        ),
        ("/spec", "replicas", json!(3), "spec.replicas: "),
        (CONTAINER, "ports", json!([]), "startupProbe.tcpSocket.port: "),
        (CONTAINER, "livenessProbe", json!({ "grpc": { "port": 1 } }), "livenessProbe.grpc: "),
    ];
    for (parent, field, value, expected) in cases {
        let mut set = example();
        set.pointer_mut(parent).expect(parent)[field] = value;
        let refusals = accept(&set).expect_err(field);
        assert!(refusals[0].to_string().contains(expected), "{field}: {}", refusals[0]);
    }
}

#[test]
fn ports_are_distinct_and_stable_until_they_are_released() {
    let set = |index: u16| SetName { namespace: format!("app{}", index / 20), name: format!("set{index}") };
    let wanted = BTreeSet::from_iter((1..=100).map(|number| GuestPort { number, is_udp: number % 2 == 0 }));
    let mut table = PortTable::default();
    let first = table.assign(&set(0), &wanted, 0).expect("assign the ports");
    for index in 1..100 {
        table.assign(&set(index), &wanted, 0).expect("assign the ports");
    }
    assert_eq!(table.targets.len(), 10_000);
    assert_eq!(PortTable::parse(&table.to_data()), table);
    assert_eq!(table.assign(&set(0), &wanted, 0), Some(first));
    assert_eq!(table.clone().assign(&set(100), &wanted, 0), None);
    table.assign(&set(0), &BTreeSet::new(), 0);
    assert_eq!(
        table.clone().assign(&SetName { name: "more".into(), ..set(20) }, &wanted, RESERVATION_S),
        None,
        "its namespace is full"
    );
    assert!(table.assign(&set(100), &wanted, RESERVATION_S).is_some());
}

#[test]
fn released_port_stays_with_its_namespace_for_a_while() {
    let wanted = BTreeSet::from([GuestPort { number: 5432, is_udp: false }]);
    let owner = SetName { namespace: "app".into(), name: "db".into() };
    let mut table = PortTable::default();
    let released = table.assign(&owner, &wanted, 0);
    table.assign(&owner, &BTreeSet::new(), 0);
    assert!(table.targets.is_empty());
    // The operator may restart meanwhile.
    let table = PortTable::parse(&table.to_data());
    // Anyone can compute a name that is given this port.
    let mut names = (0..1_000_000).map(|index| SetName { namespace: "other".into(), name: format!("set{index}") });
    let other = names.find(|set| PortTable::default().assign(set, &wanted, 0) == released).expect("find a name");
    let early = table.clone().assign(&other, &wanted, RESERVATION_S - 1);
    assert!(early.is_some() && early != released);
    assert_eq!(table.clone().assign(&other, &wanted, RESERVATION_S), released);
    assert_eq!(table.clone().assign(&owner, &wanted, 1), released);
}

#[test]
fn namespace_cannot_reserve_all_ports() {
    let set = SetName { namespace: "app".into(), name: "db".into() };
    let ports =
        |first: u16| BTreeSet::from_iter((first..first + 1500).map(|number| GuestPort { number, is_udp: false }));
    let mut table = PortTable::default();
    table.assign(&set, &ports(1), 0).expect("assign the ports");
    table.assign(&set, &BTreeSet::new(), 0);
    assert_eq!(table.clone().assign(&set, &ports(2000), 1), None);
    assert!(table.assign(&set, &ports(2000), RESERVATION_S).is_some());
}

#[test]
fn pods_trust_only_the_key_that_the_gateways_use_for_their_own_set() {
    let installation = installation("pollux:1");
    let trusted = pod_config(&stateful_set_json(&installation)).gateway_key;
    let key = |namespace: &str, name: &str| {
        let set = SetName { namespace: namespace.into(), name: name.into() };
        set.gateway_key(&installation.gateway_secret).public.to_string()
    };
    assert_eq!(trusted, key("app", "db"));
    assert!(trusted != key("other", "db") && trusted != key("app", "other"));
}

#[test]
fn variables_cannot_make_a_probe_huge() {
    let with_probe = |word: &str| {
        let mut set = example();
        let container = set.pointer_mut(CONTAINER).expect("find the container");
        let variable = |name: &str, part: &str| json!({ "name": name, "value": part.repeat(1000) });
        container["env"] =
            json!([variable("A", "$(B)"), variable("B", "$(C)"), variable("C", "$(D)"), variable("D", "x")]);
        container["livenessProbe"] = json!({ "exec": { "command": [word] } });
        accept(&set)
    };
    with_probe("$(A)").expect("a value is not expanded again");
    let refusals = with_probe(&"$(A)".repeat(1000)).expect_err("the command is too long");
    assert!(refusals[0].to_string().contains("livenessProbe.exec.command: it is too long"), "{}", refusals[0]);
}

#[test]
fn services_lead_to_the_gateway_of_each_node_and_a_headless_one_to_a_cluster_address() {
    let service = |name: &str, ip: &str, selector: Value, owners: Value| {
        let ports = json!([{ "name": "a", "port": 80, "targetPort": "sql" }]);
        let spec = json!({ "clusterIP": ip, "selector": selector, "ports": ports });
        let metadata = json!({ "name": name, "ownerReferences": owners });
        Arc::new(serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).expect("parse the Service"))
    };
    let all = [
        service("plain", "10.96.0.5", json!({ "app": "db" }), json!([])),
        service("headless", "None", json!({ "app": "db" }), json!([])),
        service("other", "10.96.0.6", json!({ "app": "web" }), json!([])),
        service("db-pollux", "10.96.0.7", Value::Null, json!(owner().metadata("").owner_references)),
    ];
    let owner = owner();
    let workload = workload();
    let neighbours = |services: &[Arc<_>]| Neighbours { services: services.into(), ..Neighbours::default() };
    let services = Services::new(&owner, &workload, &neighbours(&all));
    assert_eq!(json!(services.wanted_own())["spec"]["ports"][0]["port"], 5432);
    let gateway_ports = services.guest_ports().into_iter().zip([20_001]).collect();
    let gateways = [GatewayPod { node: "n1".into(), ip: [10, 244, 1, 2].into() }];
    let slices = Vec::from_iter(services.slices(&gateways, &gateway_ports, false).iter().map(|slice| json!(slice)));
    let [plain, headless, own] = &slices[..] else { panic!("three slices") };
    assert_eq!(plain["ports"], json!([{ "name": "a", "port": 20_001, "protocol": "TCP" }]));
    assert_eq!(plain["endpoints"][0]["hints"]["forNodes"][0]["name"], "n1");
    assert_eq!(plain["endpoints"][0]["conditions"]["ready"], false);
    assert_eq!(headless["endpoints"][0]["addresses"][0], "10.96.0.7");
    assert_eq!(headless["endpoints"][0]["hostname"], "db-0");
    assert_eq!(own["endpoints"][0]["addresses"][0], "10.244.1.2");
    assert_eq!(Services::new(&owner, &workload, &neighbours(&all[..1])).wanted_own(), None);
    assert_eq!(services.slices(&gateways, &Default::default(), true)[0].ports, Some(Vec::new()));
}

#[test]
fn long_list_is_refused() {
    let mut set = example();
    let mount = |index| json!({ "name": "run", "mountPath": format!("/{index}"), "subPath": format!("{index}") });
    set.pointer_mut(CONTAINER).expect("find the container")["volumeMounts"] = (0..1001).map(mount).collect();
    let Err(refusals) = accept(&set) else { panic!("the set was accepted") };
    assert!(refusals[0].to_string().contains("more than 1000 elements"));
}

#[test]
fn status_is_orphaned_only_if_its_writer_has_not_been_ready_since() {
    let pod = |name: &str, ready: &str, since: &str| {
        let condition = json!({ "type": "Ready", "status": ready, "lastTransitionTime": since });
        serde_json::from_value(json!({ "metadata": { "name": name }, "status": { "conditions": [condition] } }))
            .unwrap()
    };
    let status = SetStatus {
        primary_pod: Some("db-0".into()),
        update_time: Some("2030-01-02T00:00:00Z".into()),
        ..SetStatus::default()
    };
    let is_orphaned = |pods: &[_]| crate::pods::is_status_orphaned(&status, pods);
    assert!(!is_orphaned(&[pod("db-0", "True", "2030-01-03T00:00:00Z")]));
    assert!(!is_orphaned(&[pod("db-0", "False", "2030-01-01T00:00:00Z")]));
    assert!(is_orphaned(&[pod("db-0", "False", "2030-01-03T00:00:00Z"), pod("db-1", "True", "2030-01-01T00:00:00Z")]));
    assert!(is_orphaned(&[]));
}

#[test]
fn volume_cannot_be_renamed() {
    let renamed = serde_json::from_str(&example().to_string().replace(r#""name":"data""#, r#""name":"new""#));
    let renamed = accept(&renamed.expect("parse the set")).expect("accept the set");
    assert!(conflicts::check_claims(&workload(), &renamed).is_some());
    assert_eq!(conflicts::check_claims(&workload(), &workload()), None);
}

#[test]
fn small_request_of_memory_is_no_limit() {
    let memory_bytes = |resources: Value| {
        let mut set = example();
        set.pointer_mut(CONTAINER).expect("find the container")["resources"] = resources;
        accept(&set).expect("accept the set").spec.memory_bytes()
    };
    assert_eq!(memory_bytes(json!({ "requests": { "memory": "64Mi" } })), memory_bytes(json!({})));
    assert_eq!(memory_bytes(json!({ "requests": { "memory": "8Gi" } })), 8 << 30);
}

#[test]
fn watch_has_only_the_actions_that_a_pod_can_run() {
    let convert = |watch| {
        let mut set = example();
        set["spec"]["watch"] = watch;
        accept(&set).ok().map(|workload| workload.spec.watch.expect("the table exists"))
    };
    assert_eq!(convert(json!({})), Some(Default::default()));
    let actions = ["deadlock=restart", "any=webhook:http://alerts/a"];
    assert_eq!(convert(json!({ "hung": "5s", "actions": actions })).expect("accept the set").on, actions);
    for watch in [json!({ "actions": ["any=exec:id"] }), json!({ "hung": "long" }), json!({ "ignore": ["hnag"] })] {
        assert_eq!(convert(watch), None);
    }
}

#[test]
fn parallel_threads_select_the_strategy_and_a_cpu_limit_does_not() {
    use pollux_api::spec::StrategyKind::{Lockstep, Remus};
    let convert = |protection| {
        let mut set = example();
        set.pointer_mut(CONTAINER).unwrap()["resources"]["limits"]["cpu"] = "4".into();
        set["spec"]["protection"] = protection;
        accept(&set)
    };
    for (protection, cpu_count, strategy) in [
        (json!({}), 1, Lockstep),
        (json!({ "strategy": "remus" }), 1, Remus),
        (json!({ "parallelThreads": 2 }), 2, Remus),
    ] {
        let spec = convert(protection).unwrap().spec;
        let pollux_api::spec::Machine::Native(native) = &spec.machine else { panic!("not native") };
        assert_eq!(native.cpu_count(), cpu_count);
        assert_eq!(spec.protection.strategy, strategy);
    }
    assert!(convert(json!({ "parallelThreads": 2, "strategy": "lockstep" })).is_err());
}

#[test]
fn metadata_service_is_closed_unless_the_template_opens_it() {
    assert_eq!(workload().spec.allow_egress, []);
    let with_list = |list: &str| {
        let mut set = example();
        set["spec"]["template"]["metadata"]["annotations"] = json!({ "pollux.dev/allow-egress": list });
        accept(&set).map(|workload| json!(workload.spec.allow_egress)).ok()
    };
    assert_eq!(with_list("169.254.169.254:80, 169.254.0.0/16"), Some(json!(["169.254.169.254:80", "169.254.0.0/16"])));
    assert_eq!(with_list("metadata"), None);
}
