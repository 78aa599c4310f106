//! The key `x-pollux`, which has the settings that Compose has no key for. Their names are those of the specification.

use crate::yaml::{Node, Parsed};
use pollux_api::Spec;
use pollux_api::spec::{Machine, Net};
use serde::de::DeserializeOwned;

const KEYS: [&str; 11] = [
    "memory",
    "cpu",
    "cpus",
    "stop-signal",
    "stop-timeout",
    "volume-size",
    "ip",
    "gateway",
    "allow-egress",
    "update",
    "protection",
];

fn from_json<T: DeserializeOwned>(node: &Node, json: serde_json::Value) -> Parsed<T> {
    serde_json::from_value(json).map_err(|error| {
        node.invalid(error.to_string(), "the page \"Specification keys\" of the reference lists the values")
    })
}

/// Overrides the keys of `spec` that `node` has.
pub(crate) fn apply(node: &Node, spec: &mut Spec) -> Parsed<()> {
    node.check_keys(|key| KEYS.contains(&key))?;
    spec.memory = node.parse_key("memory")?.or(spec.memory);
    spec.stop_signal = node.parse_key("stop-signal")?.or(spec.stop_signal);
    spec.stop_timeout = node.parse_key("stop-timeout")?.unwrap_or(spec.stop_timeout);
    if let Machine::Native(native) = &mut spec.machine {
        native.cpus = node.parse_key("cpus")?.or(native.cpus);
        native.cpu = node.get("cpu").map_or(Ok(native.cpu), |cpu| from_json(cpu, cpu.to_json()))?;
    }
    if let Some(destinations) = node.get("allow-egress") {
        spec.allow_egress = from_json(destinations, destinations.to_json())?;
    }
    if let Some(update) = node.get("update") {
        spec.update = from_json(update, update.to_json())?;
    }
    let ip = node.parse_key("ip")?;
    let gateway = node.parse_key("gateway")?;
    if ip.is_some() || gateway.is_some() {
        let old = spec.nets.first().cloned().unwrap_or_default();
        let floating = Net { ip: ip.or(old.ip), gateway: gateway.or(old.gateway), ..old };
        spec.nets = vec![floating, Net { cluster: true, ..Net::default() }];
    }
    for (key, value) in node.get("protection").map(Node::entries).transpose()?.unwrap_or_default() {
        let mut protection = serde_json::json!(spec.protection);
        // An interpolated number or Boolean is a string.
        let json = value.to_json();
        protection[key] = json.as_str().and_then(|text| serde_json::from_str(text).ok()).unwrap_or(json);
        spec.protection = from_json(value, protection)?;
    }
    Ok(())
}
