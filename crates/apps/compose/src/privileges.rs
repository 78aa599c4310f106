//! A service's privileges and namespaces. They apply inside the library OS, so only access to the host is refused.

use crate::draft::{Draft, Reference, host_access};
use crate::yaml::{Node, Parsed};
use pollux_api::spec::{Ulimit, sysctl_has_effect};

const DOCKER_HINT: &str = "remove it, or run this service with Docker on that host";
/// The capabilities that programs want for features which the library OS lacks, with those features.
const LIMITED_CAPABILITIES: [(&str, &str); 6] = [
    ("NET_ADMIN", "change routes, filter packets or create tunnels"),
    ("NET_RAW", "open packet sockets, or raw sockets other than for ICMP"),
    ("SYS_ADMIN", "mount file systems or create namespaces"),
    ("SYS_MODULE", "load kernel modules"),
    ("SYS_PTRACE", "trace other processes"),
    ("SYS_TIME", "set the host's clock"),
];

/// Reads `key` and returns true, if it is one of this module's.
pub(crate) fn read_key<'a>(draft: &mut Draft<'a>, key: &str, node: &'a Node) -> Parsed<bool> {
    let runtime = &mut draft.container.runtime;
    match key {
        "read_only" => runtime.read_only = node.flag()?,
        "group_add" => runtime.group_add = node.texts()?,
        "cap_drop" => runtime.cap_drop = node.texts()?,
        "cap_add" => {
            let added = node.texts()?;
            runtime.cap_add.clone_from(&added);
            for (name, feature) in LIMITED_CAPABILITIES {
                if added.iter().any(|capability| {
                    [name, "ALL"].contains(&capability.to_ascii_uppercase().trim_start_matches("CAP_"))
                }) {
                    draft.note(format_args!("even with {name}, it cannot {feature}"));
                }
            }
        }
        "privileged" => {
            if node.flag()? {
                runtime.cap_add = vec!["ALL".into()];
                runtime.cap_drop.clear();
                draft.note("`privileged` gives it all capabilities, but no device and no other access to the host");
            }
        }
        "security_opt" => {
            for item in node.items()? {
                read_security_option(draft, item)?;
            }
        }
        "ulimits" => {
            for (name, limit) in node.entries()? {
                let (soft, hard) =
                    if limit.is_map() { (limit.require("soft")?, limit.require("hard")?) } else { (limit, limit) };
                runtime.ulimits.insert(name.clone(), Ulimit { soft: soft.parse()?, hard: hard.parse()? });
            }
        }
        "sysctls" => {
            for (name, value) in node.assignments()?.into_iter().collect::<std::collections::BTreeMap<_, _>>() {
                if !sysctl_has_effect(&name) {
                    draft.note(format_args!("the sysctl {name} has no effect"));
                }
                draft.sysctls.insert(name, value.unwrap_or_default());
            }
        }
        "ipc" | "pid" | "uts" | "cgroup" => read_namespace(draft, key, node)?,
        // No user of a container is a user of the host, with or without a namespace.
        "userns_mode" | "isolation" => _ = node.text()?,
        "devices" | "device_cgroup_rules" | "gpus" if !node.items_or_self().is_empty() => {
            return Err(host_access(node, "it names devices of the host", DOCKER_HINT));
        }
        "use_api_socket" if node.flag()? => {
            return Err(host_access(node, "it is the socket of the host's container engine", DOCKER_HINT));
        }
        "devices" | "device_cgroup_rules" | "gpus" | "use_api_socket" => {}
        _ => return Ok(false),
    }
    Ok(true)
}

fn read_security_option(draft: &mut Draft<'_>, node: &Node) -> Parsed<()> {
    let text = node.text()?;
    match text.split_once([':', '=']).unwrap_or((&text, "true")) {
        ("no-new-privileges", value @ ("true" | "false")) => {
            draft.container.runtime.no_new_privileges = value == "true"
        }
        // The library OS applies no such profile to a container anyway.
        ("seccomp" | "apparmor" | "systempaths", "unconfined") | ("label", "disable") => {}
        ("seccomp" | "apparmor" | "label", _) => {
            draft.note(format_args!("{text} is not applied; the service's syscalls never reach the host's kernel"));
        }
        _ => return Err(node.invalid(format!("{text:?} is not supported"), "remove it")),
    }
    Ok(())
}

fn read_namespace<'a>(draft: &mut Draft<'a>, key: &str, node: &'a Node) -> Parsed<()> {
    let mode = node.text()?;
    match mode.split_once(':').unwrap_or((&mode, "")) {
        ("host", "") => return Err(host_access(node, "it is a namespace of the host", DOCKER_HINT)),
        ("private" | "shareable" | "none" | "", "") => {}
        ("service" | "container", service) => {
            let other = Reference { service: service.into(), node };
            draft.start_after(other.clone());
            draft.joins.push(other);
            let limit = if key == "pid" { "does not see the processes" } else { "does not see /dev/shm" };
            draft.note(format_args!("despite `{key}`, it {limit} of {service}"));
        }
        _ => return Err(node.invalid(format!("{mode:?} is not supported"), "use private or service:NAME")),
    }
    Ok(())
}
