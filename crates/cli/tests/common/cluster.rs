//! A cluster of real daemons with one workload, named `vm`, and its client.

use super::{Client, Counter, POLLUX, TINY, blank_disk, eventually, guest_program, ms};
use pollux_api::spec::MachineKind;
use pollux_api::{Error, ReplicaStatus, WorkloadInfo};
use pollux_demo::cluster::{HostOptions, LocalCluster, Signal};
use rustix::process::{Pid, kill_process};
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// [`LocalCluster`] with methods that panic on failure. Hosts are indices.
pub struct Cluster(pub LocalCluster);

impl std::ops::Deref for Cluster {
    type Target = LocalCluster;

    fn deref(&self) -> &LocalCluster {
        &self.0
    }
}

impl Cluster {
    pub fn start(hosts: usize) -> Self {
        Self(LocalCluster::start(Path::new(POLLUX), hosts).expect("a cluster"))
    }

    /// Three hosts that keep their records in `store`.
    pub fn with_store(store: &str) -> Self {
        let host = |_| HostOptions { prefix: Vec::new(), address: pollux_demo::free_address().expect("a port") };
        let hosts = (0..3).map(host).collect();
        Self(LocalCluster::start_with(Path::new(POLLUX), hosts, Some(store)).expect("a cluster"))
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn succeed(&self, host: usize, args: &[&str]) -> String {
        self.run(host, args).expect("success")
    }

    /// Runs a command with `--json` that must succeed, and returns its last line.
    #[track_caller]
    pub fn json(&self, host: usize, args: &[&str]) -> Value {
        let output = self.succeed(host, &[&["--json"], args].concat());
        let lines: Result<Vec<Value>, _> = output.lines().map(serde_json::from_str).collect();
        lines.ok().and_then(|mut lines| lines.pop()).unwrap_or_else(|| panic!("{args:?}: {output:?}"))
    }

    /// Runs a command with `--json` that must fail, and returns its error.
    #[track_caller]
    pub fn fail(&self, host: usize, args: &[&str]) -> Error {
        let output = self.command(host).arg("--json").args(args).output().expect("it runs");
        let error = super::json_error(&output.stderr).filter(|_| !output.status.success());
        error.unwrap_or_else(|| panic!("{args:?}: {output:?}"))
    }

    /// Waits until the workload is protected, and returns the hosts of its primary and of its backup.
    #[track_caller]
    pub fn protected(&self) -> [usize; 2] {
        let info = self.wait_protected("vm").expect("protection");
        [info.primary, info.backup].map(|host| self.host_index(host.as_ref()).expect("a member"))
    }

    /// The workload as the daemon of `host` sees it.
    #[track_caller]
    pub fn info(&self, host: usize) -> WorkloadInfo {
        self.client(host).workload("vm").and_then(|workload| workload.info()).expect("a workload")
    }

    #[track_caller]
    pub fn status(&self, host: usize) -> ReplicaStatus {
        self.replica(host, "vm").status().expect("a replica")
    }

    /// Sends `signal` to the replica on `host`, and to no other process.
    pub fn signal_replica(&self, host: usize, signal: Signal) {
        signal_process(self.status(host).pid, signal);
    }

    /// Runs `before`, and waits until a different pair of processes protects the workload.
    pub fn protected_after(&self, before: impl FnOnce()) -> [usize; 2] {
        let pids = |hosts: [usize; 2]| hosts.map(|host| Some(self.replica(host, "vm").status().ok()?.pid));
        let old = pids(self.protected());
        before();
        eventually("another pair protects the workload", || {
            Some(self.protected()).filter(|hosts| pids(*hosts) != old && !pids(*hosts).contains(&None))
        })
    }

    #[track_caller]
    pub fn signal(&self, host: usize, signal: Signal) {
        _ = self.signal_host(host, signal).expect("the host's processes exit");
    }

    #[track_caller]
    pub fn restart(&self, host: usize) {
        self.restart_host(host).expect("the daemon starts");
    }

    /// Writes the files of a workload into the new directory `name`, with `vm.toml` among them, and starts its switch.
    ///
    /// All paths in the specification are relative, and only the failure timeout is not the default: on a busy machine
    /// a replica may stall for longer than that. A killed replica closes its link, which needs no timeout.
    pub fn prepare(&self, kind: MachineKind, name: &str) -> (PathBuf, SocketAddr) {
        let dir = self.directory().join(name);
        std::fs::create_dir_all(dir.join("root")).unwrap();
        let (port, machine) = match kind {
            MachineKind::Riscv => {
                blank_disk(&dir, "disk.img", 1 << 20);
                std::fs::copy(TINY, dir.join("tiny.elf")).unwrap();
                ("127.0.0.1:0:7000/udp", "riscv = { kernel = 'tiny.elf', disk = [{ path = 'disk.img' }] }")
            }
            MachineKind::Native => {
                guest_program(&dir.join("root"), "counter");
                copy_shell(&dir.join("root"));
                let native = "native = { rootfs = 'root', command = ['/counter', '7000', '0', '/data/n'], \
                    volume = [{ source = 'data.img', target = '/data', size = '16M' }] }";
                ("127.0.0.1:0:7000", native)
            }
        };
        let (net, published) = self.start_switch(&[port]).expect("a switch");
        let switch = net.trim_start_matches("switch=");
        let spec = format!("memory = '32M'\nnet = [{{ switch = '{switch}' }}]\nmachine.{machine}\n");
        let spec = spec + "protection.failure-timeout = '10s'\n";
        std::fs::write(dir.join("vm.toml"), spec).unwrap();
        (dir, published[0])
    }

    /// Starts a workload from host 0 with `pollux run -d`.
    pub fn run_workload(&self, kind: MachineKind) -> Service {
        let (dir, address) = self.prepare(kind, "workload");
        self.succeed(0, &["run", "-d", &super::path_in(&dir, "vm.toml")]);
        Service::connect(kind, address)
    }
}

pub fn signal_process(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid as i32).expect("a process"), signal).expect("a signal");
}

/// Copies the host's `/bin/sh` and its libraries into `root`.
fn copy_shell(root: &Path) {
    let script = r#"cp --parents -L /bin/sh $(ldd /bin/sh | grep -o '/[^ ]*') "$0""#;
    assert!(std::process::Command::new("sh").args(["-c", script]).arg(root).status().expect("sh").success());
}

/// The client of a workload from [`Cluster::prepare`]. It fails if a response contradicts an earlier one.
pub enum Service {
    Riscv(Client),
    Native(Counter, SocketAddr),
}

impl Service {
    pub fn connect(kind: MachineKind, address: SocketAddr) -> Self {
        match kind {
            MachineKind::Riscv => {
                let mut client = Client::new(address, 1);
                client.wait_ready();
                Self::Riscv(client)
            }
            MachineKind::Native => Self::Native(Counter::connect(address), address),
        }
    }

    /// Writes more, and checks that memory, disk and the connection have kept all that was acknowledged.
    #[track_caller]
    pub fn check(&mut self) {
        match self {
            Self::Riscv(client) => {
                client.exercise(ms(20)).and_then(|()| client.verify()).expect("nothing is lost");
            }
            Self::Native(counter, _) => {
                assert!((0..8).all(|_| counter.count_one()), "response {} is wrong", counter.counted);
            }
        }
    }

    /// Checks that the workload has started again, with all acknowledged data on its disk.
    #[track_caller]
    pub fn check_restarted(&mut self) {
        match self {
            Self::Riscv(client) => {
                client.counted = 0;
                client.verify().expect("the disk is kept, and the counter in memory is not");
            }
            Self::Native(counter, address) => {
                let again = Counter::connect(*address);
                assert_eq!(again.counted, counter.counted + 1, "the count in the volume");
                *counter = again;
            }
        }
    }
}
