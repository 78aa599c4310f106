//! `bench volume`: the same program on the host's file system and on a volume in the same directory, in turns.

use super::results::median;
use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::json;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

#[derive(Args, Clone, Debug)]
pub struct VolumeArgs {
    /// The size of the file in MiB; the workload has 512 MiB of memory
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(64..1 << 20))]
    mib: u64,
    /// Number of measurements of each row; the table shows medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
}

/// A row's title, its target, and the commands of `volume.c` that prepare it and that are timed. `N` is the file's size.
const ROWS: [[&str; 4]; 6] = [
    ["Sequential writes of 1 MiB, then `fsync`", "0.6", "empty 0", "write N"],
    ["Sequential reads of 1 MiB from the device", "0.6", "forget 0", "read N"],
    ["Random reads of 8 KiB from the device", "0.5", "forget 0", "random N"],
    ["Random reads of 8 KiB from the cache", "0.9", "read 64", "cached 64"],
    ["Overwrites of 8 KiB, each with `fsync`", "0.8", "forget 0", "fsync N"],
    ["The same, while 256 MiB are mapped writable", "0.8", "map 256", "fsync N"],
];

/// A running `volume.c`.
struct Load {
    child: Child,
    image: Option<PathBuf>,
}

impl Load {
    fn start(command: &mut Command, image: Option<PathBuf>) -> Result<Self> {
        Ok(Self { child: command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?, image })
    }

    /// Returns operations per second.
    fn run(&mut self, command: &str) -> Result<f64> {
        let started = Instant::now();
        let mut line = String::new();
        writeln!(self.child.stdin.as_mut().context("no input")?, "{command}")?;
        BufReader::new(self.child.stdout.as_mut().context("no output")?).read_line(&mut line)?;
        let count: f64 = line.trim().parse().with_context(|| format!("`{command}` has failed: {line}"))?;
        let speed = count / started.elapsed().as_secs_f64();
        if let Some(image) = self.image.as_ref().filter(|_| command.starts_with("forget")) {
            rustix::fs::fadvise(File::open(image)?, 0, None, rustix::fs::Advice::DontNeed)?;
        }
        Ok(speed)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        // This closes its input, which ends it.
        let _ = self.child.wait();
    }
}

/// Prints the table and writes `volume.json`. The files are in `out` meanwhile.
pub fn run(args: &VolumeArgs, out: &Path) -> Result<bool> {
    let temp = tempfile::tempdir_in(out)?;
    let [source, program, image] = ["load.c", "load", "data.img"].map(|name| temp.path().join(name));
    std::fs::write(&source, include_str!("volume.c"))?;
    ensure!(
        Command::new("cc").args(["-O2", "-o"]).args([&program, &source]).status()?.success(),
        "cannot compile the load"
    );
    let mut pollux = Command::new(pollux_demo::processes::binary()?);
    let volume = format!("{}:/data,size={}M", image.display(), args.mib + 512);
    pollux.args(["run", "--memory", "512M", "-v", &volume, "--"]).arg(&program).args(["/data/a", "/data/b"]);
    let mut host = Load::start(Command::new(&program).args(["a", "b"]).current_dir(temp.path()), None)?;
    let mut guest = Load::start(&mut pollux, Some(image))?;
    let mut samples = serde_json::Map::new();
    let mut table =
        vec!["| Load | Linux, per s | Volume (Linux = 1) | Target |".to_owned(), "|---|---:|---:|---:|".into()];
    for [title, target, prepare, timed] in ROWS {
        let measure =
            |load: &mut Load| load.run(prepare).and_then(|_| load.run(&timed.replace('N', &args.mib.to_string())));
        let pairs =
            (0..args.rounds).map(|_| Ok([measure(&mut host)?, measure(&mut guest)?])).collect::<Result<Vec<_>>>()?;
        let median_of =
            |value: fn(&[f64; 2]) -> f64| median(&Vec::from_iter(pairs.iter().map(value))).unwrap_or(f64::NAN);
        table.push(format!(
            "| {title} | {:.0} | {:.2} | {target} |",
            median_of(|it| it[0]),
            median_of(|it| it[1] / it[0])
        ));
        samples.insert(title.into(), json!(pairs));
    }
    println!("{}", table.join("\n"));
    let data = json!({ "mib": args.mib, "host": super::report::describe_host(), "samples": samples, "table": table });
    std::fs::write(out.join("volume.json"), format!("{data:#}\n"))?;
    Ok(true)
}
