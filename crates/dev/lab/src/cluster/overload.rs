//! Workloads with default settings that share their CPUs with busy loops. A replica that is only slow must not count as
//! failed, so no workload may have a failover or lose a backup. A host that loses power must still be replaced.
//!
//! The busy loops run on all CPUs that this process may use; `taskset` selects them.

use super::deployment::{Deployment, HostStorage, Plan, StoreChoice};
use super::power::Samples;
use super::workload::{Access, Service, Workload};
use super::{Report, summarize};
use crate::process::{Process, output_of};
use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use pollux_api::EventKind;
use pollux_demo::guest_files::DebianSource;
use pollux_testbed::Testbed;
use serde_json::{Value, json};
use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const HOSTS: usize = 3;
const BUSY_LOOPS: usize = 4;
/// The generation of a workload that has had no failover, and has lost no backup.
const FIRST_GENERATION: u64 = 1;
/// How long a JVM may take to respond after its start.
const START_TIMEOUT: Duration = Duration::from_secs(600);
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const PGBENCH_CLIENTS: &str = "4";
const PGBENCH_SCALE: &str = "4";
/// How long pgbench runs before a power-off.
const PGBENCH_WARM_UP: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
pub struct OverloadArgs {
    /// The parts to run [default: all]
    #[arg(value_enum)]
    parts: Vec<Part>,
    /// How often Tomcat and ActiveMQ are started
    #[arg(long, default_value_t = 20)]
    starts: usize,
    /// How many starts are in progress at once
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    concurrent: u8,
    /// How long pgbench runs without a fault
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// How often the primary's host loses power
    #[arg(long, default_value_t = 3)]
    power_offs: usize,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Part {
    /// Start Debian's Tomcat, each time until it responds
    Tomcat,
    /// Start Debian's ActiveMQ, each time until it responds
    Activemq,
    /// Run pgbench on PostgreSQL with a volume
    Pgbench,
    /// Power off the host of PostgreSQL's primary while pgbench runs
    PowerOff,
}

/// A Java server from Debian.
struct JavaServer {
    name: &'static str,
    package: &'static str,
    /// The start command, for `sh -e`.
    script: &'static str,
    port: u16,
    /// What a client sends, and what the first bytes of the response contain.
    request: &'static str,
    response: &'static str,
}

const TOMCAT: JavaServer = JavaServer {
    name: "tomcat",
    package: "tomcat10",
    script: "export CATALINA_HOME=/usr/share/tomcat10 CATALINA_BASE=/var/lib/tomcat10 CATALINA_TMPDIR=/tmp
        export JAVA_OPTS=-Djava.awt.headless=true
        /usr/libexec/tomcat10/tomcat-update-policy.sh
        exec sh /usr/libexec/tomcat10/tomcat-start.sh",
    port: 8080,
    request: "GET / HTTP/1.0\r\n\r\n",
    response: "HTTP/1.1 200",
};

/// The broker speaks first, with OpenWire's `WireFormatInfo`.
const ACTIVEMQ: JavaServer = JavaServer {
    name: "activemq",
    package: "activemq",
    script: "ln -s ../instances-available/main /etc/activemq/instances-enabled/main
        sed -i s/127.0.0.1/0.0.0.0/ /etc/activemq/instances-available/main/activemq.xml
        mkdir -p /run/activemq; chown activemq /run/activemq
        exec /etc/init.d/activemq console main",
    port: 61616,
    request: "",
    response: "ActiveMQ",
};

pub fn run(args: &OverloadArgs) -> Result<Report> {
    let has_part = |part| args.parts.is_empty() || args.parts.contains(&part);
    let mut servers = Vec::new();
    for (part, server) in [(Part::Tomcat, &TOMCAT), (Part::Activemq, &ACTIVEMQ)] {
        if has_part(part) {
            servers.push(Starts { server, root: DebianSource::default().build_rootfs(&[server.package], &[])? });
        }
    }
    let mut workloads = Vec::new();
    if has_part(Part::Pgbench) || has_part(Part::PowerOff) {
        let mut postgres = Workload::prepare(Service::Postgres, Access::Gateway)?;
        postgres.volume_size = "1G".into();
        workloads.push(postgres);
    }
    let pause = Duration::from_millis(100);
    let plan =
        Plan { replica_hosts: HOSTS, store: StoreChoice::Witness, storage: HostStorage::Temporary, workloads, pause };
    Deployment::run(plan, |deployment| {
        deployment.recover()?;
        if !deployment.clients.is_empty() {
            output_of(pgbench_command(deployment).args(["--initialize", "--quiet", "--scale", PGBENCH_SCALE]))?;
        }
        let mut busy_loops = Vec::new();
        for _ in 0..BUSY_LOOPS {
            busy_loops
                .push(Process::spawn(deployment.testbed.helper_command("sh").args(["-c", "while :; do :; done"]))?);
        }
        let mut report = Report { figures: json!({ "busy_loops": BUSY_LOOPS }), failures: Vec::new() };
        for starts in &servers {
            starts.run(deployment, args, &mut report)?;
        }
        if has_part(Part::Pgbench) {
            run_pgbench(deployment, args.minutes, &mut report)?;
        }
        if has_part(Part::PowerOff) {
            report.figures["power_off"] = power_off_under_load(deployment, args.power_offs)?;
        }
        Ok(report)
    })
}

/// Waits until workload `name` is protected. Returns a description of each event that only a failure should cause.
fn incidents(testbed: &Testbed, name: &str) -> Result<Vec<String>> {
    let info = testbed.wait_protected(name)?;
    let primary = testbed.host_index(info.primary.as_ref())?;
    let generation = testbed.replica(primary, name).status()?.generation;
    let mut incidents = Vec::new();
    let mut planned_moves = 0;
    for line in testbed.run(primary, &["--json", "events", "--until=0s"])?.lines() {
        let event: pollux_api::LoggedEvent = serde_json::from_str(line).context("cannot parse an event")?;
        if event.subject != name {
            continue;
        }
        match event.event.kind {
            // A backup that is lost while it joins does not change the generation.
            EventKind::BackupFailed => incidents.push(format!("{name} has lost a joining backup: {line}")),
            // The daemons move a primary from a host that has far more than another, as after concurrent starts.
            EventKind::TaskDone => planned_moves += 1,
            _ => {}
        }
    }
    if generation > FIRST_GENERATION + planned_moves {
        incidents.push(format!("{name} is in generation {generation}, after {planned_moves} planned moves"));
    }
    Ok(incidents)
}

/// The starts of one server.
struct Starts {
    server: &'static JavaServer,
    root: PathBuf,
}

struct StartResult {
    until_response: Duration,
    incidents: Vec<String>,
}

impl Starts {
    fn run(&self, deployment: &Deployment, args: &OverloadArgs, report: &mut Report) -> Result<()> {
        let next_number = AtomicUsize::new(1);
        let start_some = || -> Result<Vec<StartResult>> {
            let mut results = Vec::new();
            loop {
                let number = next_number.fetch_add(1, Ordering::Relaxed);
                if number > args.starts {
                    return Ok(results);
                }
                results.push(self.start(deployment, number)?);
            }
        };
        let mut results = Vec::new();
        std::thread::scope(|scope| -> Result<()> {
            let threads: Vec<_> = (0..args.concurrent).map(|_| scope.spawn(start_some)).collect();
            for thread in threads {
                results.extend(thread.join().ok().context("a thread has panicked")??);
            }
            Ok(())
        })?;
        report.figures[self.server.name] = json!({
            "concurrent": args.concurrent,
            "until_response": summarize(results.iter().map(|result| result.until_response).collect()),
            "starts_with_incidents": results.iter().filter(|result| !result.incidents.is_empty()).count(),
        });
        report.failures.extend(results.into_iter().flat_map(|result| result.incidents));
        Ok(())
    }

    /// Starts the server until it responds. Then removes it, or only stops it if its logs are needed.
    fn start(&self, deployment: &Deployment, number: usize) -> Result<StartResult> {
        let testbed = &deployment.testbed;
        let name = format!("{}{number}", self.server.name);
        let host = number % HOSTS;
        // A stopped workload keeps its port, so each start has its own.
        let address = deployment.published(usize::from(self.server.port) % 10_000 + number);
        let publish = format!("{}:{}", address.port(), self.server.port);
        let root = self.root.to_string_lossy();
        let started = Instant::now();
        let args = ["--name", &name, "--publish", &publish, "--rootfs", &root, "--", "sh", "-ec", self.server.script];
        testbed.run_detached(host, &args)?;
        while let Err(error) = self.probe(address) {
            let info = testbed.client(host).workload(&name)?.info()?;
            ensure!(info.runs.is_empty(), "{name} has exited: {:?}", info.runs);
            ensure!(started.elapsed() < START_TIMEOUT, "{name} does not respond after {START_TIMEOUT:?}: {error:#}");
            std::thread::sleep(PROBE_INTERVAL);
        }
        let until_response = started.elapsed();
        let incidents = incidents(testbed, &name)?;
        tracing::info!("{name} has responded after {until_response:.1?}; incidents: {incidents:?}");
        testbed.run(host, &[if incidents.is_empty() { "rm" } else { "stop" }, "--force", &name])?;
        Ok(StartResult { until_response, incidents })
    }

    fn probe(&self, address: SocketAddr) -> Result<()> {
        let mut stream = TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?;
        stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
        stream.write_all(self.server.request.as_bytes())?;
        let mut response = [0; 16];
        stream.read_exact(&mut response)?;
        let response = String::from_utf8_lossy(&response);
        ensure!(response.contains(self.server.response), "the response starts with {response:?}");
        Ok(())
    }
}

fn pgbench_command(deployment: &Deployment) -> Command {
    let address = deployment.clients[0].address;
    let mut command = deployment.testbed.helper_command("pgbench");
    command.args(["--host", &address.ip().to_string(), "--port", &address.port().to_string()]);
    command.args(["--username", "postgres"]).env("PGDATABASE", "postgres");
    command
}

fn pgbench_load(deployment: &Deployment, duration: Duration) -> Command {
    let mut command = pgbench_command(deployment);
    command.args(["--no-vacuum", "--client", PGBENCH_CLIENTS, "--time", &duration.as_secs().max(1).to_string()]);
    command
}

fn run_pgbench(deployment: &Deployment, minutes: f64, report: &mut Report) -> Result<()> {
    let client = &deployment.clients[0];
    let duration = Duration::try_from_secs_f64(minutes * 60.0).context("cannot use this value of --minutes")?;
    tracing::info!("running pgbench for {duration:?}");
    client.take_gap();
    let output = output_of(&mut pgbench_load(deployment, duration))?;
    let rate = output.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
    let rate: f64 = rate.context("pgbench has printed no rate")?.parse()?;
    let incidents = incidents(&deployment.testbed, &client.name)?;
    report.figures["pgbench"] = json!({
        "seconds": duration.as_secs(),
        "transactions_per_s": rate,
        "longest_gap_ms": client.take_gap().as_millis(),
        "incidents": incidents.len(),
    });
    report.failures.extend(incidents);
    if deployment.disconnects()? > 0 {
        report.failures.push(format!("a connection to {} has ended", client.name));
    }
    Ok(())
}

/// pgbench exits once it has lost its connections.
fn power_off_under_load(deployment: &Deployment, rounds: usize) -> Result<Value> {
    let testbed = &deployment.testbed;
    let log_path = testbed.directory().join("pgbench.log");
    let log = File::create(&log_path)?;
    let mut command = pgbench_load(deployment, Duration::from_secs(24 * 3600));
    let mut pgbench = Process::spawn(command.stdout(log.try_clone()?).stderr(log))?;
    let mut samples = Samples::default();
    for _ in 0..rounds {
        std::thread::sleep(PGBENCH_WARM_UP);
        let workloads = deployment.recover()?;
        let primary = testbed.placement(&workloads[0])?[0];
        samples.measure(deployment, || testbed.power_off(&[primary]))?;
        let output = std::fs::read_to_string(&log_path)?;
        ensure!(pgbench.is_running() && !output.contains("aborted"), "pgbench has lost a connection: {output}");
    }
    samples.into_figures(deployment)
}
