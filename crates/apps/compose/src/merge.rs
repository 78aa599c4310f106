//! Combines the definitions of two files, or of a service and the one that it extends.
//!
//! Source: The Compose Specification, "Merge and override".

use crate::yaml::{Node, Tag, Value};
use serde_json::Value as Json;

/// The keys whose value is a mapping, or a list of `NAME[=VALUE]` or of names.
const MAPPING_KEYS: [&str; 8] =
    ["environment", "labels", "annotations", "sysctls", "args", "additional_contexts", "depends_on", "networks"];
/// The keys whose value is a list, or its only item.
const LIST_KEYS: [&str; 5] = ["env_file", "label_file", "dns", "dns_search", "tmpfs"];
/// The lists that are replaced instead of extended.
const COMMAND_KEYS: [&str; 3] = ["command", "entrypoint", "test"];

/// Converts the short form of the value of `key` to the form in which two values are combined.
fn to_long_form(key: &str, node: Node) -> Node {
    let text = |value: &str| Value::Scalar(value.into());
    let value = match &node.value {
        Value::List(items) if MAPPING_KEYS.contains(&key) => {
            let mut entries = Vec::<(String, Node)>::new();
            for item in items {
                // The key's own conversion reports an item that is no string.
                let Ok(assignment) = item.text() else { return node };
                let (name, value) = match assignment.split_once('=') {
                    Some((name, value)) => (name, text(value)),
                    None => (&*assignment, Value::Scalar(Json::Null)),
                };
                entries.retain(|(earlier, _)| earlier != name);
                entries.push((name.into(), item.with_value(value)));
            }
            Value::Map(entries)
        }
        Value::Map(entries) if key == "extra_hosts" => {
            let mut items = Vec::new();
            for (name, addresses) in entries {
                let Ok(addresses) = addresses.texts() else { return node };
                items.extend(addresses.iter().map(|address| node.with_value(text(&format!("{name}={address}")))));
            }
            Value::List(items)
        }
        Value::Scalar(Json::String(_)) if LIST_KEYS.contains(&key) => Value::List(vec![node.clone()]),
        Value::Scalar(Json::String(_)) if key == "build" => Value::Map(vec![("context".into(), node.clone())]),
        _ => return node,
    };
    node.with_value(value)
}

/// Returns `base` with `other` applied to it. `key` is the key of both, and `has_names` says that their own keys are
/// names which the user has chosen.
fn merge_at(key: &str, base: Node, other: Node, has_names: bool) -> Node {
    let has_other_driver = key == "logging"
        && base.get("driver").zip(other.get("driver")).is_some_and(|(old, new)| old.to_json() != new.to_json());
    if other.tag != Tag::Merge || base.tag == Tag::Reset || has_other_driver {
        return other;
    }
    let base = to_long_form(key, base);
    let other = to_long_form(key, other);
    let value = match (base.value.clone(), &other.value) {
        (Value::Map(mut entries), Value::Map(others)) => {
            for (name, node) in others {
                let Some((_, old)) = entries.iter_mut().find(|(key, _)| key == name) else {
                    entries.push((name.clone(), node.clone()));
                    continue;
                };
                let key = if has_names { "" } else { name };
                let has_names =
                    MAPPING_KEYS.contains(&key) || ["services", "volumes", "configs", "secrets"].contains(&key);
                *old = merge_at(key, old.clone(), node.clone(), has_names);
            }
            Value::Map(entries)
        }
        (Value::List(mut items), Value::List(others)) if !COMMAND_KEYS.contains(&key) => {
            items.retain(|item| others.iter().all(|other| other.to_json() != item.to_json()));
            items.extend(others.iter().cloned());
            Value::List(items)
        }
        (Value::Map(_), Value::Scalar(Json::Null)) => return base,
        _ => return other,
    };
    base.with_value(value)
}

/// Returns the document or the service `base` with `other` applied to it.
pub(crate) fn merge(base: Node, other: Node) -> Node {
    merge_at("", base, other, false)
}

/// Removes the keys that have the tag `!reset`.
pub(crate) fn remove_reset_keys(node: &mut Node) {
    if let Value::Map(entries) = &mut node.value {
        entries.retain(|(_, entry)| entry.tag != Tag::Reset);
        for (_, entry) in entries {
            remove_reset_keys(entry);
        }
    }
}
