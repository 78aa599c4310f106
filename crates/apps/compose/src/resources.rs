//! A service's limits, its log, and `deploy`.

use crate::draft::{Draft, host_access};
use crate::yaml::{Node, Parsed};
use pollux_api::ByteSize;
use pollux_api::spec::{MountRequest, MountSource, Restart, Tmpfs};

/// The default of `cpu_period`, in microseconds.
const DEFAULT_CPU_PERIOD_US: f64 = 100_000.0;
/// The most output that a container keeps, in bytes.
const MAX_LOG_BYTES: u64 = 16 << 20;
const MIN_LOG_BYTES: u64 = 64 << 10;
const MAX_REPLICAS: usize = 64;

/// Reads `key` and returns true, if it is one of this module's.
pub(crate) fn read_key(draft: &mut Draft<'_>, key: &str, node: &Node) -> Parsed<bool> {
    match key {
        "mem_limit" => draft.memory = Some(node.size()?).filter(|size| size.0 > 0),
        // The hosts reserve all of a workload's memory, and none of it is swapped.
        "mem_reservation" | "mem_swappiness" => {}
        "memswap_limit" => {
            if node.size().ok() != draft.memory {
                draft.note("it has no swap space beyond its memory");
            }
        }
        "cpus" => draft.cpus = Some(node.parse()?).filter(|cpus| *cpus > 0.0),
        "cpu_quota" => {
            let period = draft.node.parse_key("cpu_period")?.unwrap_or(DEFAULT_CPU_PERIOD_US);
            draft.cpus = Some(node.parse::<f64>()? / period).filter(|cpus| *cpus > 0.0);
        }
        "cpu_period" => {}
        "pids_limit" => draft.container.runtime.pids_limit = pids_limit(node)?,
        "shm_size" => {
            let tmpfs = Tmpfs { size: Some(node.size()?), ..Tmpfs::default() };
            draft.add_mount(MountRequest::new(MountSource::Tmpfs(tmpfs), "/dev/shm"));
        }
        "cpu_shares" | "cpu_count" | "cpu_percent" | "cpuset" | "cpu_rt_runtime" | "cpu_rt_period" | "blkio_config"
        | "oom_score_adj" | "oom_kill_disable" | "cgroup_parent" | "storage_opt" => {
            draft.note(format_args!("`{key}` has no effect; only its memory and its CPU time can be limited"));
        }
        "scale" => draft.replicas = replicas(node)?,
        "logging" => read_logging(draft, node)?,
        "deploy" => read_deploy(draft, node)?,
        _ => return Ok(false),
    }
    Ok(true)
}

/// As in Docker, -1 and 0 mean no limit.
fn pids_limit(node: &Node) -> Parsed<Option<u32>> {
    Ok(u32::try_from(node.parse::<i64>()?).ok().filter(|limit| *limit > 0))
}

fn replicas(node: &Node) -> Parsed<usize> {
    let too_many = || node.invalid(format!("more than {MAX_REPLICAS} replicas"), "use fewer");
    Some(node.parse()?).filter(|count| *count <= MAX_REPLICAS).ok_or_else(too_many)
}

fn read_logging(draft: &mut Draft<'_>, node: &Node) -> Parsed<()> {
    node.check_keys(&["driver", "options"])?;
    match node.parse_key::<String>("driver")?.as_deref() {
        None | Some("json-file" | "local") => {}
        Some("none") => draft.note("despite `driver: none`, `pollux logs` has its recent output"),
        Some(driver) => {
            draft.note(format_args!(
                "its output is not sent to {driver}; `pollux compose logs -f` prints it for a collector"
            ));
            return Ok(());
        }
    }
    let Some(options) = node.get("options") else { return Ok(()) };
    let Some(size) = options.get("max-size").and_then(|size| size.size().ok()) else { return Ok(()) };
    let wanted = size.0.saturating_mul(options.parse_key("max-file")?.unwrap_or(1));
    // The log is in the workload's memory.
    draft.log_size = Some(ByteSize(wanted.clamp(MIN_LOG_BYTES, MAX_LOG_BYTES)));
    if wanted > MAX_LOG_BYTES {
        draft.note(format_args!("its log keeps the last {}", ByteSize(MAX_LOG_BYTES)));
    }
    Ok(())
}

fn read_deploy(draft: &mut Draft<'_>, deploy: &Node) -> Parsed<()> {
    for (key, node) in deploy.entries()?.iter().filter(|(key, node)| !node.is_null() && !key.starts_with("x-")) {
        match &**key {
            "resources" => read_resources(draft, node)?,
            "replicas" => draft.replicas = replicas(node)?,
            "restart_policy" => read_restart_policy(draft, node)?,
            // These are for Docker Swarm, and Docker Compose does not apply them either.
            "mode" | "placement" | "update_config" | "rollback_config" | "endpoint_mode" | "labels" => {}
            _ => return Err(node.unknown_key()),
        }
    }
    Ok(())
}

fn read_resources(draft: &mut Draft<'_>, resources: &Node) -> Parsed<()> {
    resources.check_keys(&["limits", "reservations"])?;
    if let Some(limits) = resources.get("limits") {
        limits.check_keys(&["memory", "cpus", "pids"])?;
        for (key, own_key) in [("memory", "mem_limit"), ("cpus", "cpus"), ("pids", "pids_limit")] {
            if let Some(limit) = limits.get(key) {
                read_key(draft, own_key, limit)?;
            }
        }
    }
    let Some(reservations) = resources.get("reservations") else { return Ok(()) };
    if let Some(devices) = reservations.get("devices") {
        return Err(host_access(devices, "it names devices of the host", "run this service with Docker on that host"));
    }
    reservations.check_keys(&["memory", "cpus", "generic_resources"])
}

fn read_restart_policy(draft: &mut Draft<'_>, policy: &Node) -> Parsed<()> {
    // Docker Compose does not apply `delay` and `window` either.
    policy.check_keys(&["condition", "delay", "max_attempts", "window"])?;
    draft.container.restart = Some(match policy.parse_key::<String>("condition")?.as_deref() {
        None | Some("none" | "no") => Restart::No,
        Some("on-failure") => Restart::OnFailure,
        Some("any" | "always" | "unless-stopped") => Restart::Always,
        Some(other) => return Err(policy.invalid(format!("{other:?} is no condition"), "use none, on-failure or any")),
    });
    if let Some(limit) = policy.parse_key::<u32>("max_attempts")?.filter(|limit| *limit > 0) {
        draft.note(format_args!("the restarts do not end after {limit} failures; their delay grows instead"));
    }
    Ok(())
}
