//! `bench volume`: the same program on the host's file system, and on the volume of a cluster's workload without and
//! with a backup, in turns. All files are on one file system.
//!
//! The *floors* are that program with the least extra work of a volume, and two of those at once, as with a backup.

use super::results::median;
use crate::measure::workload::{self, DISK_DIRECTORY, Workload};
use crate::process::{Process, output_of};
use anyhow::{Context, Result};
use clap::Args;
use clap::builder::PossibleValuesParser;
use pollux_testbed::{free_address, wait_until};
use serde_json::json;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// The time limit of the program's start, of each command, and of the backup's replay.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Args, Clone, Debug)]
pub struct VolumeArgs {
    /// The size of the file in MiB; the workload has 512 MiB of memory
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(64..1 << 20))]
    mib: u64,
    /// Number of measurements of each row; the table shows medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Rows to measure [default: all]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(ROWS.iter().map(|row| row.name)))]
    only: Vec<String>,
}

struct Row {
    name: &'static str,
    title: &'static str,
    /// The commands of `volume.c` that prepare the row, and that are timed. `N` is the file's size.
    prepare: &'static str,
    timed: &'static str,
}

#[rustfmt::skip]
const ROWS: [Row; 6] = [
    Row { name: "write", title: "Sequential writes of 1 MiB, then `fsync`", prepare: "empty 0", timed: "write N" },
    Row { name: "read", title: "Sequential reads of 1 MiB from the device", prepare: "forget 0", timed: "read N" },
    Row { name: "random", title: "Random reads of 8 KiB from the device", prepare: "forget 0", timed: "random N" },
    Row { name: "cached", title: "Random reads of 8 KiB from the cache", prepare: "read 64", timed: "cached 64" },
    Row { name: "fsync", title: "Overwrites of 8 KiB, each with `fsync`", prepare: "forget 0", timed: "fsync N" },
    Row { name: "mapped", title: "The same, while 256 MiB are mapped writable", prepare: "map 256", timed: "fsync N" },
];

enum Instance {
    Linux { _process: Process },
    Pollux(Box<Workload>),
}

/// A running `volume.c`, and the connection to it.
struct Load {
    stream: BufReader<TcpStream>,
    instance: Instance,
}

fn send(stream: &mut BufReader<TcpStream>, command: &str) -> Result<()> {
    Ok(stream.get_mut().write_all(format!("{command}\n").as_bytes())?)
}

/// Returns the number of operations of the last command.
fn receive(stream: &mut BufReader<TcpStream>) -> Result<f64> {
    let mut line = String::new();
    stream.read_line(&mut line)?;
    Ok(line.trim().parse()?)
}

/// Removes all files below `directory` from the host's page cache.
fn drop_cached_files(directory: &Path) -> Result<()> {
    for entry in directory.read_dir()? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            drop_cached_files(&entry.path())?;
        } else if entry.file_type()?.is_file()
            // The daemon may have replaced the file meanwhile.
            && let Ok(file) = File::open(entry.path())
        {
            rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
    }
    Ok(())
}

impl Load {
    fn on_linux(program: &Path, directory: &Path, is_floor: bool) -> Result<Self> {
        let address: SocketAddr = free_address()?.parse()?;
        let port = address.port();
        let mut args = vec![format!("{port}.a"), format!("{port}.b"), port.to_string(), address.ip().to_string()];
        args.extend(is_floor.then(|| "floor".to_owned()));
        let process = Process::spawn(Command::new(program).args(args).current_dir(directory))?;
        Self::connect(address, Instance::Linux { _process: process })
    }

    fn on_pollux(program: &Path, directory: &Path, mib: u64, is_protected: bool) -> Result<Self> {
        let port = free_address()?.parse::<SocketAddr>()?.port();
        let mut args = vec![
            "--memory=512M".into(),
            format!("--publish={port}:8000"),
            format!("--volume={}/{port}.img:/data,size={}M", directory.display(), mib + 512),
            "--".into(),
            program.display().to_string(),
        ];
        args.extend(["/data/a", "/data/b", "8000", "0.0.0.0"].map(String::from));
        let workload = Workload::start(workload::layout(None)?, is_protected, &args)?;
        Self::connect(workload.published(port), Instance::Pollux(Box::new(workload)))
    }

    fn connect(address: SocketAddr, instance: Instance) -> Result<Self> {
        let try_connect = || {
            let mut stream = BufReader::new(TcpStream::connect(address)?);
            stream.get_ref().set_read_timeout(Some(TIMEOUT))?;
            // A gateway accepts a client before the program does.
            send(&mut stream, "nothing 0")?;
            receive(&mut stream).map(|_| stream)
        };
        let stream = wait_until(TIMEOUT, || Ok(try_connect().ok())).context("cannot connect to the load")?;
        Ok(Self { stream, instance })
    }

    /// Waits until the backup is idle, and completes `command` on the host.
    fn finish(&self, command: &str) -> Result<()> {
        if let Instance::Pollux(workload) = &self.instance {
            workload.wait_for_replay(TIMEOUT)?;
            workload.check()?;
            if command.starts_with("forget") {
                for host in workload.testbed.hosts() {
                    drop_cached_files(&workload.testbed.host_dir(host))?;
                }
            }
        }
        Ok(())
    }
}

/// Runs `command` on all `loads` at once. Returns the operations per second of the slowest.
fn run_together(loads: &mut [Load], command: &str) -> Result<f64> {
    let started = Instant::now();
    for load in loads.iter_mut() {
        send(&mut load.stream, command)?;
    }
    let mut operations = 0.0;
    for load in loads.iter_mut() {
        operations = receive(&mut load.stream).with_context(|| format!("`{command}` has failed"))?;
    }
    let speed = operations / started.elapsed().as_secs_f64();
    for load in loads {
        load.finish(command)?;
    }
    Ok(speed)
}

/// Prints the table and writes `volume.json`.
pub fn run(args: &VolumeArgs, out: &Path) -> Result<bool> {
    let temp = tempfile::Builder::new().prefix("pollux-bench-").tempdir_in(DISK_DIRECTORY)?;
    let [source, program] = ["load.c", "load"].map(|name| temp.path().join(name));
    std::fs::write(&source, include_str!("volume.c"))?;
    output_of(Command::new("cc").args(["-O2", "-o"]).args([&program, &source]))?;
    let mut systems = [
        vec![Load::on_linux(&program, temp.path(), false)?],
        vec![Load::on_pollux(&program, temp.path(), args.mib, false)?],
        vec![Load::on_pollux(&program, temp.path(), args.mib, true)?],
        vec![Load::on_linux(&program, temp.path(), true)?],
        vec![Load::on_linux(&program, temp.path(), true)?, Load::on_linux(&program, temp.path(), true)?],
    ];
    for loads in &mut systems {
        run_together(loads, &format!("write {}", args.mib))?;
    }
    let mut samples = serde_json::Map::new();
    let header = "| Speed (Linux = 1) | Linux, per s | Alone | Protected | Floor: alone | Protected |";
    let mut table = vec![header.to_owned(), format!("|---|{}", "---:|".repeat(5))];
    for row in ROWS.iter().filter(|row| args.only.is_empty() || args.only.iter().any(|name| name == row.name)) {
        let mut rounds = vec![[0.0; 5]; args.rounds as usize];
        for round in &mut rounds {
            for (speed, loads) in round.iter_mut().zip(&mut systems) {
                run_together(loads, row.prepare)?;
                *speed = run_together(loads, &row.timed.replace('N', &args.mib.to_string()))?;
            }
        }
        let linux = median(&Vec::from_iter(rounds.iter().map(|round| round[0]))).unwrap_or(f64::NAN);
        let [alone, protected, floor_alone, floor_protected] = [1, 2, 3, 4].map(|system| {
            median(&Vec::from_iter(rounds.iter().map(|round| round[system] / round[0]))).unwrap_or(f64::NAN)
        });
        let speeds = format!("{linux:.0} | {alone:.2} | {protected:.2}");
        table.push(format!("| {} | {speeds} | {floor_alone:.2} | {floor_protected:.2} |", row.title));
        samples.insert(row.title.into(), json!(rounds));
    }
    println!("{}", table.join("\n"));
    let data = json!({ "mib": args.mib, "host": super::report::describe_host(), "samples": samples, "table": table });
    std::fs::write(out.join("volume.json"), format!("{data:#}\n"))?;
    Ok(true)
}
