//! `bench scaling`: what an operation costs beside more and more unrelated objects, on Linux and as a native workload.
//!
//! Both run `scaling.c` on one CPU, with their files on one file system. The workload has a volume and no backup.

use crate::measure::chart::{Figure, Line, draw_grid};
use crate::measure::workload::{self, DISK_DIRECTORY, Workload};
use crate::process::{Process, output_of};
use anyhow::{Context, Result};
use clap::Args;
use clap::builder::PossibleValuesParser;
use pollux_demo::processes::binary;
use pollux_testbed::{free_address, wait_until};
use serde_json::json;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The dimension whose clients are outside the workload.
const GATEWAY: &str = "gateway";

#[derive(Args, Clone, Debug)]
pub struct ScalingArgs {
    /// Number of measurements of each point; the fastest counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Dimensions to measure [default: all]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(DIMENSIONS.iter().map(|dimension| dimension.name)))]
    only: Vec<String>,
}

struct Dimension {
    name: &'static str,
    objects: &'static str,
    operation: &'static str,
    /// The other counts are 10, 100 and 1,000 times this.
    first_count: u32,
}

#[rustfmt::skip]
const DIMENSIONS: [Dimension; 15] = [
    Dimension { name: "busy-processes", objects: "processes that take turns", operation: "a request", first_count: 1 },
    Dimension { name: "idle-processes", objects: "idle processes", operation: "fork, exit, wait", first_count: 1 },
    Dimension { name: "threads", objects: "idle threads", operation: "start and join a thread", first_count: 10 },
    Dimension { name: "waiters", objects: "threads in accept", operation: "a connection", first_count: 4 },
    Dimension { name: "descriptors", objects: "descriptors", operation: "open, close", first_count: 10 },
    Dimension { name: "connections", objects: "loopback connections", operation: "connect, accept, close", first_count: 5 },
    Dimension { name: GATEWAY, objects: "clients of a published port", operation: "a request", first_count: 10 },
    Dimension { name: "mappings", objects: "mappings", operation: "mmap, write, munmap", first_count: 50 },
    Dimension { name: "mapped-files", objects: "mapped files without a name", operation: "open, close", first_count: 10 },
    Dimension { name: "timers", objects: "timers", operation: "start and close a timer", first_count: 10 },
    Dimension { name: "locks", objects: "locked files", operation: "lock, unlock", first_count: 10 },
    Dimension { name: "epoll-watches", objects: "epoll watches", operation: "add, wait, close", first_count: 10 },
    Dimension { name: "inotify-watches", objects: "inotify watches", operation: "write", first_count: 8 },
    Dimension { name: "files", objects: "files", operation: "create, unlink", first_count: 100 },
    Dimension { name: "entries", objects: "entries of the directory", operation: "create, unlink", first_count: 100 },
];

/// The cost of an operation beside `count` objects.
#[derive(Clone, Copy, serde::Serialize)]
struct Point {
    count: u32,
    linux_us: f64,
    pollux_us: f64,
}

/// Runs `scaling.c` in a new directory, and returns its result.
fn run_program(program: &Path, name: &str, count: u32, on_pollux: bool) -> Result<f64> {
    let directory = tempfile::Builder::new().prefix("pollux-bench-").tempdir_in(DISK_DIRECTORY)?;
    let mut command = Command::new("taskset");
    command.args(["--cpu-list", &rustix::thread::sched_getcpu().to_string()]);
    if on_pollux {
        let volume = format!("--volume={}/volume.img:/data,size=1G", directory.path().display());
        command.arg(binary()?).args(["run", &volume, "--"]).env("POLLUX_RUN_DIR", directory.path());
    }
    let data = if on_pollux { Path::new("/data") } else { directory.path() };
    let output = output_of(command.arg(program).args([name, &count.to_string()]).arg(data))?;
    output.trim().parse().with_context(|| format!("cannot parse the result of {name}: {output:?}"))
}

fn request(mut stream: &TcpStream) -> Result<()> {
    stream.write_all(&[0])?;
    Ok(stream.read_exact(&mut [0])?)
}

fn connect(address: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(START_TIMEOUT))?;
    request(&stream)?;
    Ok(stream)
}

/// Returns the microseconds of one client's request to an echo server that has `count` clients, in the fastest batch.
fn measure_requests(address: SocketAddr, count: u32) -> Result<f64> {
    const REQUESTS: u32 = 200;
    let first = wait_until(START_TIMEOUT, || Ok(connect(address).ok())).context("cannot connect to the server")?;
    let _others: Vec<TcpStream> = (1..count).map(|_| connect(address)).collect::<Result<_>>()?;
    let mut fastest = Duration::MAX;
    for _ in 0..25 {
        let started = Instant::now();
        for _ in 0..REQUESTS {
            request(&first)?;
        }
        fastest = fastest.min(started.elapsed() / REQUESTS);
    }
    Ok(fastest.as_secs_f64() * 1e6)
}

fn run_echo_server(program: &Path, count: u32, on_pollux: bool) -> Result<f64> {
    let address: SocketAddr = free_address()?.parse()?;
    let port = address.port();
    if !on_pollux {
        let _server =
            Process::spawn(Command::new(program).args(["echo", &port.to_string(), &address.ip().to_string()]))?;
        return measure_requests(address, count);
    }
    let mut args = vec![format!("--publish={port}:8000"), "--".into(), program.display().to_string()];
    args.extend(["echo", "8000", "0.0.0.0"].map(String::from));
    let workload = Workload::start(workload::layout(None)?, false, &args)?;
    measure_requests(workload.published(port), count)
}

impl Dimension {
    fn measure(&self, program: &Path, count: u32, rounds: u32) -> Result<Point> {
        let run = |on_pollux| match self.name {
            GATEWAY => run_echo_server(program, count, on_pollux),
            name => run_program(program, name, count, on_pollux),
        };
        let mut point = Point { count, linux_us: f64::INFINITY, pollux_us: f64::INFINITY };
        for _ in 0..rounds {
            point.linux_us = point.linux_us.min(run(false)?);
            point.pollux_us = point.pollux_us.min(run(true)?);
        }
        Ok(point)
    }

    fn figure(&self, points: &[Point]) -> Figure {
        let line = |name, cost: fn(&Point) -> f64| {
            Line::measured(name, points.iter().map(|point| (point.count.into(), cost(point))).collect())
        };
        let lines = vec![line("Linux", |point| point.linux_us), line("Pollux", |point| point.pollux_us)];
        Figure { title: self.operation, axes: [self.objects, "µs"], is_log_scale: true, lines }
    }

    fn row(&self, points: &[Point]) -> String {
        let ratios = Vec::from_iter(points.iter().map(|point| point.pollux_us / point.linux_us));
        let change = ratios.iter().copied().fold(0.0, f64::max) / ratios.iter().copied().fold(f64::INFINITY, f64::min);
        let cells = Vec::from_iter(ratios.iter().map(|ratio| format!("{ratio:.2}"))).join(" | ");
        format!("| {} | {} | {} | {cells} | {change:.1} |", self.objects, self.operation, self.first_count)
    }
}

/// Prints the table, and writes `scaling.json` and `scaling.svg`.
pub fn run(args: &ScalingArgs, out: &Path) -> Result<bool> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    rustix::process::setrlimit(
        rustix::process::Resource::Nofile,
        rustix::process::Rlimit { current: limit.maximum, ..limit },
    )?;
    let temp = tempfile::Builder::new().prefix("pollux-bench-").tempdir_in(DISK_DIRECTORY)?;
    let [source, program] = ["scaling.c", "scaling"].map(|name| temp.path().join(name));
    std::fs::write(&source, include_str!("scaling.c"))?;
    output_of(Command::new("cc").args(["-O2", "-pthread", "-o"]).args([&program, &source]))?;
    let header = "| Objects | Operation | n | Time (Linux = 1) at n | 10 n | 100 n | 1,000 n | Largest / smallest |";
    let mut table = vec![header.to_owned(), format!("|---|---|{}", "---:|".repeat(6))];
    let mut samples = serde_json::Map::new();
    let mut figures = Vec::new();
    println!("{}", table.join("\n"));
    for dimension in &DIMENSIONS {
        if !args.only.is_empty() && !args.only.iter().any(|name| name == dimension.name) {
            continue;
        }
        let counts = [1, 10, 100, 1000].map(|factor| dimension.first_count * factor);
        let points: Vec<Point> =
            counts.into_iter().map(|count| dimension.measure(&program, count, args.rounds)).collect::<Result<_>>()?;
        println!("{}", dimension.row(&points));
        table.push(dimension.row(&points));
        figures.push(dimension.figure(&points));
        samples.insert(dimension.name.into(), json!(points));
    }
    draw_grid(&figures, &out.join("scaling.svg"))?;
    let data =
        json!({ "rounds": args.rounds, "host": super::report::describe_host(), "samples": samples, "table": table });
    std::fs::write(out.join("scaling.json"), format!("{data:#}\n"))?;
    Ok(true)
}
