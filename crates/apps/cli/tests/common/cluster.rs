//! A cluster of real daemons with one workload, named `vm`, and its client.

use super::{
    Client, CounterClient, TINY, blank_disk, compile_guest_program, eventually, free_port, ms, release_binary,
};
use pollux_api::spec::MachineKind;
use pollux_api::{Error, ReplicaStatus, WorkloadInfo};
use pollux_testbed::{HostNetwork, Layout, LocalCluster, Signal, StoreKind, Testbed};
use rustix::process::{Pid, kill_process};
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The index of the hub in a [`host_network`], which is also the number of its hosts.
pub const HUB: usize = 3;

/// Creates three hosts and a hub as network namespaces. `name` must be unique among the tests.
pub fn host_network(name: &str) -> Arc<HostNetwork> {
    Arc::new(HostNetwork::create(name, HUB).expect("create the namespaces"))
}

/// Like [`host_network`]. Each host has a bridge `br0` to the clients.
pub fn bridged_network(name: &str) -> Arc<HostNetwork> {
    let network = host_network(name);
    for host in 0..HUB {
        network.add_bridge(host).expect("create the bridge");
    }
    network
}

/// A [`Testbed`] with the assertions that the tests share. Hosts are identified by index.
pub struct Cluster(Testbed);

impl std::ops::Deref for Cluster {
    type Target = Testbed;

    fn deref(&self) -> &Testbed {
        &self.0
    }
}

impl Cluster {
    pub fn start(hosts: usize) -> Self {
        Self::start_with(Layout::loopback(Path::new(release_binary()), hosts))
    }

    /// Starts three hosts that keep their records in `store`.
    pub fn with_store(store: StoreKind) -> Self {
        Self::start_with(Layout { store, ..Layout::loopback(Path::new(release_binary()), 3) })
    }

    /// Starts a host in each namespace of `network`. `flags` are further flags of `cluster init` and `join`.
    pub fn in_namespaces(network: &Arc<HostNetwork>, flags: &[&str]) -> Self {
        let layout = Layout::namespaces(Path::new(release_binary()), network.clone());
        Self::start_with(Layout { flags: super::strings(flags), ..layout })
    }

    pub fn start_with(layout: Layout) -> Self {
        Self(Testbed::start_with(layout).expect("start the cluster"))
    }

    /// Prepares the hosts, of which none is in a cluster yet.
    pub fn create(layout: Layout) -> Self {
        Self(Testbed::create(layout).expect("prepare the hosts"))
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
        let error = if output.status.success() { None } else { super::json_error(&output.stderr) };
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

    /// The process ID of the daemon on `host`.
    #[track_caller]
    pub fn daemon_pid(&self, host: usize) -> u32 {
        let is_daemon = |pid: &i32| {
            std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|args| args.contains("\0daemon\0"))
        };
        self.processes(host).into_iter().find(is_daemon).expect("the daemon runs") as u32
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
    pub fn signal_all(&self, hosts: &[usize], signal: Signal) {
        _ = self.signal_hosts(hosts, signal).expect("the hosts' processes exit");
    }

    #[track_caller]
    pub fn restart(&self, host: usize) {
        self.restart_host(host).expect("the daemon starts");
    }

    /// Writes `vm.toml` and the other files of a workload into the new directory `name`. Returns the directory, and
    /// where the workload is published. All paths in the specification are relative.
    ///
    /// The embedded guest has no DHCP client, so it must be the first workload on the cluster network.
    pub fn prepare_workload(&self, kind: MachineKind, name: &str) -> (PathBuf, ServiceAddress) {
        let dir = self.directory().join(name);
        std::fs::create_dir_all(dir.join("root")).unwrap();
        let (guest_port, machine) = match kind {
            MachineKind::Kvm => panic!("`pollux-lab kvm-check` tests this kind"),
            MachineKind::Riscv => {
                blank_disk(&dir, "disk.img", 1 << 20);
                std::fs::copy(TINY, dir.join("tiny.elf")).unwrap();
                ("7000/udp", "riscv = { kernel = 'tiny.elf', disk = [{ path = 'disk.img' }] }")
            }
            MachineKind::Native => {
                compile_guest_program(&dir.join("root"), "counter");
                copy_shell(&dir.join("root"));
                let native = "native = { rootfs = 'root', command = ['/counter', '7000', '0', '/data/n'], \
                    volume = [{ source = 'data.img', target = '/data', size = '16M' }] }";
                ("7000", native)
            }
        };
        let port = free_port();
        let mut spec = format!("memory = '32M'\nports = ['{port}:{guest_port}']\nstop-timeout = '1s'\n");
        spec += &format!("machine.{machine}\n");
        if let Some(timeout) = pollux_testbed::scaled_failure_timeout() {
            spec += &format!("protection.failure-timeout = '{timeout}'\n");
        }
        std::fs::write(dir.join("vm.toml"), spec).unwrap();
        let hosts = self.hosts().len();
        (dir, ServiceAddress { port, hosts, tcp_host: hosts - 1 })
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

/// Copies the host's `/bin/sh` and its libraries into `root`.
pub fn copy_shell(root: &Path) {
    copy_programs(root, "/bin/sh");
}

/// Copies programs of the host, whose paths are separated by spaces, and their libraries into `root`.
pub fn copy_programs(root: &Path, programs: &str) {
    let script = r#"cp --parents -L $1 $(ldd $1 | grep -o '/[^ :]*' | grep '\.so' | sort -u) "$0""#;
    assert!(
        std::process::Command::new("sh").args(["-c", script]).arg(root).arg(programs).status().expect("sh").success()
    );
}

/// The port that the gateways of all hosts publish for a workload from [`Cluster::prepare_workload`].
#[derive(Clone, Copy)]
pub struct ServiceAddress {
    port: u16,
    hosts: usize,
    /// The host whose gateway carries a TCP client's connection, which ends if that host fails. The default is the last
    /// host, because the first primary is on the first. A UDP client tries all hosts.
    pub tcp_host: usize,
}

impl ServiceAddress {
    fn on(self, host: usize) -> SocketAddr {
        (LocalCluster::publish_address(host), self.port).into()
    }
}

/// The client of a workload from [`Cluster::prepare_workload`]. It fails if a response contradicts an earlier one.
pub enum ServiceClient {
    Riscv(Client),
    Native(CounterClient, SocketAddr),
}

impl ServiceClient {
    pub fn connect(kind: MachineKind, address: ServiceAddress) -> Self {
        match kind {
            MachineKind::Kvm => panic!("`pollux-lab kvm-check` tests this kind"),
            MachineKind::Riscv => {
                let mut client = Client::new(address.on(0), 1);
                client.addresses.extend((1..address.hosts).map(|host| address.on(host)));
                client.wait_ready();
                Self::Riscv(client)
            }
            MachineKind::Native => {
                let address = address.on(address.tcp_host);
                Self::Native(CounterClient::connect(address), address)
            }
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
