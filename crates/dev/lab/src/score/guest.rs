//! Prepares the guest for fault injection: Debian with redis, a compiler and kernel headers. The guest boots once and
//! builds the fault programs; each round continues from an isolated copy of that state.

use anyhow::{Context, Result, bail, ensure};
use pollux_demo::guest_files::{DebianSource, OverlayFile};
use pollux_image::Image;
use pollux_jit::{CODE_BYTES, Jit};
use pollux_observer::detect::Thresholds;
use pollux_observer::detect::watch::Watch;
use pollux_observer::{CachedKernelInfo, SnapshotView};
use pollux_replay::isolated::{BaseDisks, IsolatedVm, RunResult, SavedVm};
use pollux_riscv::engine::Engine;
use pollux_riscv::{Boot, Config, DeviceConfig, RiscvMachine};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

/// Packages installed in the guest.
const PACKAGES: [&str; 7] = ["postgresql", "dpkg", "findutils", "gcc", "libc6-dev", "make", "linux-headers-riscv64"];
/// What the scripts of both kinds of guest need.
pub const SCRIPT_PACKAGES: [&str; 7] =
    ["redis-server", "bash", "coreutils", "util-linux", "busybox-static", "socat", "pcre2-utils"];
pub const FAULTS_SOURCE: &[u8] = include_bytes!("../../../../../guests/linux/faults.c");
/// Files added to the image.
const FILES: [OverlayFile; 6] = [
    pollux_demo::guest_files::REDIS_SERVICE,
    crate::papers::DATABASE_SCRIPT,
    crate::papers::ORDERS_SQL,
    ("opt/faults/strange.c", include_bytes!("guest/strange.c"), 0o644),
    ("opt/faults/faults.c", FAULTS_SOURCE, 0o644),
    ("opt/faults/Makefile", include_bytes!("guest/Makefile"), 0o644),
];
const DISK_BYTES: u64 = 3 << 30;
/// Two harts, so that one can go offline.
const HARTS: u32 = 2;
/// Maximum number of instructions to execute per second of guest time.
pub const MAX_STEPS_PER_S: u64 = 2_000_000_000;
/// Guest time allowed for building the fault programs.
const BUILD_TIMEOUT_S: u64 = 3600;
pub const SECOND_NS: u64 = 1_000_000_000;

/// The root disk image, which is never modified.
#[derive(Clone)]
pub struct RootDisk(Arc<File>);

impl BaseDisks for RootDisk {
    fn read(&self, _: u8, offset: u64, buffer: &mut [u8]) -> bool {
        self.0.read_exact_at(buffer, offset).is_ok()
    }
}

/// A snapshot of the healthy guest, and the observer's cached analysis of its kernel.
pub struct BaseSnapshot {
    pub snapshot: SavedVm<RootDisk>,
    pub kernel_info: Option<CachedKernelInfo>,
}

pub fn create_jit() -> Result<Option<Box<dyn Engine>>> {
    Ok(Some(Box::new(Jit::new(CODE_BYTES).context("cannot create the JIT, which this command requires")?)))
}

fn boot(image: &Image) -> Result<IsolatedVm<RootDisk>> {
    let read = |path: &Path| fs::read(path).with_context(|| format!("cannot read {}", path.display()));
    let kernel = read(&image.kernel)?;
    let initrd = read(&image.initrd)?;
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
    let mut machine = RiscvMachine::new(&config, boot).map_err(|e| anyhow::anyhow!("cannot create the guest: {e}"))?;
    machine.set_engine(create_jit()?);
    Ok(IsolatedVm::new(machine, RootDisk(Arc::new(disk)), 1))
}

/// Runs the guest until its console prints `expected`. Returns all console output.
pub fn run_until_output(vm: &mut IsolatedVm<RootDisk>, expected: &str, seconds: u64) -> Result<String> {
    let mut console = String::new();
    for _ in 0..seconds * 4 {
        let run_result = vm.run_for(SECOND_NS / 4, MAX_STEPS_PER_S);
        console += &String::from_utf8_lossy(&vm.take_console_output());
        if console.contains(expected) {
            return Ok(console);
        }
        ensure!(run_result != RunResult::Halted, "the guest halted: {}", tail(&console));
    }
    bail!("the guest did not print {expected:?} within {seconds} s of guest time: {}", tail(&console))
}

fn tail(console: &str) -> &str {
    let from = console.len().saturating_sub(2000);
    console.get(from..).unwrap_or(console)
}

/// Boots the guest and builds the fault programs in it.
pub fn prepare(debian: &DebianSource) -> Result<BaseSnapshot> {
    eprintln!("score: preparing the Debian image (the first build takes a few minutes)");
    let image = debian.build(&[PACKAGES, SCRIPT_PACKAGES].concat(), DISK_BYTES, &FILES)?;
    eprintln!("score: booting the guest");
    let mut vm = boot(&image)?;
    run_until_output(&mut vm, "root@pollux", 300)?;
    eprintln!("score: building the fault programs");
    // Disable echo and the prompt, so that a command is not mistaken for its output.
    vm.write_console(b"stty -echo; PS1=; bind 'set enable-bracketed-paste off'\n");
    vm.write_console(
        b"cd /opt/faults && make > log 2>&1; echo \"built: $?\"; grep -i -m 12 -e error -e 'not found' log; cd /\n",
    );
    let console = run_until_output(&mut vm, "built: ", BUILD_TIMEOUT_S)?;
    run_until_output(&mut vm, "", 2)?;
    ensure!(console.contains("built: 0"), "cannot build the fault programs in the guest: {}", tail(&console));
    vm.write_console(b"F=/opt/faults; R=$(pidof redis-server); sync; echo \"ready: $R\"\n");
    run_until_output(&mut vm, "ready: ", 60)?;
    vm.run_for(2 * SECOND_NS, MAX_STEPS_PER_S);
    let mut watch = Watch::new(Thresholds::default(), None);
    let machine = vm.machine();
    pollux_machine::CowSnapshot::begin_snapshot(machine);
    watch.check(&SnapshotView::new(&*machine)).context("cannot analyze the guest's kernel")?;
    pollux_machine::CowSnapshot::discard_snapshot(machine);
    Ok(BaseSnapshot { snapshot: vm.save(), kernel_info: watch.take_update() })
}
