//! The guest that is hurt: a Debian with redis, a compiler and the headers of its kernel, booted once, with our own programs
//! built in it. Every trial goes on from there, as a copy apart from the world.

use anyhow::{Context, Result, bail, ensure};
use pollux_demo::guest_files::{DebianSource, OwnFile};
use pollux_image::Image;
use pollux_jit::{CODE_BYTES, Jit};
use pollux_observer::detect::Thresholds;
use pollux_observer::detect::watch::Watch;
use pollux_observer::{Frozen, Known};
use pollux_replay::trial::{Disks, Ended, Saved, Trial};
use pollux_riscv::engine::Engine;
use pollux_riscv::{Boot, Computer, Config, DeviceConfig};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

/// Installed beside redis.
const PACKAGES: [&str; 8] =
    ["redis-server", "postgresql", "dpkg", "findutils", "gcc", "libc6-dev", "make", "linux-headers-riscv64"];
/// Our own programs.
const FILES: [OwnFile; 5] = [
    crate::papers::DATABASE,
    crate::papers::ORDERS,
    ("opt/faults/strange.c", include_bytes!("guest/strange.c"), 0o644),
    ("opt/faults/faults.c", include_bytes!("guest/faults.c"), 0o644),
    ("opt/faults/Makefile", include_bytes!("guest/Makefile"), 0o644),
];
const DISK_BYTES: u64 = 3 << 30;
/// Two, so that one can be lost.
const HARTS: u32 = 2;
/// What a second of a guest's time may take at most.
pub const STEPS_PER_S: u64 = 2_000_000_000;
/// What may pass until the guest has done what it was told, seconds of its own time.
const PATIENCE_S: u64 = 3600;
pub const SECOND_NS: u64 = 1_000_000_000;

/// The disk's image, which stays as it is.
#[derive(Clone)]
pub struct Root(Arc<File>);

impl Disks for Root {
    fn read(&self, _: u8, offset: u64, to: &mut [u8]) -> bool {
        self.0.read_exact_at(to, offset).is_ok()
    }
}

/// The guest, up and well, and what is known of its kernel.
pub struct Base {
    pub saved: Saved<Root>,
    pub known: Option<Known>,
}

pub fn engine() -> Result<Option<Box<dyn Engine>>> {
    Ok(Some(Box::new(
        Jit::new(CODE_BYTES).context("the trials need the translator, which this host has not")?,
    )))
}

fn boot(image: &Image) -> Result<Trial<Root>> {
    let read = |path: &Path| fs::read(path).with_context(|| format!("cannot read {}", path.display()));
    let (kernel, initrd) = (read(&image.kernel)?, read(&image.initrd)?);
    let disk = File::open(&image.disk).with_context(|| format!("cannot open {}", image.disk.display()))?;
    let bytes = disk.metadata()?.len();
    let block = DeviceConfig::Block { bytes, read_only: false, serial: String::new() };
    let config = Config {
        harts: HARTS,
        devices: vec![block, DeviceConfig::Rng],
        rtc_base_ns: 1_766_000_000 * SECOND_NS,
        rng_seed: [7; 32],
        on_reset: pollux_riscv::OnReset::Restart,
        ..Config::default()
    };
    let boot = Boot::Kernel { image: &kernel, initrd: Some(&initrd), command_line: &image.command_line };
    let mut machine = Computer::new(&config, boot).map_err(|e| anyhow::anyhow!("the guest: {e}"))?;
    machine.set_engine(engine()?);
    Ok(Trial::new(machine, Root(Arc::new(disk)), 1))
}

/// Lets time pass until the guest says this; returns all that it has said.
pub fn wait_for(trial: &mut Trial<Root>, words: &str, seconds: u64) -> Result<String> {
    let mut said = String::new();
    for _ in 0..seconds * 4 {
        let ended = trial.pass(SECOND_NS / 4, STEPS_PER_S);
        said += &String::from_utf8_lossy(&trial.take_said());
        if said.contains(words) {
            return Ok(said);
        }
        ensure!(ended != Ended::Halted, "the guest has ended: {}", tail(&said));
    }
    bail!("the guest has not said {words:?} within {seconds} s of its time: {}", tail(&said))
}

fn tail(said: &str) -> &str {
    let from = said.len().saturating_sub(2000);
    said.get(from..).unwrap_or(said)
}

/// Boots it, and builds our own programs there.
pub fn prepare(debian: &DebianSource) -> Result<Base> {
    eprintln!("score: looking for the Debian image (the first time it is built: some minutes)");
    let image = debian.build(&PACKAGES, DISK_BYTES, "score-overlay", &FILES)?;
    eprintln!("score: booting it");
    let mut trial = boot(&image)?;
    wait_for(&mut trial, "root@pollux", 300)?;
    eprintln!("score: building the faults in it");
    // No prompt, so that an answer is not taken for the question.
    trial.say(b"stty -echo; PS1=; bind 'set enable-bracketed-paste off'; echo 0 > /proc/sys/kernel/panic\n");
    trial.say(b"cd /opt/faults && make > log 2>&1; echo \"built: $?\"; grep -i -m 12 -e error -e 'not found' log; cd /\n");
    let said = wait_for(&mut trial, "built: ", PATIENCE_S)?;
    wait_for(&mut trial, "", 2)?;
    ensure!(said.contains("built: 0"), "the faults cannot be built in the guest: {}", tail(&said));
    trial.say(b"F=/opt/faults; R=$(pidof redis-server); sync; echo \"ready: $R\"\n");
    wait_for(&mut trial, "ready: ", 60)?;
    trial.pass(2 * SECOND_NS, STEPS_PER_S);
    let mut watch = Watch::new(Thresholds::default(), None);
    let machine = trial.machine();
    pollux_machine::Freeze::freeze(machine);
    watch.look(&Frozen::new(&*machine)).context("the guest's kernel cannot be read")?;
    pollux_machine::Freeze::thaw(machine);
    Ok(Base { saved: trial.save(), known: watch.news() })
}
