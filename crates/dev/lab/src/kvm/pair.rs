//! The checks on two replicas without a daemon: boot, snapshot, speed, failovers, console, reboot, shutdown and faults.

use super::client::Client;
use super::launcher::{self, LOOPBACK, Launcher, StartAs, wait_until};
use super::switch::SwitchThread;
use super::{KvmCheckArgs, Part, TIMEOUT, step};
use crate::measure::{clients, load::run_clients};
use crate::process::Process;
use anyhow::{Context, Result, ensure};
use pollux_api::spec::{Console, Machine, StrategyKind, VmSpec};
use pollux_api::{ByteSize, Interval, ReplicaRequest, ReplicaStatus, Role};
use pollux_demo::processes;
use pollux_demo::redis::Connection;
use pollux_image::Image;
use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const INSTANCES: [&str; 2] = ["a", "b"];
const BENCHMARK_DURATION: Duration = Duration::from_secs(5);

struct Pair<'a> {
    image: &'a Image,
    launcher: Launcher,
    replicas: [Option<Process>; 2],
    /// An index into `replicas` and [`INSTANCES`].
    primary: usize,
}

pub fn check(args: &KvmCheckArgs, image: &Image, directory: &Path, snapshot: &Path) -> Result<()> {
    let switch = SwitchThread::start(directory.join(launcher::SWITCH_SOCKET), 6379)?;
    let address = switch.published;
    let mut pair = Pair { image, launcher: Launcher::with_own_store(directory)?, replicas: [None, None], primary: 0 };
    let mut client = step("boot", || {
        launcher::copy_disk(&image.disk, pair.disk(0))?;
        pair.start(0, StartAs::Unprotected)?;
        Client::new(address, || pair.status().map(drop))
    })?;
    if !args.skip.contains(&Part::Cluster) {
        step("snapshot", || pair.run(&["snapshot", "create", INSTANCES[0], &snapshot.to_string_lossy()]))?;
    }
    if args.skip.contains(&Part::Pair) {
        return Ok(());
    }
    let measure = || (!args.skip.contains(&Part::Benchmark)).then(|| benchmark(address)).transpose();
    let unprotected = measure()?;
    step("protect", || pair.protect(&mut client))?;
    if let Some((unprotected, protected)) = unprotected.zip(measure()?) {
        println!("{:40}{:>12}{:>12}", "", "unprotected", "protected");
        for ((name, unprotected), (_, protected)) in unprotected.into_iter().zip(protected) {
            println!("{name:40}{unprotected:12.2}{protected:12.2}");
        }
    }
    for round in 1..=args.failovers {
        step(&format!("kill -9 and join {round}"), || pair.fail_over(&mut client))?;
    }
    println!("{} writes on one connection, all consistent; longest wait {:.2?}", client.writes, client.longest_wait);
    step("console", || pair.type_line("echo $(nproc) CPUs", "2 CPUs"))?;
    if !args.skip.contains(&Part::Reboot) {
        step("reboot", || {
            pair.type_line("reboot", "Restarting system")?;
            client.reconnect(address, || pair.status().map(drop))
        })?;
        step("kill -9 after the reboot", || pair.fail_over(&mut client))?;
    }
    step("power button", || pair.shut_down())?;
    step("e2fsck on both disks", || (0..2).try_for_each(|index| check_disk(&pair.disk(index), client.writes)))?;
    if !args.skip.contains(&Part::Faults) {
        step("boot from the backup's disk", || {
            pair.primary = 1 - pair.primary;
            pair.start(pair.primary, StartAs::Unprotected)?;
            client.reconnect(address, || pair.status().map(drop))?;
            pair.protect(&mut client)
        })?;
        step("watch finds a hung task and a panic", || pair.watch_faults())?;
    }
    Ok(())
}

impl Pair<'_> {
    fn disk(&self, index: usize) -> PathBuf {
        self.launcher.directory.join(INSTANCES[index]).with_extension("img")
    }

    /// Returns a `pollux` command whose output goes to `NAME.log`.
    fn command(&self, name: &str) -> Result<Command> {
        processes::command(&self.launcher.directory, name, &[])
    }

    fn run(&self, args: &[&str]) -> Result<()> {
        ensure!(self.command("commands")?.args(args).status()?.success(), "`pollux {}` has failed", args.join(" "));
        Ok(())
    }

    fn status(&self) -> Result<ReplicaStatus> {
        processes::status_of(&self.launcher.directory, INSTANCES[self.primary])
    }

    fn start(&mut self, index: usize, role: StartAs<'_>) -> Result<()> {
        let linux = launcher::linux_config(&self.image.kernel, Some(&self.image.initrd), &self.image.command_line)?;
        let disks = vec![pollux_api::spec::Disk { path: self.disk(index), ..Default::default() }];
        let machine = Machine::Kvm(VmSpec { cpus: 2, disks, ..linux });
        let mut spec = launcher::spec("vm", ByteSize(192 << 20), machine, PathBuf::new());
        spec.console = Some(Console::Attach);
        spec.stop_timeout = Interval(TIMEOUT);
        let protection = &mut spec.protection;
        protection.strategy = StrategyKind::Remus;
        if let Some(timeout) = pollux_testbed::scaled_failure_timeout() {
            protection.failure_timeout = timeout;
            protection.disk_timeout = Interval(protection.disk_timeout.0.max(timeout.0));
        }
        if pollux_testing::is_emulated() {
            // At the default rates, the emulated CPU would have little time left for the guest.
            protection.checkpoint_interval = Some(Interval::millis(1000));
            protection.heartbeat_interval = Interval::millis(500);
        }
        let instance = INSTANCES[index];
        self.replicas[index] = Some(Process(self.launcher.start(self.command(instance)?, instance, &spec, role)?));
        Ok(())
    }

    fn protect(&mut self, client: &mut Client) -> Result<()> {
        self.start(1 - self.primary, StartAs::Backup(LOOPBACK))?;
        let address = self.launcher.listen_address(INSTANCES[1 - self.primary])?;
        // A busy guest would leave an emulated CPU little time for the copy.
        let pause = Duration::from_secs(if pollux_testing::is_emulated() { 2 } else { 0 });
        client.write_during(pause, || self.launcher.add_backup(INSTANCES[self.primary], &address).map(drop))
    }

    fn fail_over(&mut self, client: &mut Client) -> Result<()> {
        client.write_during(Duration::ZERO, || self.kill_primary())?;
        self.protect(client)
    }

    /// Kills the primary at a random moment after several checkpoints, and waits for the takeover.
    fn kill_primary(&mut self) -> Result<()> {
        let before = self.status()?.checkpoints.count;
        wait_until(TIMEOUT, || Ok((self.status()?.checkpoints.count >= before + 5).then_some(())))?;
        std::thread::sleep(Duration::from_millis(RandomState::new().hash_one(()) % 1000));
        self.replicas[self.primary] = None;
        self.primary = 1 - self.primary;
        wait_until(TIMEOUT, || Ok((self.status()?.role == Role::Unprotected).then_some(())))
    }

    /// Types `line` at the console's shell, and waits until the console shows `expected`.
    fn type_line(&self, line: &str, expected: &str) -> Result<()> {
        let mut command = self.command("console")?;
        let mut console = Process(command.args(["console", INSTANCES[self.primary]]).stdin(Stdio::piped()).spawn()?);
        writeln!(console.0.stdin.as_mut().context("the console has no input")?, "{line}")?;
        self.wait_for_output(&mut console, "console", expected)
    }

    /// Waits until `process` has written `expected` to `NAME.log`.
    fn wait_for_output(&self, process: &mut Process, name: &str, expected: &str) -> Result<()> {
        wait_until(TIMEOUT, || {
            let is_running = process.0.try_wait()?.is_none();
            let text = std::fs::read(self.launcher.directory.join(name).with_extension("log"))?;
            let is_found = String::from_utf8_lossy(&text).contains(expected);
            ensure!(is_found || is_running, "{name} has ended without printing {expected:?}");
            Ok(is_found.then_some(()))
        })
    }

    fn watch_faults(&mut self) -> Result<()> {
        let args = ["observe", INSTANCES[1 - self.primary], "watch", "--hung", "2s"];
        let mut watch = Process(self.command("watch")?.args(args).spawn()?);
        self.type_line("fsfreeze -f /; touch /file & echo frozen $?", "frozen 0")?;
        self.wait_for_output(&mut watch, "watch", "touch has been in uninterruptible sleep")?;
        self.type_line("echo c > /proc/sysrq-trigger", "Kernel panic")?;
        self.wait_for_output(&mut watch, "watch", "the kernel has panicked: sysrq")?;
        self.wait_for_exit(1)
    }

    fn shut_down(&mut self) -> Result<()> {
        ensure!(self.status()?.role == Role::Primary, "the VM has lost its backup");
        self.launcher.replica(INSTANCES[self.primary]).call(ReplicaRequest::Stop { timeout: Interval(2 * TIMEOUT) })?;
        self.wait_for_exit(0)
    }

    fn wait_for_exit(&mut self, primary_code: i32) -> Result<()> {
        for (index, Process(child)) in self.replicas.iter_mut().flatten().enumerate() {
            let code = if index == self.primary { primary_code } else { 0 };
            let status = wait_until(TIMEOUT, || Ok(child.try_wait()?))?;
            ensure!(status.code() == Some(code), "a replica has ended with {status}");
        }
        Ok(())
    }
}

/// Checks that the file system is clean, and that redis's append-only file has exactly the acknowledged writes.
fn check_disk(disk: &Path, writes: u64) -> Result<()> {
    let run = |program: &str, args: &[&str]| {
        let output = Command::new(Path::new("/sbin").join(program)).args(args).arg(disk).output();
        let output = output.with_context(|| format!("cannot run {program}"))?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(output.status.success(), "{program} has failed on {}: {text}", disk.display());
        Ok(text)
    };
    ensure!(!run("e2fsck", &["-fn"])?.contains("journal recovery"), "{} was not unmounted", disk.display());
    let log = run("debugfs", &["-R", "cat /var/lib/redis/appendonlydir/appendonly.aof.1.incr.aof"])?;
    let found = log.matches("rpush").count() as u64;
    ensure!(found == writes, "{} has {found} writes, but {writes} were acknowledged", disk.display());
    Ok(())
}

fn benchmark(address: SocketAddr) -> Result<[(&'static str, f64); 4]> {
    let mut connection = Connection::open(address, TIMEOUT)?;
    // `check_disk` reads the first append-only file.
    connection.call(&["CONFIG", "SET", "auto-aof-rewrite-percentage", "0"])?;
    let start = Instant::now();
    let mut loops = 0.0;
    while start.elapsed() < BENCHMARK_DURATION {
        connection.call(&["EVAL", "for i = 1, 5e7 do end", "0"])?;
        loops += 50.0;
    }
    let computation = loops / start.elapsed().as_secs_f64();
    let one = run_clients(clients::redis, address, 1, BENCHMARK_DURATION)?;
    let many = run_clients(clients::redis, address, 16, BENCHMARK_DURATION)?;
    Ok([
        ("a Lua loop, million iterations/s", computation),
        ("one client, median wait, ms", one.latency_ms(50.0)),
        ("one client, 99th percentile, ms", one.latency_ms(99.0)),
        ("16 clients, requests/s", many.rate()),
    ])
}
