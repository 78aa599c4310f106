//! The key `x-pollux`, which has the settings that Compose has no key for. Their names are those of the specification.

use crate::draft::Scope;
use crate::yaml::{Node, Parsed};
use pollux_api::spec::{Machine, Net};
use pollux_api::{ByteSize, Spec};
use serde::de::DeserializeOwned;

const KEYS: [&str; 9] = [
    "cpu",
    "parallel-threads",
    "no-code-patches",
    "volume-size",
    "ip",
    "gateway",
    "allow-egress",
    "update",
    "protection",
];
/// Keys of the specification, each with the Compose key that sets it.
const REPLACED_KEYS: [(&str, &str); 4] =
    [("memory", "mem_limit"), ("cpus", "cpus"), ("stop-signal", "stop_signal"), ("stop-timeout", "stop_grace_period")];

/// Returns the value of `x-pollux.volume-size` in a top-level volume.
pub(crate) fn own_volume_size(volume: &Node) -> Parsed<Option<ByteSize>> {
    let Some(settings) = volume.get("x-pollux") else { return Ok(None) };
    settings.check_keys(&["volume-size"])?;
    settings.parse_key("volume-size")
}

/// Returns the size of those volumes of `service` that have none of their own.
pub(crate) fn volume_size(scope: Scope<'_>, service: &Node) -> Parsed<Option<ByteSize>> {
    let size = [service, scope.top].into_iter().find_map(|node| node.get("x-pollux")?.get("volume-size"));
    size.map(Node::parse).transpose()
}

fn from_json<T: DeserializeOwned>(node: &Node, json: serde_json::Value) -> Parsed<T> {
    serde_json::from_value(json).map_err(|error| {
        node.invalid(error.to_string(), "the page \"Specification keys\" of the reference lists the values")
    })
}

/// Overrides the keys of `spec` that `node` has.
pub(crate) fn apply(node: &Node, spec: &mut Spec) -> Parsed<()> {
    for (key, own_key) in REPLACED_KEYS {
        if let Some(replaced) = node.get(key) {
            return Err(replaced.invalid("Compose has a key for this", format!("use `{own_key}` in the service")));
        }
    }
    node.check_keys(&KEYS)?;
    let old_default_strategy = spec.machine.default_strategy();
    if let Machine::Native(native) = &mut spec.machine {
        native.cpu = node.get("cpu").map_or(Ok(native.cpu), |cpu| from_json(cpu, cpu.to_json()))?;
        native.parallel_threads = node.parse_key("parallel-threads")?.or(native.parallel_threads);
        native.no_code_patches = node.parse_key("no-code-patches")?.unwrap_or(native.no_code_patches);
    }
    spec.follow_default_strategy(old_default_strategy);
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
