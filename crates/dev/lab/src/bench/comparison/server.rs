//! Runs a row's program on one system, connects it to the clients' network namespace, and accounts for its CPU time.
//!
//! Each replica has a control group, which counts the CPU time of all its processes, including those that have exited.
//! All systems keep the root file system in memory.

use super::model::{Model, SERVER_CORE};
use super::rows::{Network, Row, SERVER_FUNCTIONS};
use super::{System, shell};
use crate::chaos::wire::Wire;
use crate::pair::{LOOPBACK, Launcher, StartAs};
use anyhow::{Context, Result};
use pollux_api::spec::{Console, Machine, Native, Net};
use pollux_api::{ByteSize, Spec};
use pollux_demo::processes::{self, wait_until};
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

/// The addresses of the server and the clients, from the range of RFC 2544.
const SERVER_IP: &str = "198.18.0.2";
const CLIENT_IP: &str = "198.18.0.1";

/// A control group. Dropping it kills its processes.
pub struct Group {
    path: PathBuf,
    children: Vec<Child>,
}

impl Group {
    /// Creates a group in the hierarchy that is mounted at `scratch/cgroup`.
    pub fn create(scratch: &Path, name: &str) -> Result<Self> {
        let unique = scratch.file_name().unwrap_or_default().display();
        let path = scratch.join("cgroup").join(format!("{unique}-{name}"));
        fs::create_dir(&path).with_context(|| format!("cannot create the control group {}", path.display()))?;
        Ok(Self { path, children: Vec::new() })
    }

    /// Returns the command prefix that runs a program in this group.
    pub fn prefix(&self) -> Vec<String> {
        ["sh", "-c", r#"echo $$ > "$0/cgroup.procs" && exec "$@""#, &self.path.to_string_lossy()]
            .map(String::from)
            .into()
    }

    /// Starts `args` in this group, with its output in the file `log`.
    pub fn spawn(&mut self, args: &[&str], log: &Path) -> Result<()> {
        let log = fs::File::options().create(true).append(true).open(log)?;
        let mut command = Command::new("sh");
        command.args(&self.prefix()[1..]).args(args).stdin(std::process::Stdio::null());
        self.children.push(command.stdout(log.try_clone()?).stderr(log).spawn().context("cannot start sh")?);
        Ok(())
    }

    /// Returns whether no process that [`Group::spawn`] has started has exited.
    pub fn is_running(&mut self) -> bool {
        self.children.iter_mut().all(|child| matches!(child.try_wait(), Ok(None)))
    }
}

/// Returns the CPU time of the control group at `path`, in µs.
fn cpu_us(path: &Path) -> Result<f64> {
    let text = fs::read_to_string(path.join("cpu.stat"))?;
    text.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok()).context("cannot parse cpu.stat")
}

impl Drop for Group {
    fn drop(&mut self) {
        let _ = fs::write(self.path.join("cgroup.kill"), "1");
        self.children.iter_mut().for_each(|child| _ = child.wait());
        let _ = wait_until(Duration::from_secs(10), || Ok(fs::remove_dir(&self.path).ok()));
    }
}

/// Removes the network devices and the mounts of a server.
struct Cleanup(PathBuf);

impl Drop for Cleanup {
    fn drop(&mut self) {
        let script = r#"for device in port spare bridge0 near far; do ip link del $device || :; done
            ip -n server link del eth0 || :; ip netns del server || :; umount -l "$DIRECTORY"; rmdir "$DIRECTORY""#;
        let _ = shell(script, &[("DIRECTORY", &self.0)]);
    }
}

/// A running server. The fields are dropped in their order.
pub struct Server {
    /// The address at which clients reach it.
    pub host: &'static str,
    model: Option<Model>,
    /// The primary with its switch, and the backup.
    groups: [Group; 2],
    spec: Spec,
    launcher: Launcher,
    _wire: Option<Wire>,
    _cleanup: Cleanup,
}

impl Server {
    /// Starts the program of `row` from the root file system `archive`, without a backup.
    pub fn start(row: &Row, system: System, archive: &Path, scratch: &Path) -> Result<Self> {
        let (directory, is_pollux) = (scratch.join("server"), system >= System::Alone);
        shell(r#"mkdir "$DIRECTORY"; mount -t tmpfs server "$DIRECTORY""#, &[("DIRECTORY", &directory)])?;
        let cleanup = Cleanup(directory.clone());
        let wire = create_network(row.network, system)?;
        let script = format!("{SERVER_FUNCTIONS}\nMIB={}\n{}", row.resident_mib, row.program.start);
        let command = vec!["/usr/bin/sh".into(), "-ec".into(), script];
        let is_published = is_pollux && row.network == Network::Published;
        let net = match is_published {
            true => Net { switch: Some(format!("unix:{}/net", directory.display())), ..Net::default() },
            false => Net { tap: Some("port".into()), ip: format!("{SERVER_IP}/24").parse().ok(), ..Net::default() },
        };
        let native = Native { rootfs: Some(archive.into()), command: command.clone(), ..Native::default() };
        let spec = Spec {
            name: "bench".into(),
            memory: Some(ByteSize(2 << 30)),
            machine: Machine::Native(native),
            nets: vec![net],
            console: Some(Console::File(directory.join("console.log"))),
            ..Spec::default()
        };
        let mut server = Self {
            host: if is_published { "127.0.0.1" } else { SERVER_IP },
            model: None,
            groups: [Group::create(scratch, "primary")?, Group::create(scratch, "backup")?],
            spec,
            launcher: Launcher::with_own_store(&directory)?,
            _wire: wire,
            _cleanup: cleanup,
        };
        match system {
            System::Kernel | System::OneCore | System::Gvisor => {
                server.start_container(row, system, archive, &command)?
            }
            System::Model | System::ProtectedModel => {
                let open = |name| pollux_io::open_tap_for_guest(name, None, true);
                let (devices, group) = ([open("port")?, open("spare")?], server.groups[0].path.clone());
                shell(&format!("ip link set spare down netns server name eth0\n{}", server_setup(row.network)), &[])?;
                let server_cpu_us = (system == System::ProtectedModel).then_some(move || cpu_us(&group));
                server.model = Some(Model::start(devices, server_cpu_us)?);
                server.start_container(row, system, archive, &command)?;
            }
            System::Alone => server.start_replica(0, StartAs::Unprotected)?,
            System::Protected => server.start_replica(0, StartAs::Primary).and_then(|()| server.protect())?,
        }
        Ok(server)
    }

    fn start_container(&mut self, row: &Row, system: System, archive: &Path, command: &[String]) -> Result<()> {
        let directory = &self.launcher.directory;
        let (root, bundle) = (directory.join("root"), directory.to_string_lossy());
        let unpack =
            r#"mkdir "$ROOT"; cd "$ROOT"; tar -xf "$ARCHIVE"; mount --rbind /dev dev; mount -t proc proc proc"#;
        shell(unpack, &[("ROOT", &root), ("ARCHIVE", archive)])?;
        let capabilities =
            ["CHOWN", "DAC_OVERRIDE", "FOWNER", "KILL", "SETGID", "SETUID"].map(|name| format!("CAP_{name}"));
        let sets = json!({"bounding": capabilities, "effective": capabilities, "permitted": capabilities});
        let config = json!({
            "ociVersion": "1.0.0",
            "root": {"path": "root"},
            "mounts": [{"destination": "/dev/shm", "type": "tmpfs", "source": "shm", "options": ["mode=1777"]}],
            "process": {"args": command, "cwd": "/", "user": {"uid": 0, "gid": 0}, "capabilities": sets},
            "linux": {"namespaces": [{"type": "network", "path": "/run/netns/server"}, {"type": "pid"}, {"type": "mount"}]},
        });
        fs::write(directory.join("config.json"), config.to_string())?;
        let root = root.to_string_lossy();
        let (core, has_one_core) = (SERVER_CORE.to_string(), row.is_on_one_core || !System::COMPARED.contains(&system));
        let mut args = if has_one_core { vec!["taskset", "-c", &core] } else { Vec::new() };
        args.extend(["nsenter", "--net=/run/netns/server"]);
        if system == System::Gvisor {
            // Older versions take any network namespace with a file in this directory for the host's, and refuse it.
            args.extend([
                "unshare",
                "--mount",
                "sh",
                "-c",
                r#"mount -t tmpfs none /proc/sys/net/core && exec "$@""#,
                "sh",
            ]);
            args.extend(["runsc", "--root", &bundle, "--ignore-cgroups", "--overlay2=root:memory"]);
            args.extend(["run", "--bundle", &bundle, "bench"]);
        } else {
            args.extend(["unshare", "--ipc", "chroot", &root]);
            args.extend(command.iter().map(String::as_str));
        }
        self.groups[0].spawn(&args, &directory.join("console.log"))
    }

    /// Starts the primary (`side` 0) or the backup.
    fn start_replica(&mut self, side: usize, role: StartAs<'_>) -> Result<()> {
        let (directory, name, mut spec) = (&self.launcher.directory, ["primary", "backup"][side], self.spec.clone());
        let group = &mut self.groups[side];
        if side == 1 {
            spec.console = Some(Console::None);
            spec.nets[0].tap.iter_mut().for_each(|device| *device = "spare".into());
        } else if let Some(switch) = &spec.nets[0].switch {
            let mut command = processes::command(directory, "switch", &group.prefix())?;
            command.args(["serve", "switch", "--listen", switch, "--publish", "127.0.0.1:8000:8000"]);
            group.children.push(command.spawn().context("cannot start the switch")?);
        }
        let command = processes::command(directory, name, &group.prefix())?;
        group.children.push(self.launcher.start(command, name, &spec, role)?);
        Ok(())
    }

    /// Adds a backup, and waits until it protects the primary.
    pub fn protect(&mut self) -> Result<()> {
        self.start_replica(1, StartAs::Backup(LOOPBACK))?;
        self.launcher.add_backup("primary", &self.launcher.listen_address("backup")?).map(drop)
    }

    /// Returns whether the server's process still runs.
    pub fn is_running(&mut self) -> bool {
        self.groups[0].is_running() && self.model.as_ref().is_none_or(Model::is_running)
    }

    /// Returns whether the primary has a backup.
    pub fn is_protected(&self) -> Result<bool> {
        Ok(self.launcher.replica("primary").status()?.role == pollux_api::Role::Primary)
    }

    /// Waits until the backup, if there is one, has replayed what the server has done so far.
    pub fn wait_for_replay(&self, timeout: Duration) -> Result<()> {
        if self.groups[1].children.is_empty() {
            return Ok(());
        }
        let time_ns = |name| anyhow::Ok(self.launcher.replica(name).status()?.machine.time_ns);
        // A replica updates its status ten times a second.
        std::thread::sleep(Duration::from_millis(200));
        let end_ns = time_ns("primary")?;
        wait_until(timeout, || Ok((time_ns("backup")? >= end_ns).then_some(()))).context("the backup lags")
    }

    /// Returns the CPU time of the primary and the backup so far, in µs.
    pub fn cpu_us(&self) -> Result<[f64; 2]> {
        let relay_us = self.model.as_ref().map_or(Ok(0.0), Model::cpu_us)?;
        Ok([cpu_us(&self.groups[0].path)? + relay_us, cpu_us(&self.groups[1].path)?])
    }

    /// Returns the last lines of the server's logs.
    pub fn logs(&self) -> String {
        shell(r#"cd "$DIRECTORY"; tail -n 8 *.log"#, &[("DIRECTORY", &self.launcher.directory)]).unwrap_or_default()
    }
}

/// Returns the script that configures the device `eth0` in the network namespace `server`.
fn server_setup(network: Network) -> String {
    let script = format!(
        "ip -n server addr add {SERVER_IP}/24 dev eth0; ip -n server link set eth0 up; ip -n server link set lo up"
    );
    match network {
        Network::Relay { .. } => format!("{script}; ip -n server route add {CLIENT_IP} dev eth0 congctl cubic\n"),
        Network::Direct | Network::Published => script + "\n",
    }
}

/// Creates the device `port`, which leads to the server, and gives the clients their address.
fn create_network(network: Network, system: System) -> Result<Option<Wire>> {
    let mut script = String::from("ip netns add server\n");
    script += &match system {
        System::Kernel | System::OneCore | System::Gvisor => {
            format!("ip link add port type veth peer name eth0 netns server\n{}", server_setup(network))
        }
        _ => "ip tuntap add port mode tap; ip tuntap add spare mode tap; ip link set spare up\n".into(),
    };
    let (mut wire, mut device) = (None, "port");
    if let Network::Relay { delay_ms, loss_permille } = network {
        let relay = Wire::connect(pollux_io::open_tap("near")?, pollux_io::open_tap("far")?, 1)?;
        relay.update_conditions(|link| {
            (link.delay, link.loss_permille) = (Duration::from_millis(delay_ms), loss_permille)
        });
        script += "ip link add bridge0 up type bridge; ip link set port master bridge0
            ip link set far txqueuelen 10000 master bridge0 up; ip link set near txqueuelen 10000 up\n";

        (wire, device) = (Some(relay), "near");
    }
    // Without the short interval, a server that starts after the first ARP request is found only a second later.
    script += &format!(
        "ip link set port up; ip addr add {CLIENT_IP}/24 dev {device}
        echo 50 > /proc/sys/net/ipv4/neigh/{device}/retrans_time_ms"
    );
    shell(&script, &[]).map(|_| wire)
}
