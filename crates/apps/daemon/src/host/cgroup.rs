//! Gives each replica a control group, if the host has delegated a subtree to the daemon.
//!
//! ```text
//! pollux.service/            the delegated group, which has no processes
//!   daemon/                  the daemon and the gateway
//!   replica-NAME/            a replica and its workers
//! ```
//!
//! The daemon must have been started in `daemon/`. If it moved there itself, systemd would start its successor in the
//! delegated group, which the kernel refuses while replicas run.
//!
//! Source: Linux, `Documentation/admin-guide/cgroup-v2.rst`; `Delegate=` in systemd.resource-control(5).

use pollux_api::Spec;
use pollux_api::spec::Machine;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

const MOUNT_POINT: &str = "/sys/fs/cgroup";
const DAEMON_GROUP: &str = "daemon";
const REPLICA_PREFIX: &str = "replica-";
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// Enough for a replica with all its vCPUs, or with all its workers, which have two threads each.
const MAX_TASKS: u32 = 10_000;
/// A replica that has used its quota sends no keepalive for the rest of the period. The kernel's default of 100 ms would
/// be a third of the failure timeout.
const CPU_PERIOD_US: u64 = 10_000;

/// A control group in which the daemon may create others.
#[derive(Debug)]
pub(crate) struct DelegatedGroup(PathBuf);

/// Returns the content of `cpu.max`.
fn cpu_max(spec: &Spec) -> String {
    let millicpus = match &spec.machine {
        Machine::Native(native) => native.cpus.map(|cpus| cpus.millis()),
        // The replica's own threads get one more.
        Machine::Riscv(vm) | Machine::Kvm(vm) => Some((vm.cpus + 1) * 1000),
    };
    match millicpus {
        Some(millicpus) => format!("{} {CPU_PERIOD_US}", u64::from(millicpus) * CPU_PERIOD_US / 1000),
        None => format!("max {CPU_PERIOD_US}"),
    }
}

impl DelegatedGroup {
    /// Finds the group that was delegated to this process. The error says why there is none.
    pub(crate) fn find() -> Result<Self, String> {
        let membership = fs::read_to_string("/proc/self/cgroup").map_err(|error| error.to_string())?;
        Self::find_in(Path::new(MOUNT_POINT), &membership)
    }

    fn find_in(mount_point: &Path, membership: &str) -> Result<Self, String> {
        let own = membership.lines().find_map(|line| line.strip_prefix("0::/")).ok_or("the host has no cgroup v2")?;
        let parent = if Path::new(own).ends_with(DAEMON_GROUP) { Path::new(own).parent() } else { None };
        let parent = parent.ok_or_else(|| format!("the daemon is in /{own}, not in a subgroup `{DAEMON_GROUP}`"))?;
        let path = mount_point.join(parent);
        let available = fs::read_to_string(path.join("cgroup.controllers")).unwrap_or_default();
        for controller in CONTROLLERS {
            if !available.split_whitespace().any(|name| name == controller) {
                return Err(format!("{} lacks the controller {controller}", path.display()));
            }
        }
        rustix::fs::access(path.join("cgroup.subtree_control"), rustix::fs::Access::WRITE_OK)
            .map_err(|error| format!("{} is not writable: {error}", path.display()))?;
        Ok(Self(path))
    }

    /// Creates or updates the group for a replica of `spec`, and returns its directory.
    pub(crate) fn prepare(&self, spec: &Spec) -> io::Result<PathBuf> {
        fs::write(self.0.join("cgroup.subtree_control"), CONTROLLERS.map(|name| format!("+{name}")).join(" "))?;
        let group = self.group_of(&spec.name);
        fs::create_dir_all(&group)?;
        fs::write(group.join("memory.max"), spec.replica_memory_limit().to_string())?;
        // A replica cannot continue without one of its workers.
        fs::write(group.join("memory.oom.group"), "1")?;
        fs::write(group.join("pids.max"), MAX_TASKS.to_string())?;
        fs::write(group.join("cpu.max"), cpu_max(spec))?;
        Ok(group)
    }

    /// Removes the group of a replica that has exited.
    pub(crate) fn remove(&self, name: &str) {
        // This fails while a worker is still exiting. The next replica then reuses the group.
        let _ = fs::remove_dir(self.group_of(name));
    }

    fn group_of(&self, name: &str) -> PathBuf {
        self.0.join(format!("{REPLICA_PREFIX}{name}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::spec::{Native, VmSpec};

    #[test]
    fn replica_gets_limits_only_in_a_delegated_group() {
        let mount_point = tempfile::tempdir().unwrap();
        let unit = mount_point.path().join("pollux.service");
        let find = |membership| DelegatedGroup::find_in(mount_point.path(), membership);
        let delegated = "1:cpu:/\n0::/pollux.service/daemon\n";
        fs::create_dir(&unit).unwrap();
        fs::write(unit.join("cgroup.subtree_control"), "").unwrap();
        fs::write(unit.join("cgroup.controllers"), "cpuset memory pids\n").unwrap();
        assert!(find(delegated).unwrap_err().ends_with("lacks the controller cpu"));
        fs::write(unit.join("cgroup.controllers"), "cpu io memory pids\n").unwrap();
        for membership in ["1:cpu:/pollux.service/daemon\n", "0::/\n", "0::/pollux.service\n"] {
            assert!(find(membership).is_err(), "{membership}");
        }

        let native = |cpus: &str| Machine::Native(Native { cpus: Some(cpus.parse().unwrap()), ..Native::default() });
        let parallel = |cpus| Machine::Native(Native { cpus, parallel_threads: Some(4), ..Native::default() });
        for (machine, quota) in [
            (native("0.5"), "5000 10000"),
            (native("1.5"), "15000 10000"),
            (native("2"), "20000 10000"),
            (parallel(None), "max 10000"),
            (parallel("2.5".parse().ok()), "25000 10000"),
            (Machine::Native(Native::default()), "max 10000"),
            (Machine::Kvm(VmSpec { cpus: 2, ..VmSpec::default() }), "30000 10000"),
        ] {
            let spec = Spec { name: "db".into(), memory: "1G".parse().ok(), machine, ..Spec::default() };
            let group = find(delegated).unwrap().prepare(&spec).unwrap();
            assert_eq!(group, unit.join("replica-db"));
            let read = |file| fs::read_to_string(group.join(file)).unwrap();
            assert_eq!(["cpu.max", "memory.max", "pids.max"].map(read), [quota, "6442450944", "10000"]);
            assert_eq!(read("../cgroup.subtree_control"), "+cpu +memory +pids");
        }
    }
}
