//! Runs a row's program on one system, and accounts for its CPU time.
//!
//! Two hosts and the clients have network namespaces of their own. The server is on the bridge of the first host, at
//! the same address on every system but [`System::Published`].
//!
//! Each host has a control group, which counts the CPU time of all its processes, including those that have exited. On
//! every system, the program's `/data` is on the same file system of the host.

use super::container::{Container, ContainerSpec, Runtime, steer_packets};
use super::environment::{CpuLayout, Environment, move_to_cpus, taskset_prefix};
use super::group::{GROUP_EXIT_TIMEOUT, Group};
use super::rows::{PORT, Row, SERVER_FUNCTIONS};
use super::system::System;
use crate::link::Link;
use crate::measure::workload::{self, DISK_DIRECTORY, Side, Workload};
use crate::process::output_of;
use crate::wire::LinkConditions;
use anyhow::{Context, Result, ensure};
use pollux_testbed::{HostNetwork, wait_until};
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The floating address, or that of the container. It is on [`HostNetwork::SERVICE_SEGMENT`], as is the next one.
const SERVER_IP: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 50);
const STANDBY_IP: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 51);
const VOLUME_SIZE: &str = "1G";
/// As it appears in `/proc/PID/cmdline`.
const WORKER_ARGUMENT: &str = "\0guest-process\0";

enum Instance {
    /// The server, and then its standby if it has one.
    Containers(Vec<Container>),
    Pollux {
        workload: Box<Workload>,
        args: Vec<String>,
    },
}

/// The parts of a server that is being started.
struct Setup<'a> {
    row: &'a Row,
    system: System,
    archive: PathBuf,
    directory: &'a Path,
    server_cpus: &'a [usize],
    primary_group: &'a Group,
    backup_group: &'a Group,
}

impl Setup<'_> {
    /// Returns the command that runs `preparation` and then the server.
    fn program(&self, preparation: &str) -> Vec<String> {
        let variables = format!("MIB={} SERVER={SERVER_IP}", self.row.resident_mib);
        let script = [SERVER_FUNCTIONS, &variables, preparation, self.row.program.start].join("\n");
        vec!["/usr/bin/sh".into(), "-ec".into(), script]
    }

    fn start_containers(&self, network: &mut HostNetwork) -> Result<Instance> {
        let host = Side::Primary.host();
        let index = network.add_container(host, SERVER_IP)?;
        let (program_cpus, spare_cpus) = self.server_cpus.split_at(self.row.cpus as usize);
        if let Some(&cpu) = spare_cpus.first() {
            steer_packets(network, host, index, cpu)?;
        }
        // The network stack of gVisor is in its own process, which therefore gets the spare CPU.
        let (runtime, cpus) = match self.system {
            System::Gvisor => (Runtime::Gvisor, self.server_cpus),
            _ => (Runtime::Linux, program_cpus),
        };
        let server = ContainerSpec {
            runtime,
            archive: &self.archive,
            directory: self.directory.join("server"),
            namespace: network.namespace(index),
            prefix: [self.primary_group.prefix(), taskset_prefix(cpus)].concat(),
            program: self.program(""),
        };
        if self.system != System::Standby {
            return Ok(Instance::Containers(vec![Container::start(&server)?]));
        }
        let scripts = self.row.program.standby.as_ref().context("the program has no standby")?;
        let index = network.add_container(Side::Backup.host(), STANDBY_IP)?;
        let standby = ContainerSpec {
            directory: self.directory.join("standby"),
            namespace: network.namespace(index),
            prefix: self.backup_group.prefix(),
            program: self.program(scripts.standby),
            ..server
        };
        let server = ContainerSpec { program: self.program(scripts.primary), ..server };
        Ok(Instance::Containers(vec![Container::start(&server)?, Container::start(&standby)?]))
    }

    fn start_workload(&self, network: Arc<HostNetwork>, pollux: &Path) -> Result<Instance> {
        let mut layout = workload::layout(Some(network))?;
        layout.flags.push("--bridge=br0".into());
        for host in &mut layout.hosts {
            host.pollux = pollux.into();
        }
        layout.hosts[Side::Primary.host()].wrapper =
            [self.primary_group.prefix(), taskset_prefix(self.server_cpus)].concat();
        layout.hosts[Side::Backup.host()].wrapper = self.backup_group.prefix();
        let mut args = vec![
            format!("--volume={}/data.img:/data,size={VOLUME_SIZE}", self.directory.display()),
            format!("--rootfs={}", self.archive.display()),
        ];
        args.push(match self.system {
            System::Published => format!("--publish={PORT}:{PORT}"),
            _ => format!("--ip={SERVER_IP}/24"),
        });
        match self.system {
            System::Journal => args.push("--strategy=journal".into()),
            System::Remus => args.push("--strategy=remus".into()),
            _ => {}
        }
        if self.row.cpus > 1 {
            args.push(format!("--parallel-threads={}", self.row.cpus));
        }
        args.push("--".into());
        args.extend(self.program(""));
        let workload = Workload::start(layout, self.system != System::Alone, &args)?;
        Ok(Instance::Pollux { workload: Box::new(workload), args })
    }
}

/// A running server. The fields are dropped in their order.
pub struct Server {
    instance: Instance,
    primary_group: Group,
    backup_group: Group,
    _directory: TempDir,
    /// That of the backup's host, if it is delayed.
    link: Option<Link>,
    network: Arc<HostNetwork>,
    client_cpus: Vec<usize>,
    system: System,
    is_lockstep: bool,
}

impl Server {
    /// Starts the program of `row`, and calls [`Self::enter_client_host`]. `pollux` is the binary of both hosts.
    pub fn start(
        row: &Row,
        system: System,
        layout: CpuLayout,
        pollux: &Path,
        environment: &Environment,
    ) -> Result<Self> {
        static STARTS: AtomicU32 = AtomicU32::new(0);
        let id = STARTS.fetch_add(1, Ordering::Relaxed);
        ensure!(row.fits(layout), "cannot give {} its {} CPUs without --layout spare-core", row.name, row.cpus);
        // The second host inherits these CPUs.
        let client_cpus = environment.client_cpus(layout).to_vec();
        move_to_cpus(&client_cpus)?;
        let mut network = HostNetwork::create(&format!("bench{id}"), workload::HOSTS)?;
        for host in 0..workload::HOSTS {
            network.add_bridge(host)?;
        }
        network.enter(network.hub())?;
        let scratch = &environment.scratch;
        let directory = tempfile::Builder::new().prefix("pollux-bench-").tempdir_in(DISK_DIRECTORY)?;
        let primary_group = Group::create(scratch, &format!("primary{id}"))?;
        let backup_group = Group::create(scratch, &format!("backup{id}"))?;
        let setup = Setup {
            row,
            system,
            archive: environment.roots.archive(row.program, scratch)?,
            directory: directory.path(),
            server_cpus: environment.server_cpus(layout),
            primary_group: &primary_group,
            backup_group: &backup_group,
        };
        let (instance, network) = if system.is_pollux() {
            let network = Arc::new(network);
            (setup.start_workload(network.clone(), pollux)?, network)
        } else {
            (setup.start_containers(&mut network)?, Arc::new(network))
        };
        // Otherwise the program's first `fsync` would wait for the files that the start has written.
        rustix::fs::syncfs(File::open(directory.path())?)?;
        Ok(Self {
            instance,
            primary_group,
            backup_group,
            _directory: directory,
            link: None,
            network,
            client_cpus,
            system,
            is_lockstep: system.is_lockstep(row),
        })
    }

    /// Delays the frames to and from the backup's host, if there is one, by half of `round_trip` each.
    pub fn add_round_trip(&mut self, round_trip: Duration) -> Result<()> {
        if round_trip.is_zero() || self.protected_status()?.is_none() {
            return Ok(());
        }
        let link = self.link.insert(Link::create(self.network.clone(), Side::Backup.host(), 0)?);
        link.set_conditions(LinkConditions { delay: round_trip / 2, ..LinkConditions::default() })
    }

    /// Moves the calling thread to the network namespace and the CPUs of this server's clients.
    pub fn enter_client_host(&self) -> Result<()> {
        move_to_cpus(&self.client_cpus)?;
        self.network.enter(self.network.hub())
    }

    /// Returns the IDs of a host's processes.
    pub fn processes(&self, side: Side) -> Result<Vec<u32>> {
        match side {
            Side::Primary => self.primary_group.processes(),
            Side::Backup => self.backup_group.processes(),
        }
    }

    pub fn address(&self) -> SocketAddr {
        match self.system {
            System::Published => (HostNetwork::service_ip(Side::Primary.host()), PORT).into(),
            _ => (SERVER_IP, PORT).into(),
        }
    }

    /// Returns the proportional set size of the program, or of its primary with the cache of its volume. The daemon and
    /// the gateway, which all workloads of a host share, do not count. Source: proc_pid_smaps(5).
    pub fn memory_bytes(&self) -> Result<u64> {
        let mut total = 0;
        // Workers map only a part of their memory file, and the replica none.
        let mut memory_file_bytes = 0;
        for pid in self.primary_group.processes()? {
            let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
            let sizes = read("smaps_rollup");
            let size = |key: &str| {
                let kib = sizes
                    .lines()
                    .find_map(|line| line.strip_prefix(key)?.strip_suffix("kB")?.trim().parse::<u64>().ok());
                kib.unwrap_or(0) << 10
            };
            let command = read("cmdline");
            if is_worker(pid) {
                memory_file_bytes = fs::metadata(format!("/proc/{pid}/fd/1"))?.blocks() * 512;
            }
            match self.instance {
                Instance::Containers(_) => total += size("Pss:"),
                Instance::Pollux { .. } if command.contains("\0serve\0") => {}
                Instance::Pollux { .. } => total += size("Pss_Anon:") + size("Pss_File:"),
            }
        }
        Ok(total + memory_file_bytes)
    }

    /// Opens the memory file of the primary, unless the program runs on Linux.
    pub fn memory_file(&self) -> Result<Option<File>> {
        for pid in self.primary_group.processes()? {
            if is_worker(pid) {
                return Ok(Some(File::open(format!("/proc/{pid}/fd/1"))?));
            }
        }
        Ok(None)
    }

    /// Ends the server and creates it again. Returns when the new one was started.
    pub fn start_again(&mut self) -> Result<Instant> {
        let address = self.address();
        match &mut self.instance {
            Instance::Containers(containers) => {
                containers[0].kill()?;
                wait_until(GROUP_EXIT_TIMEOUT, || Ok(TcpStream::connect(address).err()))?;
                let started = Instant::now();
                containers[0].start_again()?;
                Ok(started)
            }
            Instance::Pollux { workload, args } => {
                output_of(workload.command(Side::Primary).args([
                    "rm",
                    "--force",
                    "--volumes",
                    "--yes",
                    workload::NAME,
                ]))?;
                let started = Instant::now();
                workload.run(args)?;
                workload.wait_until_running()?;
                Ok(started)
            }
        }
    }

    fn workload(&mut self) -> Result<&mut Workload> {
        match &mut self.instance {
            Instance::Pollux { workload, .. } => Ok(workload),
            Instance::Containers(_) => anyhow::bail!("a program on Linux has no backup"),
        }
    }

    /// Adds a backup, and waits until it protects the primary.
    pub fn protect(&mut self) -> Result<()> {
        self.workload()?.set_protected(true)
    }

    /// Gives `cpus` to the second host, and replaces the backup, which reads its CPUs when it starts.
    pub fn move_backup(&mut self, cpus: &[usize]) -> Result<()> {
        self.workload()?.set_protected(false)?;
        for pid in self.backup_group.processes()? {
            let mut taskset = Command::new("taskset");
            taskset.args(["--all-tasks", "--pid"]).args(&taskset_prefix(cpus)[1..]).arg(pid.to_string());
            // The command fails if a thread exits meanwhile, or the whole process, as the old backup does.
            wait_until(GROUP_EXIT_TIMEOUT, || {
                let is_done = output_of(&mut taskset).is_ok() || !self.backup_group.processes()?.contains(&pid);
                Ok(is_done.then_some(()))
            })
            .with_context(|| format!("cannot change the CPUs of the process {pid}"))?;
        }
        self.protect()
    }

    /// Runs `pollux protect` with `flags`.
    pub fn set_strategy(&mut self, flags: &[&str]) -> Result<()> {
        self.workload()?.protect(&Vec::from_iter(flags.iter().map(|flag| flag.to_string())))
    }

    /// See [`Workload::wait_for_backup_time`].
    pub fn wait_for_backup_time(&mut self, time_ns: u64, timeout: Duration) -> Result<()> {
        self.workload()?.wait_for_backup_time(time_ns, timeout)
    }

    /// Fails if the server has exited, or has lost its backup. The error includes [`Self::logs`].
    pub fn check(&mut self) -> Result<()> {
        match &mut self.instance {
            Instance::Containers(containers) => {
                let is_running = containers.iter_mut().all(Container::is_running);
                ensure!(is_running, "the server has exited\n{}", self.logs());
                Ok(())
            }
            Instance::Pollux { workload, .. } => workload.check(),
        }
    }

    /// Waits until the backup, if it is in lockstep, has replayed what the server has done so far.
    pub fn wait_for_replay(&self, timeout: Duration) -> Result<()> {
        match &self.instance {
            Instance::Pollux { workload, .. } if self.is_lockstep => workload.wait_for_replay(timeout),
            _ => Ok(()),
        }
    }

    /// Returns a current status of the primary, if it should have a backup.
    pub fn protected_status(&self) -> Result<Option<pollux_api::ReplicaStatus>> {
        match &self.instance {
            Instance::Pollux { workload, .. } if workload.is_protected() => {
                // A replica updates its status ten times a second.
                std::thread::sleep(Duration::from_millis(110));
                workload.status(Side::Primary).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Returns the CPU time of the primary's host and of the backup's so far, in µs.
    pub fn cpu_us(&self) -> Result<[f64; 2]> {
        Ok([self.primary_group.cpu_us()?, self.backup_group.cpu_us()?])
    }

    /// Returns the CPU time of the primary's workers so far, in µs, unless the server is no workload.
    ///
    /// Workers can exit during a load, and the host's other processes do not. This therefore subtracts the time of
    /// those from the host's. Source: proc_pid_stat(5).
    pub fn workers_cpu_us(&self) -> Result<Option<f64>> {
        if !self.system.is_pollux() {
            return Ok(None);
        }
        let mut total_us = self.primary_group.cpu_us()?;
        for pid in self.primary_group.processes()? {
            let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
            let stat = read("stat");
            let command = read("cmdline");
            // A worker that is exiting has no arguments.
            if command.is_empty() || command.contains(WORKER_ARGUMENT) {
                continue;
            }
            // `utime` and `stime` are the fields 14 and 15, and the name is the field 2.
            let (_, fields) = stat.rsplit_once(')').context("cannot parse a process's stat")?;
            for ticks in fields.split_whitespace().skip(11).take(2) {
                total_us -= ticks.parse::<f64>()? * 1e6 / rustix::param::clock_ticks_per_second() as f64;
            }
        }
        Ok(Some(total_us))
    }

    /// Returns the last lines of the server's logs.
    pub fn logs(&self) -> String {
        match &self.instance {
            Instance::Containers(containers) => containers.iter().map(Container::log_tail).collect(),
            Instance::Pollux { workload, .. } => workload.log_tails(),
        }
    }
}

fn is_worker(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|command| command.contains(WORKER_ARGUMENT))
}
