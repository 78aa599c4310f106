//! `pollux debug replay`: replays a recording in this process, and verifies its state digests. Positions in a recording
//! are given as an icount, the workload's logical clock.

use crate::unsupported;
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_api::spec::Engine;
use pollux_codec::logfile::LogEnd;
use pollux_io::outfile::{self, Content};
use pollux_machine::{CowSnapshot, HeapMemory, Restore, RestoreBuilder, SnapshotChunks};
use pollux_native::NativeMachine;
use pollux_replica::exit;
use pollux_replica::history::recording::{RESTORE_CONTEXT, RecordingReader, snapshot_prefix};
use pollux_replica::machine::engine;
use pollux_replica::machine::snapshot_file::read_machine;
use pollux_replication::Divergence;
use pollux_replication::replay::{DEFAULT_SLICE_STEPS, Replay, ReplayCounts, ReplayProgress};
use pollux_riscv::RiscvMachine;
use pollux_types::{Digest, Icount, Input, Output, Record, RecordBody};
use std::io::Write;
use std::path::PathBuf;
use std::time::Instant;

#[derive(Args, Debug)]
pub struct ReplayArgs {
    /// A recording, from `pollux run --record` or a history directory
    #[arg(value_name = "RECORDING")]
    log: PathBuf,
    /// Do not print the guest's console output
    #[arg(long)]
    quiet: bool,
    /// Stop at this instant, after its inputs
    #[arg(long, value_name = "ICOUNT")]
    until: Option<u64>,
    /// Write a snapshot of the final state
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
    /// Start from this snapshot of the same recording
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// For testing: drop all caches after every N records, which must not change the result
    #[arg(long, value_name = "N")]
    cold: Option<u64>,
    /// Also digest the state at this distance and print a hash of all digests, which is the same for every engine
    #[arg(long, value_name = "STEPS", value_parser = clap::value_parser!(u64).range(1..))]
    chain: Option<u64>,
    /// For testing: flip one bit of RAM before the first record at or after ICOUNT
    #[arg(long, value_name = "ICOUNT:ADDRESS")]
    flip: Option<String>,
    /// The execution engine of a VM [default: jit, where the host supports it]
    #[arg(long)]
    engine: Option<Engine>,
    #[arg(skip)]
    json: bool,
}

/// What a replay needs from a machine.
trait ReplayTarget: Restore + CowSnapshot {
    /// Returns the RISC-V machine, which supports `--engine`, `--cold` and `--flip`.
    fn as_riscv(&mut self) -> Option<&mut RiscvMachine>;
}

impl ReplayTarget for RiscvMachine {
    fn as_riscv(&mut self) -> Option<&mut RiscvMachine> {
        Some(self)
    }
}

impl ReplayTarget for NativeMachine {
    fn as_riscv(&mut self) -> Option<&mut RiscvMachine> {
        None
    }
}

pub(crate) fn run(args: ReplayArgs, json: bool) -> Result<u8> {
    let args = &ReplayArgs { json, ..args };
    // Ignore errors here, because the replay itself reports an unreadable file.
    let prefix = snapshot_prefix(&args.log).unwrap_or_default();
    if pollux_native::is_native(&prefix) { run_as::<NativeMachine>(args) } else { run_as::<RiscvMachine>(args) }
}

fn run_as<M: ReplayTarget>(args: &ReplayArgs) -> Result<u8> {
    let started = Instant::now();
    let mut builder = M::builder(Box::new(HeapMemory));
    let mut push_chunk = |chunk: &[u8]| builder.push(chunk).context(RESTORE_CONTEXT);
    let mut log =
        RecordingReader::open(&args.log, |chunk| if args.from.is_none() { push_chunk(chunk) } else { Ok(()) })?;
    if let Some(path) = &args.from {
        read_machine(path, push_chunk)?;
    }
    let mut machine = builder.finish().context(RESTORE_CONTEXT)?;
    match machine.as_riscv() {
        Some(riscv_machine) => riscv_machine.set_engine(engine::create(args.engine)?),
        None => ensure!(
            args.engine.is_none() && args.flip.is_none() && args.cold.is_none(),
            unsupported(format!(
                "cannot replay {}: --engine, --flip and --cold do not apply to a native workload",
                args.log.display()
            ))
        ),
    }
    let start = machine.icount();
    let mut replay = Replay::new(machine).with_slice_steps(args.chain.unwrap_or(DEFAULT_SLICE_STEPS));
    let mut chain = DigestHasher::default();
    match replay_records(args, &mut log, &mut replay, start, &mut chain)? {
        Some(divergence) => {
            tracing::error!(
                "the replay differs from the recording at icount {}: {}",
                divergence.icount,
                divergence.difference
            );
            if args.json {
                println!(
                    "{}",
                    serde_json::json!({ "diverged": divergence.icount.0, "what": divergence.difference.to_string() })
                );
            }
            return Ok(exit::DIVERGED);
        }
        None => finish(args, &mut log, &mut replay, &chain, started)?,
    }
    Ok(0)
}

fn replay_records<M: ReplayTarget>(
    args: &ReplayArgs,
    log: &mut RecordingReader,
    replay: &mut Replay<M>,
    start: Icount,
    chain: &mut DigestHasher,
) -> Result<Option<Divergence>> {
    let mut flip = args.flip.as_deref().map(parse_flip).transpose()?;
    let mut outputs = Vec::new();
    let mut record_count = 0;
    let mut skipped_to_start = args.from.is_none();
    while let Some(record) = log.next_record()? {
        // A snapshot from `--snapshot` already includes all records of its instant.
        if !skipped_to_start {
            if record.icount <= start {
                continue;
            }
            skipped_to_start = true;
        }
        if let Some(until) = args.until.map(Icount).filter(|&until| record.icount > until) {
            return Ok(run_to(args, replay, until, &record).err());
        }
        if let Some((_, addr)) = flip.take_if(|(at, _)| record.icount.0 >= *at)
            && let Some(riscv_machine) = replay.machine().as_riscv()
        {
            riscv_machine.flip_ram_bit(pollux_types::GuestAddr(addr), 0);
        }
        record_count += 1;
        tracing::trace!(lsn = %record.lsn, icount = %record.icount, body = ?WithoutPayload(&record.body), "record");
        if args.cold.is_some_and(|every| record_count % every.max(1) == 0)
            && let Some(riscv_machine) = replay.machine().as_riscv()
        {
            riscv_machine.clear_caches();
        }
        loop {
            let replayed = replay.step(&record, &mut outputs);
            print_console(args, &mut outputs);
            match replayed {
                Ok(ReplayProgress::Running) if args.chain.is_some() => chain.add(&replay.machine().digest()),
                Ok(ReplayProgress::Running) => {}
                Ok(ReplayProgress::Applied) => break,
                Ok(ReplayProgress::Ended) => return Ok(None),
                Err(divergence) => return Ok(Some(divergence)),
            }
        }
    }
    Ok(None)
}

/// Runs to an instant between two records.
fn run_to<M: ReplayTarget>(
    args: &ReplayArgs,
    replay: &mut Replay<M>,
    until: Icount,
    next: &Record,
) -> Result<(), Divergence> {
    let mut outputs = Vec::new();
    let mut has_arrived = false;
    while !has_arrived {
        has_arrived = replay.run_towards(until, next, &mut outputs)?;
        print_console(args, &mut outputs);
    }
    Ok(())
}

/// A running hash over a sequence of state digests.
#[derive(Default)]
struct DigestHasher {
    count: u64,
    hash: u64,
}

impl DigestHasher {
    fn add(&mut self, digest: &Digest) {
        self.count += 1;
        self.hash = (self.hash ^ fold_digest(digest)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31);
    }
}

/// Reduces a digest to one number.
fn fold_digest(digest: &Digest) -> u64 {
    digest.harts.iter().chain(&digest.devices).fold(digest.ram, |all, h| all.rotate_left(7) ^ h)
}

/// A record without its payload.
struct WithoutPayload<'a>(&'a RecordBody);

impl std::fmt::Debug for WithoutPayload<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            RecordBody::Input(Input::Packet { slot, frame }) => {
                write!(f, "Packet {slot} {} bytes", frame.len())
            }
            RecordBody::Input(Input::Frames { slot, frames }) => {
                write!(f, "Frames {slot} {} frames, {} bytes", frames.count(), frames.frame_bytes())
            }
            RecordBody::Input(Input::DiskDone { slot, request, .. }) => {
                write!(f, "DiskDone {slot} {request}")
            }
            RecordBody::Digest(_) => write!(f, "Digest"),
            other => other.fmt(f),
        }
    }
}

fn print_console(args: &ReplayArgs, outputs: &mut Vec<Output>) {
    for output in outputs.drain(..) {
        if let (Output::Console { bytes, .. }, false) = (output, args.quiet) {
            let mut out = std::io::stdout().lock();
            let _ = out.write_all(&bytes).and_then(|()| out.flush());
        }
    }
}

fn finish<M: ReplayTarget>(
    args: &ReplayArgs,
    log: &mut RecordingReader,
    replay: &mut Replay<M>,
    chain: &DigestHasher,
    started: Instant,
) -> Result<()> {
    if args.until.is_none() {
        // Read on to the end frame, which follows the record of the workload's exit.
        while log.next_record()?.is_some() {}
        if let LogEnd::Truncated { valid_bytes, torn_bytes } = log.end()? {
            tracing::warn!(valid_bytes, torn_bytes, "the recording is truncated; the complete part was replayed");
        }
    }
    if let Some(path) = &args.snapshot {
        outfile::replace(path, Content::Snapshot, |file| {
            for chunk in SnapshotChunks::new(replay.machine()) {
                file.write_all(&chunk)?;
            }
            Ok(())
        })?;
    }
    let ReplayCounts { records, inputs, digests, output_hashes } = replay.counts();
    let digest = replay.machine().digest();
    let icount = replay.icount();
    let seconds = started.elapsed().as_secs_f64();
    let state = fold_digest(&digest);
    if args.json {
        println!(
            "{}",
            serde_json::json!({ "icount": icount.0, "records": records, "inputs": inputs, "digests_equal": digests,
                "state": format!("{state:016x}"), "chained": chain.count, "chain": format!("{:016x}", chain.hash),
                "output_hashes_equal": output_hashes, "seconds": seconds })
        );
    } else {
        eprintln!(
            "replayed {icount} steps in {seconds:.1} s: {records} records, {inputs} inputs, {digests} digests equal, final state {state:016x}"
        );
        if args.chain.is_some() {
            eprintln!("{} intermediate digests with the hash {:016x}", chain.count, chain.hash);
        }
    }
    Ok(())
}

fn parse_flip(text: &str) -> Result<(u64, u64)> {
    let number = |s: &str| match s.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16).ok(),
        None => s.parse().ok(),
    };
    let parsed = text.split_once(':').and_then(|(at, addr)| Some((number(at)?, number(addr)?)));
    parsed.with_context(|| format!("cannot parse --flip {text:?}: expected ICOUNT:ADDRESS, such as 1000000:0x80200000"))
}
