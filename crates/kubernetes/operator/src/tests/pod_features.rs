//! Init containers, sidecars, hooks, the downward API, claims by name, and resources.

use super::*;
use pollux_api::spec::{Condition, Restart};

fn container(name: &str, image: &str) -> Value {
    json!({ "name": name, "image": image })
}

fn with_container(fields: Value) -> Value {
    let mut set = example();
    for (name, value) in fields.as_object().expect("the fields are an object") {
        set.pointer_mut(CONTAINER).expect("find the container")[name] = value.clone();
    }
    set
}

fn pod_of(workload: &Workload) -> Value {
    pods_of(workload, &installation("pollux:1"))["spec"]["template"].take()
}

#[test]
fn containers_start_in_the_order_of_a_pod_and_share_equal_roots() {
    let mut proxy = container("proxy", "proxy");
    proxy["restartPolicy"] = "Always".into();
    let mut as_root = container("chown", "app");
    as_root["securityContext"] = json!({ "runAsUser": 0 });
    let set = with_pod(json!({
        "initContainers": [as_root, proxy, container("migrate", "app")],
        "containers": [container("app", "app"), container("exporter", "proxy")],
    }));
    let workload = accept(&set).expect("accept the set");
    let [app, _, chown, proxy, migrate] = workload.spec.containers() else { panic!("five containers") };
    assert!(chown.depends_on.is_empty());
    assert_eq!(migrate.depends_on["chown"], Condition::CompletedSuccessfully);
    assert_eq!(migrate.depends_on["proxy"], Condition::Started);
    assert_eq!(app.depends_on["migrate"], Condition::CompletedSuccessfully);
    assert_eq!([chown.restart, proxy.restart], [Some(Restart::OnFailure), Some(Restart::Always)]);
    let roots = Vec::from_iter(workload.containers.iter().map(|container| container.config.root_of.as_deref()));
    assert_eq!(roots, [None, None, None, Some("exporter"), Some("app")]);

    let pod = pod_of(&workload);
    assert_eq!(pod["spec"]["containers"].as_array().map(Vec::len), Some(1));
    let recorder = &pod["spec"]["initContainers"][3];
    assert_eq!(recorder["command"], json!(["/.pollux/bin/pollux", "serve", "pod-container", "proxy", "--"]));
    assert_eq!(recorder.get("restartPolicy"), None, "it must end before the agent starts");
}

#[test]
fn hooks_terminals_and_probe_headers_reach_the_specification() {
    let get = json!({ "port": 1, "scheme": "HTTPS", "httpHeaders": [{ "name": "Host", "value": "app.test" }] });
    let lifecycle = json!({ "preStop": { "sleep": { "seconds": 3 } }, "postStart": { "exec": { "command": ["up"] } } });
    let set = with_container(
        json!({ "tty": true, "stdin": true, "lifecycle": lifecycle, "livenessProbe": { "httpGet": get } }),
    );
    let mapped = accept(&set).expect("accept the set").spec.containers()[0].clone();
    assert!(mapped.runtime.tty && mapped.runtime.stdin_open);
    assert_eq!(mapped.pre_stop.and_then(|hook| hook.sleep).map(|sleep| sleep.0.as_secs()), Some(3));
    assert_eq!(mapped.post_start.expect("find the hook").command, ["up"]);
    let health = mapped.health.expect("find the check");
    assert_eq!((health.tls, health.headers), (true, vec!["Host: app.test".into()]));
}

#[test]
fn downward_api_describes_the_plain_pod() {
    let field = |path: &str| json!({ "name": "V", "valueFrom": { "fieldRef": { "fieldPath": path } } });
    let resource = |name: &str, divisor: &str| json!({ "name": "V", "valueFrom": { "resourceFieldRef": { "resource": name, "divisor": divisor } } });
    let resources = json!({ "limits": { "cpu": "150m" }, "requests": { "memory": "64Mi" } });
    for (variable, expected, difference) in [
        (field("status.podIP"), Some("198.18.0.15"), Some("status.podIP")),
        (field("spec.nodeName"), None, Some("spec.nodeName")),
        (field("metadata.labels['app']"), Some("db"), None),
        (field("metadata.labels['apps.kubernetes.io/pod-index']"), Some("0"), None),
        (resource("limits.cpu", "1m"), Some("150"), None),
        (resource("limits.cpu", "0"), Some("1"), None),
        (resource("requests.memory", "1Mi"), Some("64"), None),
        (resource("limits.memory", "1Mi"), Some("2048"), None),
    ] {
        let workload =
            accept(&with_container(json!({ "env": [variable], "resources": resources }))).expect("accept it");
        assert_eq!(pod_of(&workload)["spec"]["containers"][0]["env"][0]["value"].as_str(), expected, "{variable}");
        assert!(difference.is_none_or(|text| workload.differences.join(" ").contains(text)), "{variable}");
    }

    let items = json!([{ "path": "labels", "fieldRef": { "fieldPath": "metadata.labels" } }]);
    let volumes = json!([{ "name": "config", "downwardAPI": { "items": items } }, { "name": "run", "emptyDir": {} }]);
    let pod = pod_of(&accept(&with_pod(json!({ "volumes": volumes }))).expect("accept the set"));
    let path = &pod["spec"]["volumes"][0]["downwardAPI"]["items"][0]["fieldRef"]["fieldPath"];
    let key = path.as_str().and_then(|path| path.split('\'').nth(1)).expect("the path names an annotation");
    assert!(pod["metadata"]["annotations"][key].as_str().is_some_and(|text| text.starts_with("app=\"db\"\n")));
}

#[test]
fn subpath_expression_needs_values_that_the_template_has() {
    let with_expression = |text: &str| {
        accept(&with_container(
            json!({ "volumeMounts": [{ "name": "run", "mountPath": "/run", "subPathExpr": text }] }),
        ))
    };
    let workload = with_expression("logs/$(NAME)").expect("accept the set");
    assert_eq!(workload.spec.machine.volumes()[1].mounts[1].subpath.as_deref(), Some("run/logs/db-0"));
    assert!(with_expression("$(OTHER)").expect_err("refuse it")[0].to_string().contains("subPathExpr"));
}

#[test]
fn claim_by_name_becomes_one_volume_whose_size_and_class_are_those_of_the_claim() {
    let volume = |name: &str| json!({ "name": name, "persistentVolumeClaim": { "claimName": "files" } });
    let mut set = with_pod(json!({ "volumes": [volume("data"), volume("config"), volume("run")] }));
    set["spec"]["volumeClaimTemplates"] = json!([]);
    let workload = accept(&set).expect("accept the set");
    assert_eq!(Vec::from_iter(workload.spec.machine.volumes().iter().map(|volume| volume.mounts.len())), [4]);
    let spec = json!({ "storageClassName": "fast", "resources": { "requests": { "storage": "16Gi" } } });
    let claim =
        serde_json::from_value(json!({ "metadata": { "name": "files" }, "spec": spec })).expect("parse the claim");
    let template = json!(objects::claim_template(&workload, &[Arc::new(claim)]))["spec"].take();
    assert_eq!([&template["storageClassName"], &template["resources"]["requests"]["storage"]], ["fast", "24576Mi"]);
    assert!(!pod_of(&workload).to_string().contains("files"), "only the transfer pod may have the claim");
}

#[test]
fn limit_does_not_become_the_request_and_the_pods_resources_are_reported() {
    let resources =
        json!({ "requests": { "memory": "256Mi", "cpu": "50m" }, "limits": { "memory": "4Gi", "cpu": "150m" } });
    let workload = accept(&with_container(json!({ "resources": resources }))).expect("accept the set");
    assert_eq!(workload.spec.memory_bytes(), 4 << 30);
    let resources = json!(workload.resources);
    assert_eq!(resources["requests"], json!({ "memory": "384Mi", "cpu": "50m" }));
    assert_eq!(resources["limits"]["cpu"], "950m");
    assert!(workload.differences.join(" ").contains("requests [cpu=50m, memory=384Mi]"));
}
