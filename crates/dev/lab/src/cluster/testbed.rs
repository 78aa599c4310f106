//! The hosts of an experiment, with their store, workloads and clients. This module does what hardware and an init system
//! would do: it powers hosts off and on, and restarts etcd and the daemon.
//!
//! The process moves into the hub's network namespace, where the clients run.

use super::client::{Client, Service};
use anyhow::{Context, Result, ensure};
use pollux_api::{ReplicaStatus, WorkloadInfo};
use pollux_demo::cluster::{HostOptions, LocalCluster, Signal};
use pollux_demo::processes::{binary, wait_until};
use pollux_store::test_cluster::{EtcdCluster, MemberHost};
use pollux_testbed::HostNetwork;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::os::fd::AsFd;
use std::process::Command;
use std::time::{Duration, Instant};

/// How long the cluster may take to protect all workloads once every fault is repaired.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The size of a state directory that is a file system of its own.
const DISK_SIZE: &str = "size=4G";

pub struct Layout {
    /// Three hosts run one member of etcd each. With more hosts, etcd has one member, in the hub.
    pub hosts: usize,
    /// Whether each state directory is a tmpfs, so that it can be full.
    pub has_tmpfs: bool,
    pub services: &'static [Service],
    /// Further flags of `pollux run`.
    pub flags: &'static [&'static str],
    /// A client's pause between a response and its next request.
    pub pause: Duration,
}

pub struct Testbed {
    pub clients: Vec<Client>,
    pub etcd: EtcdCluster,
    pub cluster: LocalCluster,
    pub network: HostNetwork,
    layout: Layout,
    is_on: Vec<bool>,
}

/// Runs a program. The error includes its standard error.
pub fn run_tool(program: &str, args: &[&str]) -> Result<()> {
    let output = Command::new(program).args(args).output().with_context(|| format!("cannot start {program}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cannot run `{program} {}`: {}", args.join(" "), stderr.trim());
    Ok(())
}

impl Testbed {
    /// Runs `experiment` on a new cluster. If it fails, the logs are kept.
    pub fn run<T>(layout: Layout, experiment: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let network = HostNetwork::create("lab", layout.hosts)?;
        (0..layout.hosts).try_for_each(|host| network.add_bridge(host))?;
        let pollux = binary()?;
        let host = |host| HostOptions {
            pollux: pollux.clone(),
            prefix: network.exec_prefix(host),
            address: format!("{}:7878", HostNetwork::cluster_ip(host)),
            flags: vec!["--bridge=br0".into()],
        };
        let cluster = LocalCluster::create("/tmp".as_ref(), (0..layout.hosts).map(host).collect())?;
        // The roots may have to be downloaded, which is impossible from the hub.
        let run_args = layout.services.iter().map(|service| service.run_args(cluster.directory()));
        let run_args = run_args.collect::<Result<Vec<_>>>()?;
        let hub = std::fs::File::open(format!("/run/netns/{}", network.namespace(layout.hosts)))?;
        move_into_link_name_space(hub.as_fd(), Some(LinkNameSpaceType::Network))?;
        let member =
            |host: usize, command_prefix| MemberHost { command_prefix, address: format!("10.78.0.{}", host + 1) };
        let members = match layout.hosts {
            3 => (0..3).map(|host| member(host, cluster.exec_prefix(host))).collect(),
            hub => vec![member(hub, ["setpriv", "--pdeathsig", "KILL"].map(String::from).to_vec())],
        };
        let etcd = EtcdCluster::start(cluster.directory(), members)?;
        let mut testbed = Self { clients: Vec::new(), etcd, cluster, network, is_on: vec![true; layout.hosts], layout };
        tracing::info!("the cluster is in {}", testbed.cluster.directory().display());
        let result = testbed.initialize(&run_args).and_then(|()| experiment(&mut testbed));
        if result.is_err() {
            testbed.save_state();
        }
        if testbed.layout.has_tmpfs {
            testbed.hosts().for_each(|host| _ = run_tool("umount", &["--lazy", &testbed.host_dir(host)]));
        }
        result
    }

    fn initialize(&mut self, run_args: &[Vec<String>]) -> Result<()> {
        for host in self.hosts().filter(|_| self.layout.has_tmpfs) {
            run_tool("mount", &["--mkdir", "-t", "tmpfs", "-o", DISK_SIZE, "tmpfs", &self.host_dir(host)])?;
        }
        self.cluster.initialize(&self.store_url())?;
        for (service, args) in self.layout.services.iter().zip(run_args) {
            let args: Vec<_> = args.iter().map(String::as_str).collect();
            self.cluster.run(0, &[&["run", "-d"], self.layout.flags, &args].concat())?;
            self.clients.push(Client::start(*service, self.layout.pause));
        }
        Ok(())
    }

    /// Keeps the cluster's directory, and adds each host's view and small files to it.
    fn save_state(&self) {
        self.cluster.keep_directory();
        for host in self.hosts() {
            let commands = [&["ls"][..], &["--json", "ls"], &["cluster", "hosts"], &["cluster", "events"]];
            let output = commands.map(|args| self.cluster.run(host, args).unwrap_or_else(|error| format!("{error}\n")));
            let _ = std::fs::write(self.cluster.host_dir(host).with_extension("txt"), output.concat());
            let script =
                r#"mkdir "$0.saved" && cd "$0" && find . -type f -size -9M -exec cp --parents {} "$0.saved" \;"#;
            let _ = run_tool("sh", &["-c", script, &self.host_dir(host)]);
        }
        tracing::error!("the logs are in {}", self.cluster.directory().display());
    }

    pub fn hosts(&self) -> std::ops::Range<usize> {
        0..self.layout.hosts
    }

    fn host_dir(&self, host: usize) -> String {
        self.cluster.host_dir(host).display().to_string()
    }

    pub fn store_url(&self) -> String {
        format!("etcd:{}", self.etcd.url("pollux"))
    }

    /// The links go down first, so the other hosts receive no TCP reset and must rely on timeouts.
    pub fn power_off(&mut self, hosts: &[usize]) -> Result<()> {
        self.network.set_links(hosts, &[0, 1], false)?;
        for &host in hosts {
            self.cluster.signal_host(host, Signal::KILL)?;
            self.is_on[host] = false;
            if self.layout.hosts == 3 {
                self.etcd.kill(host);
            }
        }
        Ok(())
    }

    /// Connects a host, and starts its etcd if it was off. [`Self::start_daemon`] completes the boot.
    pub fn power_on(&mut self, host: usize) -> Result<()> {
        let was_off = !std::mem::replace(&mut self.is_on[host], true);
        if was_off {
            // A reboot removes the TAP devices.
            let links = self.network.ip(host, "link")?;
            for device in links.lines().filter_map(|line| line.split(' ').next()).filter(|name| name.starts_with("px"))
            {
                self.network.ip(host, &format!("link del {device}"))?;
            }
        }
        self.network.set_links(&[host], &[0, 1], true)?;
        if was_off && self.layout.hosts == 3 {
            self.etcd.spawn_member(host)?;
        }
        Ok(())
    }

    /// Starts the daemon unless it runs. It exits if it cannot reach the store.
    pub fn start_daemon(&self, host: usize) -> Result<()> {
        if self.cluster.client(host).daemon().is_listening() { Ok(()) } else { self.cluster.restart_host(host) }
    }

    /// Shrinks a host's file system to the space in use, or restores its size.
    pub fn set_disk_full(&self, host: usize, is_full: bool) -> Result<()> {
        // The kernel refuses the size if a file has grown in the meantime.
        wait_until(RECOVERY_TIMEOUT, || {
            let space = rustix::fs::statvfs(self.host_dir(host))?;
            let size = if is_full { format!("nr_blocks={}", space.f_blocks - space.f_bfree) } else { DISK_SIZE.into() };
            let options = format!("remount,{size}");
            Ok(run_tool("mount", &["--options-mode=ignore", "-o", &options, &self.host_dir(host)]).ok())
        })
    }

    /// The hosts that are on and have a replica of `service`, with its status.
    pub fn replicas(&self, service: Service) -> impl Iterator<Item = (usize, ReplicaStatus)> {
        let status = move |host| Some((host, self.cluster.replica(host, service.name()).status().ok()?));
        self.hosts().filter(|host| self.is_on[*host]).filter_map(status)
    }

    /// Waits until a clone of `service` has sent `bytes` of the machine, and returns the target's host.
    pub fn wait_for_clone(&self, service: Service, bytes: u64, timeout: Duration) -> Result<usize> {
        let target = || {
            let join =
                self.replicas(service).find_map(|(_, status)| status.join).filter(|join| join.sent_bytes >= bytes)?;
            self.hosts().find(|host| join.backup.starts_with(&format!("10.78.0.{}:", host + 1)))
        };
        wait_until(timeout, || Ok(target())).context("no clone has started")
    }

    /// The hosts of a workload's primary and of its backups, in this order.
    pub fn placement(&self, info: &WorkloadInfo) -> Result<Vec<usize>> {
        info.primary.iter().chain(&info.backups).map(|host| self.cluster.host_index(Some(host))).collect()
    }

    /// The number of connections that have ended, of all clients. Fails if a response was wrong.
    pub fn disconnects(&self) -> Result<u64> {
        self.clients.iter().map(|client| Ok(client.observations()?.disconnects)).sum()
    }

    /// Returns whether every client receives a few more responses within `timeout`. Fails if a response was wrong.
    pub fn is_serving(&self, timeout: Duration) -> Result<bool> {
        let counts =
            || self.clients.iter().map(|client| Ok(client.observations()?.responses)).collect::<Result<Vec<_>>>();
        let before = counts()?;
        let progress = || Ok(counts()?.iter().zip(&before).all(|(now, before)| *now > before + 2).then_some(()));
        let is_serving = wait_until(timeout, progress).is_ok();
        counts().map(|_| is_serving)
    }

    /// Powers all hosts on, and checks once that the workloads serve and are protected.
    pub fn check_recovered(&mut self) -> Result<Vec<WorkloadInfo>> {
        self.hosts().try_for_each(|host| if self.is_on[host] { Ok(()) } else { self.power_on(host) })?;
        self.hosts().try_for_each(|host| self.start_daemon(host))?;
        let check = || -> Result<Vec<_>> {
            self.clients.iter().map(|client| self.cluster.check_protected(client.service.name())).collect()
        };
        check()?;
        ensure!(self.is_serving(Duration::from_secs(1))?, "the workloads are protected, but do not serve");
        check()
    }

    /// Waits until [`Self::check_recovered`] succeeds. `on_error` receives each of its errors.
    pub fn recover_with(&mut self, mut on_error: impl FnMut(&Self, &str)) -> Result<Vec<WorkloadInfo>> {
        let (started, mut logged_at) = (Instant::now(), Instant::now());
        loop {
            let result = self.check_recovered();
            self.disconnects()?;
            if let Some(error) = result.as_ref().err().filter(|_| logged_at.elapsed() > LOG_INTERVAL) {
                tracing::info!("  waiting: {}", error.to_string().lines().last().unwrap_or_default());
                logged_at = Instant::now();
            }
            match result {
                Err(error) if started.elapsed() < RECOVERY_TIMEOUT => on_error(self, &error.to_string()),
                result => return result.context("the cluster has not recovered"),
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    pub fn recover(&mut self) -> Result<Vec<WorkloadInfo>> {
        self.recover_with(|_, _| {})
    }
}
