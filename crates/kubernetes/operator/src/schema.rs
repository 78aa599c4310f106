//! Generates `packaging/helm/pollux/crds/protectedsets.json`, whose rules refuse a set at admission.
//!
//! Source: Kubernetes, "Extend the Kubernetes API with CustomResourceDefinitions": validation rules.

use crate::fields::{self, POD, Restriction, UNSUPPORTED};
use crate::resource::{MAX_NAME_LENGTH, ProtectedSet};
use crate::workload::{MAX_CONTAINERS, MAX_ELEMENTS};
use kube::CustomResourceExt;
use pollux_kubernetes::pod;
use serde_json::{Value, json};

/// Kubernetes' own descriptions would make the definition too large for `kubectl apply`. The API server estimates the
/// cost of a rule from the lengths of the lists around it.
fn simplify(schema: &mut Value) {
    let Some(schema) = schema.as_object_mut() else { return };
    schema.remove("description");
    if schema.contains_key("items") {
        schema.insert("maxItems".into(), MAX_ELEMENTS.into());
    }
    for (keyword, value) in schema {
        match (&**keyword, value) {
            ("properties", Value::Object(properties)) => {
                for property in properties.values_mut() {
                    simplify(property);
                }
            }
            ("items" | "additionalProperties", schema) => simplify(schema),
            _ => {}
        }
    }
}

/// Returns the schema of the values that `pattern` selects.
fn find<'a>(root: &'a mut Value, pattern: &str) -> &'a mut Value {
    let mut schema = root;
    for name in pattern.split('.') {
        schema = if name == "*" { &mut schema["items"] } else { &mut schema["properties"][name] };
        assert!(schema.is_object(), "the schema lacks {pattern}");
    }
    schema
}

fn add_rule(schema: &mut Value, rule: &str, message: &str) {
    let rules = schema.as_object_mut().expect("a schema is an object").entry("x-kubernetes-validations");
    let rules = rules.or_insert(json!([])).as_array_mut().expect("the rules are a list");
    rules.push(json!({ "rule": rule, "message": message }));
}

fn restrict(root: &mut Value, restriction: &Restriction) {
    let schema = find(root, &restriction.pattern);
    let Some(properties) = schema.get_mut("properties").and_then(Value::as_object_mut) else {
        let allowed = Vec::from_iter(restriction.allowed());
        schema["maxProperties"] = 16.into();
        let message = format!("Pollux can honour only {}; remove the others", allowed.join(", "));
        add_rule(schema, &format!("self.all(name, name in {allowed:?})"), &message);
        return;
    };
    for (name, property) in properties {
        if restriction.allows(name) {
            continue;
        }
        let rule = match property["type"].as_str() {
            Some("boolean") => "!self".into(),
            Some("integer") => "self == 0".into(),
            Some("string") => format!("self in ['', '{}']", fields::default_text(name)),
            Some("array") => "size(self) == 0".into(),
            _ => "false".into(),
        };
        add_rule(property, &rule, &format!("{UNSUPPORTED}; {}", fields::hint(name)));
    }
}

/// Adds the checks of the operator that concern one value.
fn restrict_values(root: &mut Value) {
    let reserved = "Pollux uses such names; choose another one";
    add_rule(find(root, &format!("{POD}.volumes.*.name")), "!self.startsWith('pollux')", reserved);
    for list in ["containers", "initContainers"] {
        find(root, &format!("{POD}.{list}"))["maxItems"] = MAX_CONTAINERS.into();
        let mut add = |field: &str, rule: &str, message| {
            add_rule(find(root, &format!("{POD}.{list}.*.{field}")), rule, message);
        };
        add("name", "self != 'pollux-init'", reserved);
        add("restartPolicy", "self in ['', 'Always']", "only Always is supported; remove it");
        let is_free = format!("!(self in {:?})", [pod::DAEMON_PORT, pod::LINK_PORT, pod::HTTP_PORT]);
        add("ports.*.containerPort", &is_free, "Pollux uses this port; choose another one");
        add("ports.*.protocol", "self != 'SCTP'", "it is not supported; use TCP or UDP");
        let is_free = format!("!self.startsWith('{}')", pod::ROOT_DIR);
        add("volumeMounts.*.mountPath", &is_free, "Pollux uses this path; choose another one");
    }
    let rule = "!has(self.shareProcessNamespace) || !self.shareProcessNamespace || size(self.containers) == 1";
    add_rule(find(root, POD), rule, "containers cannot see each other's processes; remove shareProcessNamespace");
    let rule = "self in ['lockstep', 'checkpoint', 'remus']";
    add_rule(find(root, "spec.protection.strategy"), rule, "write lockstep, checkpoint or remus");
    let rule = "has(self.storageClassName) == has(oldSelf.storageClassName)";
    add_rule(find(root, "spec.protection"), rule, "storageClassName cannot change");
    for field in ["backups", "storageClassName"] {
        add_rule(find(root, &format!("spec.protection.{field}")), "self == oldSelf", "it cannot change");
    }
}

pub(crate) fn definition() -> Value {
    let mut definition = serde_json::to_value(ProtectedSet::crd()).expect("a definition is JSON");
    let root = &mut definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    let rule = format!("self.metadata.name.matches('^[a-z]([-a-z0-9]{{0,{}}}[a-z0-9])?$')", MAX_NAME_LENGTH - 2);
    let message = format!(
        "the name must start with a letter, and have at most {MAX_NAME_LENGTH} lower-case letters, digits and '-'"
    );
    add_rule(root, &rule, &message);
    // Helm, Flux and `kubectl wait` would take a set without a status for ready.
    find(root, "status")["default"] = json!({ "observedGeneration": -1 });
    let spec = &mut root["properties"]["spec"]["properties"];
    for (name, schema) in spec.as_object_mut().expect("the specification is an object") {
        let kind = match name.as_str() {
            "protection" | "watch" | "imageCommands" => continue,
            "strategy" | "progressDeadlineSeconds" => "deployment",
            _ => "statefulset",
        };
        simplify(schema);
        schema["description"] = format!("As `kubectl explain {kind}.spec.{name}` says.").into();
    }
    spec["replicas"]["description"] = "1 runs the workload, and 0 stops it. Its backups do not count.".into();
    spec["replicas"]["default"] = 1.into();
    spec["replicas"]["minimum"] = 0.into();
    spec["replicas"]["maximum"] = 1.into();
    spec["protection"]["default"] = json!({});
    spec["protection"]["properties"]["backups"]["default"] = 1.into();
    for restriction in fields::restrictions() {
        restrict(root, &restriction);
    }
    restrict_values(root);
    definition
}
