//! A cluster of real daemons with one workload, named `vm`, and its client.

use super::{Client, CounterClient, POLLUX, TINY, blank_disk, compile_guest_program, eventually, ms};
use pollux_api::spec::MachineKind;
use pollux_api::{Error, ReplicaStatus, WorkloadInfo};
use pollux_testbed::{Layout, Signal, StoreKind, Testbed};
use rustix::process::{Pid, kill_process};
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// [`Testbed`] with methods that panic on failure. Hosts are identified by index.
pub struct Cluster(pub Testbed);

impl std::ops::Deref for Cluster {
    type Target = Testbed;

    fn deref(&self) -> &Testbed {
        &self.0
    }
}

impl Cluster {
    pub fn start(hosts: usize) -> Self {
        Self(Testbed::start(Path::new(POLLUX), hosts).expect("start the cluster"))
    }

    /// Starts three hosts that keep their records in `store`.
    pub fn with_store(store: &str) -> Self {
        let layout = Layout { store: StoreKind::External(store.into()), ..Layout::loopback(Path::new(POLLUX), 3) };
        Self(Testbed::start_with(layout).expect("start the cluster"))
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn run_ok(&self, host: usize, args: &[&str]) -> String {
        self.run(host, args).expect("the command succeeds")
    }

    /// Runs a command with `--json` that must succeed, and returns its last line.
    #[track_caller]
    pub fn run_json(&self, host: usize, args: &[&str]) -> Value {
        let output = self.run_ok(host, &[&["--json"], args].concat());
        let lines: Result<Vec<Value>, _> = output.lines().map(serde_json::from_str).collect();
        lines.ok().and_then(|mut lines| lines.pop()).unwrap_or_else(|| panic!("{args:?}: {output:?}"))
    }

    /// Runs a command with `--json` that must fail, and returns its error.
    #[track_caller]
    pub fn run_expect_err(&self, host: usize, args: &[&str]) -> Error {
        let output = self.command(host).arg("--json").args(args).output().expect("run the command");
        let error = super::json_error(&output.stderr).filter(|_| !output.status.success());
        error.unwrap_or_else(|| panic!("{args:?}: {output:?}"))
    }

    /// Waits until the workload is protected, and returns the hosts of its primary and of its backup.
    #[track_caller]
    pub fn wait_for_primary_and_backup(&self) -> [usize; 2] {
        let info = self.wait_protected("vm").expect("the workload becomes protected");
        [info.primary.as_ref(), info.backups.first()]
            .map(|host| self.host_index(host).expect("the host is a cluster member"))
    }

    /// The workload as the daemon of `host` sees it.
    #[track_caller]
    pub fn info(&self, host: usize) -> WorkloadInfo {
        self.client(host).workload("vm").and_then(|workload| workload.info()).expect("query the workload")
    }

    #[track_caller]
    pub fn status(&self, host: usize) -> ReplicaStatus {
        self.replica(host, "vm").status().expect("query the replica's status")
    }

    /// Sends `signal` to the replica on `host`, and to no other process.
    pub fn signal_replica(&self, host: usize, signal: Signal) {
        signal_process(self.status(host).pid, signal);
    }

    /// Runs `action`, and waits until a different pair of processes protects the workload.
    pub fn wait_for_new_pair_after(&self, action: impl FnOnce()) -> [usize; 2] {
        let pids = |hosts: [usize; 2]| hosts.map(|host| Some(self.replica(host, "vm").status().ok()?.pid));
        let old = pids(self.wait_for_primary_and_backup());
        action();
        eventually("another pair protects the workload", || {
            Some(self.wait_for_primary_and_backup())
                .filter(|hosts| pids(*hosts) != old && !pids(*hosts).contains(&None))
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

    /// Writes `vm.toml` and the other files of a workload into the new directory `name`, and starts its switch. Returns
    /// the directory and the service's address.
    ///
    /// All paths in the specification are relative. The failure timeout is raised, because on a busy machine a replica
    /// may stall for longer than the default. A killed replica is still detected at once, by its closed connection.
    pub fn prepare_workload(&self, kind: MachineKind, name: &str) -> (PathBuf, SocketAddr) {
        let dir = self.directory().join(name);
        std::fs::create_dir_all(dir.join("root")).unwrap();
        let (port, machine) = match kind {
            MachineKind::Kvm => panic!("`pollux-lab kvm-check` tests this kind"),
            MachineKind::Riscv => {
                blank_disk(&dir, "disk.img", 1 << 20);
                std::fs::copy(TINY, dir.join("tiny.elf")).unwrap();
                ("127.0.0.1:0:7000/udp", "riscv = { kernel = 'tiny.elf', disk = [{ path = 'disk.img' }] }")
            }
            MachineKind::Native => {
                compile_guest_program(&dir.join("root"), "counter");
                copy_shell(&dir.join("root"));
                let native = "native = { rootfs = 'root', command = ['/counter', '7000', '0', '/data/n'], \
                    volume = [{ source = 'data.img', target = '/data', size = '16M' }] }";
                ("127.0.0.1:0:7000", native)
            }
        };
        let (net, published) = self.start_switch(&[port]).expect("start the switch");
        let switch = net.trim_start_matches("switch=");
        let spec = format!("memory = '32M'\nnet = [{{ switch = '{switch}' }}]\nmachine.{machine}\n");
        let spec = spec + "stop-timeout = '1s'\nprotection.failure-timeout = '10s'\n";
        std::fs::write(dir.join("vm.toml"), spec).unwrap();
        (dir, published[0])
    }

    /// Starts a workload from host 0 with `pollux run -d`.
    pub fn run_workload(&self, kind: MachineKind) -> ServiceClient {
        let (dir, address) = self.prepare_workload(kind, "workload");
        self.run_ok(0, &["run", "-d", &super::path_in(&dir, "vm.toml")]);
        ServiceClient::connect(kind, address)
    }
}

pub fn signal_process(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid as i32).expect("the PID is valid"), signal).expect("send the signal");
}

/// Copies the host's `/bin/sh`, `/bin/tar` and their libraries into `root`.
pub fn copy_shell(root: &Path) {
    let script = r#"cp --parents -L $(ldd /bin/sh /bin/tar | grep -o '/[^ :]*' | sort -u) "$0""#;
    assert!(std::process::Command::new("sh").args(["-c", script]).arg(root).status().expect("sh").success());
}

/// The client of a workload from [`Cluster::prepare_workload`]. It fails if a response contradicts an earlier one.
pub enum ServiceClient {
    Riscv(Client),
    Native(CounterClient, SocketAddr),
}

impl ServiceClient {
    pub fn connect(kind: MachineKind, address: SocketAddr) -> Self {
        match kind {
            MachineKind::Kvm => panic!("`pollux-lab kvm-check` tests this kind"),
            MachineKind::Riscv => {
                let mut client = Client::new(address, 1);
                client.wait_ready();
                Self::Riscv(client)
            }
            MachineKind::Native => Self::Native(CounterClient::connect(address), address),
        }
    }

    /// Sends further writes, and checks that no acknowledged state is lost from memory, the disk or the connection.
    #[track_caller]
    pub fn check(&mut self) {
        match self {
            Self::Riscv(client) => {
                client.run_load(ms(20)).and_then(|()| client.verify()).expect("no acknowledged write is lost");
            }
            Self::Native(counter, _) => {
                assert!((0..8).all(|_| counter.increment()), "response {} is wrong", counter.expected_count);
            }
        }
    }

    /// Checks that the workload has started again, with all acknowledged data on its disk.
    #[track_caller]
    pub fn check_restarted(&mut self) {
        match self {
            Self::Riscv(client) => {
                client.expected_count = 0;
                client.verify().expect("the disk is intact, and the in-memory counter is reset");
            }
            Self::Native(counter, address) => {
                let reconnected = CounterClient::connect(*address);
                assert_eq!(reconnected.expected_count, counter.expected_count + 1, "the volume has kept the count");
                *counter = reconnected;
            }
        }
    }
}
