//! The network checks of `pollux doctor`.

use super::plan::{self, PLAN_FILE};
use super::{devices, supervisor};
use crate::host::config::{Config, HostDir};
use rustix::fs::{Access, access};
use rustix::process::{Resource, getrlimit};
use std::path::Path;

/// What a gateway needs for 50,000 connections and its other sockets.
const RECOMMENDED_DESCRIPTORS: u64 = 55_000;
/// `CAP_NET_ADMIN` and `CAP_NET_RAW` (capabilities(7)).
const NETWORK_CAPABILITIES: u64 = 1 << 12 | 1 << 13;

/// What was found; or the cause of a problem, and a hint.
type CheckResult = Result<String, (String, String)>;

/// Checks this host's network settings with the privileges of the calling process. Returns each check's name and result.
pub(crate) fn checks(config: &Config, dir: &HostDir) -> Vec<(&'static str, CheckResult)> {
    let mut checks = vec![("gateway", gateway(dir)), ("descriptors", descriptors())];
    if let Some(uplink) = config.network.uplink().transpose() {
        let result = uplink.and_then(|uplink| uplink.check(&mut None).map(|_| uplink.to_string()));
        checks.push(("uplink", result.map_err(|cause| (cause, "check the device with `ip link`".into()))));
        checks.push(("devices", can_create_devices()));
    }
    checks.extend(config.network.address_hook.as_deref().map(|path| ("address hook", hook(path))));
    checks
}

fn gateway(dir: &HostDir) -> CheckResult {
    if !plan::path(dir, PLAN_FILE).exists() {
        return Ok("not needed: no workload uses the cluster network".into());
    }
    let hint = || format!("the daemon starts it; see {}", plan::path(dir, "log").display());
    let status = supervisor::gateway_status(dir).map_err(|error| (error.message, hint()))?;
    let found =
        format!("{} links, {} of {} connections", status.links.len(), status.connections, status.max_connections);
    supervisor::faults_of(status).into_iter().next().map_or(Ok(found), |fault| Err((fault.cause, fault.hint)))
}

/// A low limit is no problem until the gateway reaches it, which is a fault.
fn descriptors() -> CheckResult {
    Ok(match getrlimit(Resource::Nofile).maximum.filter(|limit| *limit < RECOMMENDED_DESCRIPTORS) {
        Some(limit) => format!("at most {limit} open files; 50,000 connections need {RECOMMENDED_DESCRIPTORS}"),
        None => "enough for 50,000 connections".into(),
    })
}

fn can_create_devices() -> CheckResult {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let capabilities =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    if capabilities.is_none_or(|set| set & NETWORK_CAPABILITIES != NETWORK_CAPABILITIES) {
        return Err((
            "CAP_NET_ADMIN or CAP_NET_RAW is missing".into(),
            "use the packaged systemd unit, or run the daemon as root".into(),
        ));
    }
    access("/dev/net/tun", Access::READ_OK | Access::WRITE_OK).map_err(|error| {
        (format!("cannot use /dev/net/tun: {error}"), "run `modprobe tun`, and give it mode 0666".to_owned())
    })?;
    devices::ip("link show dev lo").map_err(|cause| (cause, "install iproute2".to_owned()))?;
    Ok("TAP devices can be created".into())
}

fn hook(path: &Path) -> CheckResult {
    let error = |error| (format!("cannot execute {}: {error}", path.display()), "install it with mode 0755".into());
    access(path, Access::EXEC_OK).map(|()| path.display().to_string()).map_err(error)
}
