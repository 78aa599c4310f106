//! `pollux doctor`: checks a host and its cluster for conditions that stop workloads now, or would after one failure.

use crate::host::cgroup::DelegatedGroup;
use crate::host::config::HostDir;
use crate::host::remote;
use crate::requests::handler::Handler;
use crate::store::records::Store;
use pollux_api::{Check, CheckResult, Request, State};
use pollux_cluster::{ClusterView, DesiredState, Fitness, HostName};
use pollux_replica::error_line;
use pollux_sandbox::KernelSupport;
use std::time::{Duration, Instant};

/// The oldest kernel with `close_range(2)`, which the sandbox needs.
const MIN_KERNEL: (u32, u32) = (5, 9);
/// Less free quota in the store causes a warning.
const MIN_FREE_PERCENT: u64 = 10;
/// A slower write to the store causes a warning, because each failover needs one.
const MAX_STORE_LATENCY: Duration = Duration::from_millis(100);
/// Returns a check that has passed.
#[must_use]
pub fn passed(name: &str, detail: impl Into<String>) -> Check {
    Check { name: name.into(), result: CheckResult::Ok, detail: detail.into(), hint: None }
}

/// Returns a check with a warning or an error.
#[must_use]
pub fn failed(name: &str, result: CheckResult, detail: impl Into<String>, hint: impl Into<String>) -> Check {
    Check { name: name.into(), result, detail: detail.into(), hint: Some(hint.into()) }
}

/// Checks this host. It need not be in a cluster.
#[must_use]
pub fn check_host(dir: &HostDir) -> Vec<Check> {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let mut numbers = release.split(['.', '-']).map(|number| number.parse().unwrap_or(0));
    let kernel = match (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= MIN_KERNEL {
        true => passed("kernel", format!("Linux {release}")),
        false => failed(
            "kernel",
            CheckResult::Error,
            format!("Linux {release} cannot run native workloads"),
            "use Linux 5.9 or later",
        ),
    };
    let existing = dir.path().ancestors().find(|path| path.exists()).unwrap_or(dir.path());
    let space = HostDir(existing.into()).space().map(|space| {
        let detail = format!("{} MiB are free in {}", space.free.0 >> 20, existing.display());
        let hint = "free some space there";
        if space.is_full() {
            failed("disk", CheckResult::Error, detail, hint)
        } else if space.is_nearly_full() {
            failed("disk", CheckResult::Warning, detail, hint)
        } else {
            passed("disk", detail)
        }
    });
    let space = space
        .unwrap_or_else(|error| failed("disk", CheckResult::Error, error_line(&error), "check the state directory"));
    // Only one kind of workload needs KVM, so its absence is no fault of the host.
    let kvm = match pollux_replica::machine::check_kvm() {
        Ok(()) => passed("kvm", "x86-64 VMs can run here"),
        Err(error) => {
            Check { hint: error.hint, ..passed("kvm", format!("only x86-64 VMs need it; {}", error.message)) }
        }
    };
    vec![kernel, check_confinement(KernelSupport::detect()), space, kvm]
}

/// Checks that the kernel has the mechanisms with which replicas and the gateway confine themselves.
fn check_confinement(support: KernelSupport) -> Check {
    if !support.has_seccomp {
        let detail = "the kernel has no seccomp filters, so no process is confined, and no native workload can run";
        return failed("confinement", CheckResult::Warning, detail, "use a kernel with CONFIG_SECCOMP_FILTER");
    }
    if support.landlock_version == 0 {
        let detail = "Landlock is unavailable, so a compromised replica or gateway could read the host's key";
        let hint = "use Linux 5.13 or later with `landlock` in the kernel parameter `lsm`; a container must allow its syscalls";
        return failed("confinement", CheckResult::Warning, detail, hint);
    }
    if !support.limits_signals() {
        let detail =
            "seccomp and Landlock confine replicas and the gateway, but a replica can signal its user's processes";
        return Check { hint: Some("Linux 6.12 or later prevents that".into()), ..passed("confinement", detail) };
    }
    passed("confinement", "seccomp and Landlock confine replicas and the gateway")
}

/// Checks whether this daemon can give its replicas control groups. Only a CPU quota depends on that.
fn check_cgroup(has_cpu_quota: bool) -> Check {
    let Err(cause) = DelegatedGroup::find() else { return passed("cgroup", "each replica has a control group") };
    let result = if has_cpu_quota { CheckResult::Warning } else { CheckResult::Ok };
    let detail = format!("replicas have no control groups, and `cpus` sets no quota: {cause}");
    failed("cgroup", result, detail, "run the daemon with the packaged unit, under systemd 254 or later")
}

/// Warns of the replicas on this host that were started before an upgrade. A switchover does not replace their processes.
fn check_replica_versions(dir: &HostDir) -> Vec<Check> {
    let mut checks = Vec::new();
    for name in dir.list_workloads().unwrap_or_default() {
        let Ok(status) = dir.replica(&name).status() else { continue };
        if status.version != env!("CARGO_PKG_VERSION") {
            let detail = format!("the replica of {name} on this host still runs version {}", status.version);
            let hint = "drain this host, or run `pollux serve daemon --shutdown` and start the daemon again";
            checks.push(failed("version", CheckResult::Warning, detail, hint));
        }
    }
    checks
}

impl<S: Store> Handler<S> {
    pub(crate) fn check_cluster(&mut self) -> Vec<Check> {
        let network_checks =
            crate::network::checks(&self.config, &self.dir).into_iter().map(|(name, result)| match result {
                Ok(detail) => passed(name, detail),
                Err((cause, hint)) => failed(name, CheckResult::Error, cause, hint),
            });
        let mut checks: Vec<_> = network_checks.chain(self.check_store()).collect();
        // The command has checked its own process. A unit's or a container's filter may hide Landlock from the daemon.
        checks.extend(Some(check_confinement(KernelSupport::detect())).filter(|check| check.result != CheckResult::Ok));
        let Ok((view, snapshot)) = self.current_view() else { return checks };
        checks.push(check_cgroup(snapshot.records.known_workloads().any(|record| record.spec.has_cpu_quota())));
        checks.extend(self.check_hosts(&view));
        checks.extend(check_cpus(&view));
        checks.extend(check_replica_versions(&self.dir));
        if snapshot.error.is_none() {
            checks.extend(self.check_webhook());
        }
        if view.workloads.values().any(|workload| workload.requirements.needs_kvm) {
            checks.extend(view.reports.iter().filter(|(_, report)| !report.has_kvm).map(|(host, _)| {
                let hint = "give its daemon access to /dev/kvm, and restart the daemon";
                failed("kvm", CheckResult::Warning, format!("{host} cannot run the cluster's x86-64 VMs"), hint)
            }));
        }
        for workload in view.workloads.values().filter(|workload| workload.requested.desired == DesiredState::Running) {
            let diagnosis = view.diagnose(workload);
            let result = match diagnosis.state {
                State::Degraded | State::Down | State::Blocked | State::Restarting | State::CrashLoop => {
                    CheckResult::Error
                }
                _ => continue,
            };
            let detail = format!("{} is {}: {}", workload.name, diagnosis.state, diagnosis.cause);
            checks.push(Check { name: "workload".into(), result, detail, hint: diagnosis.hint });
        }
        for problem in view.volumes.values().filter_map(|volume| view.diagnose_volume(volume)) {
            checks.push(failed("volume", CheckResult::Error, problem.cause, problem.hint));
        }
        // Without the store, the view shows the cluster as it was before the failure.
        if snapshot.error.is_none() {
            checks.extend(view.hosts.keys().filter(|host| view.is_alive(host)).map(|host| check_loss_of(&view, host)));
        }
        for (host, report) in view.reports.iter().filter(|(_, report)| !report.set_aside.is_empty()) {
            let names: std::collections::BTreeSet<_> = report.set_aside.iter().map(|copy| &*copy.workload.0).collect();
            let detail = format!("{host} keeps old copies of {}", Vec::from_iter(names).join(", "));
            let hint = "`pollux cluster recover NAME` lists their directories; deleting one loses its data for good";
            checks.push(failed("set aside", CheckResult::Warning, detail, hint));
        }
        checks
    }

    fn check_store(&mut self) -> Vec<Check> {
        let health = self.store.health();
        let key = format!("doctor/{}", self.config.name);
        let started = Instant::now();
        let write = self.store.get(&key).and_then(|old| self.store.compare_and_swap(&key, old.as_ref(), Some(b"")));
        let latency =
            format!("at {}; a read and a write take {:.0?}", self.store_mover.describe_location(), started.elapsed());
        // Only etcd has a fault while a server responds.
        let has_alarm = health.members.iter().any(|(_, is_up)| *is_up);
        let mut checks = vec![match (&health.fault, write) {
            (Some(fault), _) if has_alarm => failed(
                "store",
                CheckResult::Error,
                fault,
                "compact and defragment etcd, and disarm the alarm with etcdctl",
            ),
            (Some(fault), _) => failed("store", CheckResult::Error, fault, self.store_mover.hint()),
            (_, Err(error)) => failed(
                "store",
                CheckResult::Error,
                format!("no failover can be decided: {error}"),
                self.store_mover.hint(),
            ),
            _ if started.elapsed() > MAX_STORE_LATENCY => failed(
                "store",
                CheckResult::Warning,
                latency,
                "each failover waits that long; give the store a faster disk",
            ),
            _ => passed("store", latency),
        }];
        checks.extend(health.usage.map(|(used, limit)| {
            let detail = format!("{} of {} MiB are used", used >> 20, limit >> 20);
            match used > limit / 100 * (100 - MIN_FREE_PERCENT) {
                true => failed(
                    "store quota",
                    CheckResult::Warning,
                    detail,
                    "free some space, or raise the quota; a full store decides no failover",
                ),
                false => passed("store quota", detail),
            }
        }));
        let down = health.members.iter().filter(|(_, is_up)| !is_up);
        checks.extend(down.map(|(member, _)| {
            failed("store", CheckResult::Error, format!("its member {member} is down"), "bring it back")
        }));
        checks
    }

    /// Returns `None` if the cluster has no webhook.
    fn check_webhook(&mut self) -> Option<Check> {
        let name = "webhook";
        let webhook = match self.webhook() {
            Ok(webhook) => webhook?,
            Err(error) => {
                return Some(Check {
                    name: name.into(),
                    result: CheckResult::Error,
                    detail: error.message,
                    hint: error.hint,
                });
            }
        };
        Some(match webhook.error {
            None => passed(name, format!("{} posts the events to {}", webhook.sender, webhook.origin)),
            Some(cause) => failed(
                name,
                CheckResult::Warning,
                format!("{} cannot post the events to {}: {cause}", webhook.sender, webhook.origin),
                "check the receiver, or change the URL with `pollux webhook set`",
            ),
        })
    }

    /// Checks that each member is up, reachable from this host, and has no fault.
    fn check_hosts(&self, view: &ClusterView) -> Vec<Check> {
        let mut checks = Vec::new();
        let own_versions = view.reports.get(&self.config.name).map(|report| report.versions);
        for (name, host) in &view.hosts {
            let error =
                |detail: String, hint: &str| failed("hosts", CheckResult::Error, format!("{name} {detail}"), hint);
            let defect = view.host_defect(name);
            checks.extend(defect.iter().map(|defect| error(format!("is faulty: {defect}"), &defect.hint(name))));
            let report = if view.is_alive(name) { view.reports.get(name) } else { None };
            let Some(report) = report else {
                if defect.is_none() {
                    checks.push(error("is down".into(), "bring it back, or start its daemon"));
                }
                continue;
            };
            if *name != self.config.name
                && let Err(cause) = remote::send(&self.dir, &host.address, &Request::GatewayStatus(Default::default()))
            {
                checks.push(error(
                    format!("is unreachable at {}: {}", host.address, error_line(&cause)),
                    "allow all TCP traffic between the hosts",
                ));
            }
            if own_versions.is_some_and(|versions| !versions.overlaps(report.versions)) {
                checks.push(error(
                    format!("runs {}, which cannot replicate with this host", report.software),
                    "upgrade the older one",
                ));
            }
            if view.judge_host(name) == Fitness::Slow {
                let detail = format!("{name} has a slow disk, and gets replicas only if no other host is eligible");
                checks.push(failed("hosts", CheckResult::Warning, detail, "check the disk and its load"));
            }
            // A link that is blamed on a host is reported for that host.
            let is_unexplained = |peer| defect.is_none() && view.is_alive(peer) && view.host_defect(peer).is_none();
            for (peer, fault) in report.evidence.bad_links.iter().filter(|(peer, _)| is_unexplained(*peer)) {
                let hint = "check the cables, the switch ports and the MTU of both hosts";
                checks.push(error(format!("has a link to {peer} that {fault}"), hint));
            }
            checks.extend(report.faults.iter().map(|fault| error(format!("reports: {}", fault.cause), &fault.hint)));
        }
        if checks.is_empty() {
            vec![passed("hosts", format!("all {} are up and reachable", view.hosts.len()))]
        } else {
            checks
        }
    }
}

/// Checks that each native workload could run on every host, and so could one that starts now.
fn check_cpus(view: &ClusterView) -> Vec<Check> {
    let mut checks = Vec::new();
    let cpus = Vec::from_iter(view.hosts.keys().filter_map(|host| Some((host, view.reports.get(host)?.cpu.as_ref()?))));
    let mut hidden = Vec::new();
    for (host, cpu) in &cpus {
        let missing = cpu.missing_for_level_2();
        if !missing.is_empty() {
            let detail = format!("{host} cannot run native workloads: it lacks {}", missing.join(", "));
            let hint = "if it is a VM, set its CPU type to \"x86-64-v2-AES\" or \"host\"";
            checks.push(failed("cpu", CheckResult::Warning, detail, hint));
            continue;
        }
        let (first, first_cpu) = cpus[0];
        if first_cpu.vendor != cpu.vendor {
            let detail =
                format!("{first} and {host} have CPUs of different vendors, and cannot share a native workload");
            checks.push(failed("cpu", CheckResult::Warning, detail, "give each vendor at least two hosts"));
            continue;
        }
        let unused = view.common_cpu(host, 0).map(|common| cpu.differences(&common)).unwrap_or_default();
        if !unused.is_empty() {
            hidden.push(format!("{} of {host}", unused.join(", ")));
        }
        let mut workloads = view.workloads.keys().map(|name| (name, view.missing_cpu_features(name, host)));
        if let Some((name, missing)) = workloads.find(|(_, missing)| !missing.is_empty()) {
            let detail = format!("{host} cannot run {name}: it lacks {}", missing.join(", "));
            let hint = format!("restart {name} with `--cpu cluster`, the default, which hides what some host lacks");
            checks.push(failed("cpu", CheckResult::Warning, detail, hint));
        }
    }
    if !hidden.is_empty() {
        checks.push(passed("cpu", format!("the hosts differ, so new workloads do not use {}", hidden.join("; "))));
    } else if checks.is_empty() {
        checks.push(passed("cpu", "all hosts have the same vendor and features"));
    }
    checks
}

/// Reports which workloads would stop if `host` failed now.
fn check_loss_of(view: &ClusterView, host: &HostName) -> Check {
    let loss = crate::requests::info::host_loss(view, host);
    let name = "single failure";
    let has_store = !loss.stops_store;
    let stopped = loss.stops.join(", ");
    match (has_store, stopped.is_empty()) {
        (true, true) if !loss.loses_clients.is_empty() => {
            let names = loss.loses_clients.join(", ");
            let detail =
                format!("the loss of {host} stops no workload, but clients that dial {names} there get no reply");
            let hint =
                "give clients the addresses of several hosts, or use a load balancer or a floating address (--ip)";
            Check { hint: Some(hint.into()), ..passed(name, detail) }
        }
        (true, true) => passed(name, format!("the loss of {host} stops nothing")),
        (true, false) => failed(
            name,
            CheckResult::Warning,
            format!("the loss of {host} stops {stopped}"),
            "`pollux status NAME` says why it has no usable backup",
        ),
        (false, _) => {
            let detail = format!(
                "the loss of {host} stops the store{}{stopped}",
                if stopped.is_empty() { "" } else { ", and with it " }
            );
            failed(
                name,
                CheckResult::Warning,
                detail,
                "run the store on another host, or as three members of etcd that are all up",
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_cluster::{CpuFeatures, Host, HostReport};

    #[test]
    fn cpu_differences_are_named() {
        let full = CpuFeatures { words: vec![u32::MAX; 11], has_cpuid_faulting: true, ..CpuFeatures::default() };
        let check = |other: CpuFeatures| {
            let mut view = ClusterView::default();
            for (name, cpu) in [("a", full.clone()), ("b", other)] {
                view.hosts.insert(HostName(name.into()), Host::default());
                view.reports.insert(HostName(name.into()), HostReport { cpu: Some(cpu), ..HostReport::default() });
            }
            check_cpus(&view).remove(0).detail
        };
        assert_eq!(check(full.clone()), "all hosts have the same vendor and features");
        assert!(check(CpuFeatures { has_cpuid_faulting: false, ..full.clone() }).ends_with("cpuid_fault of a"));
        assert!(check(CpuFeatures { vendor: "AuthenticAMD".into(), ..full.clone() }).contains("vendors"));
        assert!(check(CpuFeatures::default()).starts_with("b cannot run native workloads: it lacks pni, ssse3"));
    }
}
