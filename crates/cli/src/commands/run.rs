//! `pollux run`: a VM, alone or protected.

use super::check::{self, CheckArgs};
use super::program::{self, NativeArgs};
use super::publish::Published;
use super::reach::reach;
use super::{build, detach, publish};
use crate::again::Again;
use crate::config::{Vm, VmArgs, parse_size};
use crate::desk;
use crate::exit::HeldElsewhere;
use crate::guest::Guest;
use crate::journal::JournalArgs;
use crate::recording::machine_of;
use crate::tenure::Tenure;
use crate::{exit, marks, trusted};
use anyhow::{Result, anyhow, ensure};
use clap::Args;
use pollux_arbiter::{Arbiter, Decision};
use pollux_codec::message::{Greet, Hello, machine_name};
use pollux_host::console::ConsoleTarget;
use pollux_host::link::{LinkError, LinkReader, LinkSender};
use pollux_host::mark::MarkName;
use pollux_host::pairing::{Offer, OwnDisk, PairingError, PrimaryHost, Refusal};
use pollux_host::ports::{HostPorts, OTHER_SIDE};
use pollux_host::proof::start_point;
use pollux_host::recruit::{Backups, Introduction};
use pollux_host::why;
use pollux_host::{clock, drive, pairing, recruit};
use pollux_machine::{Machine, Pieces, Restore};
use pollux_native::NativeMachine;
use pollux_protocol::ending::{Part, waits_again};
use pollux_protocol::{Primary, Verdict};
use pollux_replica::{HaltCause, Live, Node, Outcome};
use pollux_riscv::Computer;
use pollux_store::ArbiterPlace;
use pollux_types::{Generation, Lsn};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Args, Debug)]
pub struct RunArgs {
    /// The VM's description (TOML); every key is also a flag, and flags win
    #[arg(value_name = "VM.toml")]
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub vm: VmArgs,
    /// Start from a snapshot instead of from reset
    #[arg(long, value_name = "FILE")]
    pub snapshot: Option<PathBuf>,
    /// Do not compare the content of replicated disks with the backup's (sizes still are)
    #[arg(long)]
    pub trust_disks: bool,
    /// When the VM runs on elsewhere (after `pollux switchover`, say), wait at HOST:PORT as a backup
    #[arg(long, value_name = "HOST:PORT")]
    pub stay: Option<String>,
    /// Return once the VM runs, and leave it running: its log goes to NAME.log in the run folder
    #[arg(short, long)]
    pub detach: bool,
    /// Use a disk image whose mark is against it: VM@GENERATION, as the refusal names it; may be repeated
    #[arg(long, value_name = "MARK")]
    pub ignore_mark: Vec<MarkName>,
    #[command(flatten)]
    pub journal: JournalArgs,
    #[command(flatten)]
    pub native: NativeArgs,
    #[command(flatten)]
    pub check: CheckArgs,
}

pub fn run(args: RunArgs) -> Result<u8> {
    let (snapshot, native) = (args.snapshot.clone(), args.native.clone());
    if args.check.check && !check::run(&args)? {
        return Ok(exit::FAILED);
    }
    match args.check.r#try {
        Some(seconds) => check::stop_after(Duration::from_secs(seconds))?,
        None if args.check.check => return Ok(0),
        None => {}
    }
    let is_tried = args.check.check;
    let status = run_guest(args, |vm| match native.is_meant(&vm.args)? {
        true => {
            ensure!(
                snapshot.is_none(),
                "--snapshot is for a VM with a kernel: --native begins a program anew"
            );
            start_native(&native, vm)
        }
        false => start_machine(vm, snapshot.as_deref()).map(|machine| Guest::Computer(Box::new(machine))),
    })?;
    if is_tried {
        println!(
            "The trial is over. If no warning says so, nothing was missing, and nobody computed for long."
        );
    }
    Ok(status)
}

/// A machine for the program of `--native`.
pub fn start_native(args: &NativeArgs, vm: &Vm) -> Result<Guest> {
    let setup = program::setup(&args.command, vm)?;
    let mut machine = NativeMachine::new(setup, vm.args.cpu.unwrap_or_default())?;
    if args.trace {
        machine.trace(true);
    }
    Ok(Guest::Native(Box::new(machine)))
}

/// Runs a machine of whichever kind, which `start` builds when all that could refuse it has been looked at.
pub fn run_guest(args: RunArgs, start: impl FnOnce(&Vm) -> Result<Guest>) -> Result<u8> {
    let stem = args.file.as_deref().and_then(Path::file_stem).and_then(|stem| stem.to_str());
    let default_name = stem.map(str::to_owned).or_else(|| args.native.name()).unwrap_or_else(|| "vm".into());
    let is_left_alone = detach::is_detached();
    let mut flags = VmArgs { native: args.native.native, ..args.vm }.merged_with(args.file.as_deref())?;
    if is_left_alone && flags.console.is_none() {
        flags.console = Some("socket".into());
    }
    build::prepare_volumes(&flags)?;
    let published = publish::plan(&mut flags, &default_name)?;
    let mut vm = flags.resolve(&default_name, build::disk_bytes)?;
    if args.detach && !is_left_alone {
        return detach::start(&vm.name, vm.args.console.as_deref());
    }
    trusted::settle_vm(&mut vm)?;
    let bytes_per_s = vm.args.clone_bandwidth.as_deref().map(parse_size).transpose()?;
    let backups = Backups { waiting: vm.args.backups()?, bytes_per_s };
    let first = backups.waiting.first().cloned();
    let (images, own) = build::open_disks(&vm.disks, first.is_some() && !args.trust_disks)?;
    if vm.args.arbiter.is_none() {
        marks::begin_alone(&vm.disks, &args.ignore_mark)?;
    }
    let mut machine = start(&vm)?;
    machine.prepare(vm.args.engine, vm.settings.protocol.strategy)?;
    // Outlives the network card that is plugged into it.
    let _switch;
    let mut ports = args.journal.ports()?;
    build::say_vm(&ports, &vm.name, vm.args.arbiter.as_ref(), &vm.disks);
    let control = build::serve_control(&ports, &vm.name)?;
    build::stop_on_signals(&ports, vm.args.on_term.unwrap_or_default())?;
    _switch = published.map(Published::serve).transpose()?;
    if machine.has_desk() {
        desk::end_console(&ports, &vm.console);
    }
    build::plug_in(&vm, &mut ports, images)?;
    let _desk = machine.has_desk().then(|| desk::serve(&mut ports, &vm.name)).transpose()?;
    let place = vm.args.arbiter.as_ref();
    let mut tenure = place.map(|place| find_tenure(place, &vm, &ports, &args.ignore_mark)).transpose()?;
    let protocol = match &mut tenure {
        Some(tenure) => match start_under(tenure, &vm, &own, &mut machine, &mut ports, first.as_deref()) {
            Err(error) if is_stopped(&error) => {
                tracing::info!("{}; the VM has not been started", why(&error));
                let _ = std::fs::remove_file(control);
                return Ok(0);
            }
            started => {
                let protocol = started?;
                let hello = hello(&vm, &own, &machine, tenure.generation);
                let policy = vm.args.policy();
                let reach = move |backup: &str| reach(backup, &policy);
                recruit::start(&ports, tenure.introduction(hello), backups, Box::new(reach))?;
                protocol
            }
        },
        None => {
            let policy = vm.args.policy();
            let reach = move |backup: &str| reach(backup, &policy);
            recruit::start(&ports, nobodys(&vm, &own, &machine), Backups::default(), Box::new(reach))?;
            Primary::new_solo(vm.settings.protocol.clone(), Generation(0), clock::now(), Lsn(1))
        }
    };
    let (outcome, generation) = run_live(machine, protocol, &vm, &mut ports);
    let _ = std::fs::remove_file(control);
    if let Some(tenure) = &mut tenure {
        tenure.end_after(Part::Live, &outcome, generation);
    }
    let code = exit::report(&outcome);
    let again = args.stay.and_then(|listen| wait_again(listen, &vm, &args.journal, &outcome));
    again.map_or(Ok(code), |again| Err(again.into()))
}

/// This host as a backup that waits for the VM, if that runs elsewhere now.
fn wait_again(listen: String, vm: &Vm, journal: &JournalArgs, outcome: &Outcome) -> Option<Again> {
    let Outcome::Halted(HaltCause::Protocol(why)) = outcome else { return None };
    let arbiter = vm.args.arbiter.as_ref().filter(|_| waits_again(why, true))?;
    tracing::info!(%listen, "the VM runs elsewhere; this host waits as a backup");
    Some(Again { words: waiting(vm, arbiter, journal), listen })
}

/// The VM's tenure, if its disks are of its last one.
fn find_tenure(place: &ArbiterPlace, vm: &Vm, ports: &HostPorts, ignored: &[MarkName]) -> Result<Tenure> {
    let tenure = Tenure::find(place, &vm.args.policy(), &vm.name, build::holder_id())?;
    let id = tenure.arbiter.id().to_string();
    marks::compare(&vm.disks, tenure.start(&id), ignored)?;
    ports.own_nets(tenure.generation);
    Ok(tenure)
}

/// The words of a backup that has what this VM had on this host.
fn waiting(vm: &Vm, arbiter: &ArbiterPlace, journal: &JournalArgs) -> Vec<OsString> {
    let mut words: Vec<OsString> =
        ["backup", "--stay", "--instance", &vm.name, "--arbiter"].map(Into::into).into();
    words.push(arbiter.to_string().into());
    for (_, disk) in &vm.disks {
        words.extend(["--disk".into(), disk.flag()]);
    }
    for (.., net) in &vm.nets {
        words.extend(["--net".into(), net.flag()]);
    }
    if let Some(backups) = &vm.args.backup {
        words.extend(["--backup".into(), backups.into()]);
    }
    if let Some(bandwidth) = &vm.args.clone_bandwidth {
        words.extend(["--clone-bandwidth".into(), bandwidth.into()]);
    }
    if let Some(trust) = &vm.args.trust {
        words.extend(["--trust".into(), trust.into()]);
    }
    words.extend(vm.args.insecure.then(|| "--insecure".into()));
    words.extend(journal.words());
    words
}

/// Whether a start failed because somebody told this process to stop.
fn is_stopped(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(PairingError::Link(LinkError::Stopped)))
}

fn start_machine(vm: &Vm, snapshot: Option<&Path>) -> Result<Computer> {
    let Some(path) = snapshot else { return build::build_machine(vm) };
    let machine = machine_of(path)?;
    let wanted = &vm.machine;
    let found = machine.config();
    ensure!(
        found.ram_bytes == wanted.ram_bytes || vm.args.memory.is_none(),
        "the snapshot is of a machine with {} bytes of RAM, --memory says {}",
        found.ram_bytes,
        wanted.ram_bytes
    );
    let kinds = |c: &pollux_riscv::Config| c.devices.iter().map(std::mem::discriminant).collect::<Vec<_>>();
    ensure!(
        kinds(found) == kinds(wanted),
        "the snapshot's devices are {:?}; give the same --disk and --net flags in the same order, and --orbit if it has that",
        found.devices
    );
    Ok(machine)
}

/// Drives the live side to its end; also says in which generation that was.
pub fn run_live(machine: Guest, protocol: Primary, vm: &Vm, ports: &mut HostPorts) -> (Outcome, Generation) {
    let now = clock::now();
    build::with_status(ports, |status| status.timeline.started_ns = now.0);
    let mut live = Live::new(machine, protocol, vm.settings.clone(), now, Vec::new());
    live.reissue(ports, &BTreeMap::new());
    let mut node = Node::Live(Box::new(live));
    let orbits = crate::orbit::serve(node.machine(), &vm.disks, vm.args.engine, ports);
    let outcome = drive::drive(&mut node, ports, orbits);
    node.machine().say_missing();
    // `pollux logs` reaches a machine that runs; why one has failed would be lost with it.
    if matches!(outcome, Outcome::PoweredOff { status: 1.. })
        && !matches!(vm.console, ConsoleTarget::Stdio)
        && let Some(words) = node.machine().last_words()
    {
        tracing::warn!("the program's last words:\n{}", words.trim_end());
    }
    (outcome, node.report().generation)
}

/// Wins the first generation, and makes a pair with the backup if there is one.
fn start_under(
    tenure: &mut Tenure,
    vm: &Vm,
    own: &[OwnDisk],
    machine: &mut Guest,
    ports: &mut HostPorts,
    backup: Option<&str>,
) -> Result<Primary> {
    let (stop, icount) = (ports.sender(), machine.icount());
    let settings = &vm.settings.protocol;
    let hello = hello(vm, own, machine, tenure.generation);
    let mut snapshot = backup.map(|_| Pieces::of(machine));
    let offer = snapshot.as_mut().map(|snapshot| {
        let hello = Hello { snapshot_bytes: snapshot.bytes(), disks: build::disk_hellos(own), ..hello };
        Offer { hello, runs: false, origin: snapshot }
    });
    let ((greet, secret), generation) = (tenure.greet(), tenure.generation);
    let mut starting = Starting { tenure, vm, ports, backup: backup.unwrap_or_default(), unreached: None };
    if let Err((why, failed)) = pairing::start((&greet, secret), offer, &mut starting, &stop) {
        return Err(starting.explain(why, failed));
    }
    let is_compared = backup.is_some() && own.iter().any(|disk| disk.content_hash.is_some());
    starting.ports.keep_changes(is_compared.then(|| start_point(&secret, &greet)));
    let settings = settings.clone();
    drop(snapshot);
    let Some(backup) = backup else {
        // A backup may join later.
        ports.set_arbiter(tenure.arbiter.clone(), tenure.claimant())?;
        return Ok(Primary::new_solo(settings, generation, clock::now(), Lsn(1)));
    };
    build::with_status(ports, |status| status.peer = Some(backup.into()));
    tracing::info!(%backup, vm = vm.name, %icount, "protected");
    Ok(Primary::new_protected(settings, generation, clock::now(), OTHER_SIDE))
}

/// The machine, described to a backup: all but its snapshot and the content of its disks.
fn hello(vm: &Vm, own: &[OwnDisk], machine: &Guest, generation: Generation) -> Hello {
    let (settings, parts) = (&vm.settings.protocol, machine.parts());
    let own: Vec<_> = own.iter().map(|disk| OwnDisk { content_hash: None, ..disk.clone() }).collect();
    Hello {
        software: format!("pollux {}", env!("CARGO_PKG_VERSION")),
        vm: vm.name.clone(),
        generation,
        ram_bytes: parts.memory_bytes,
        harts: parts.harts,
        disks: build::disk_hellos(&own),
        heartbeat_ns: settings.heartbeat_every_ns,
        failure_ns: settings.failure_after_ns,
        snapshot_bytes: 0,
        machine: machine_name(Guest::KIND),
    }
}

/// What a VM without an arbiter says of itself to who wants a snapshot.
fn nobodys(vm: &Vm, own: &[OwnDisk], machine: &Guest) -> Introduction {
    let (generation, holder) = (Generation(0), build::holder_id());
    let greet = Greet { vm: vm.name.clone(), generation, arbiter: [0; 16], holder, nonce: [0; 32] };
    Introduction { greet, secret: None, hello: hello(vm, own, machine, generation) }
}

/// What a start needs of this command.
struct Starting<'a> {
    tenure: &'a mut Tenure,
    vm: &'a Vm,
    ports: &'a mut HostPorts,
    backup: &'a str,
    /// Why the backup could not be reached the last time.
    unreached: Option<String>,
}

impl PrimaryHost for Starting<'_> {
    type Error = anyhow::Error;

    fn connect(&mut self) -> Result<Option<(LinkSender, LinkReader)>> {
        match reach(self.backup, &self.vm.args.policy()) {
            Ok(link) => Ok(Some(link)),
            Err(error) if error.kind() == ErrorKind::InvalidInput => Err(anyhow!("--backup {error}")),
            // Somebody is there, and does not let this host in, or is not who should be.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(error.into()),
            Err(error) => {
                self.unreached = Some(error.to_string());
                Ok(None)
            }
        }
    }

    fn claim(&mut self, _: Generation) -> Result<Verdict> {
        Ok(match self.tenure.claim()? {
            Decision::Won => Verdict::Won,
            Decision::Lost { .. } => Verdict::Lost,
            Decision::Elsewhere => Verdict::Unreachable,
        })
    }

    fn mark(&mut self) -> Result<()> {
        self.ports.set_marks(marks::begin(&self.vm.disks, self.tenure)?);
        Ok(())
    }

    fn plug_in(&mut self, link: LinkSender, reader: LinkReader) -> Result<()> {
        self.ports.set_arbiter(self.tenure.arbiter.clone(), self.tenure.claimant())?;
        reader.spawn(OTHER_SIDE, self.ports.sender())?;
        self.ports.set_link(OTHER_SIDE, link, &[]);
        Ok(())
    }

    fn spend(&mut self, own: Generation) {
        self.tenure.end(own);
    }
}

impl Starting<'_> {
    /// Why the VM has not been started, and what to do.
    fn explain(&self, why: PairingError, failed: Option<anyhow::Error>) -> anyhow::Error {
        let (vm, backup) = (&self.vm.name, self.backup);
        match (why, failed) {
            (PairingError::NotStarted(Refusal::NotReached), _) => {
                let why = self.unreached.as_deref().unwrap_or("no such host");
                anyhow!(
                    "cannot reach the backup at {backup}: {why}; start it there: pollux backup --listen {backup} …"
                )
            }
            (PairingError::NotStarted(Refusal::Taken), _) => {
                HeldElsewhere(format!("somebody else has just started {vm}")).into()
            }
            (_, Some(error)) => error,
            (PairingError::NotStarted(_), None) => anyhow!("the arbiter has not decided who may start {vm}"),
            (why, None) => why.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::backup::look_up;
    use super::*;
    use pollux_arbiter::Claim;
    use pollux_host::link;
    use pollux_store::AnyArbiter;
    use pollux_trust::Policy;
    use std::net::TcpListener;

    /// A backup whose disks cannot be opened.
    struct NotToday;

    impl pairing::BackupHost for NotToday {
        fn open_disks(&mut self) -> Result<Vec<OwnDisk>, String> {
            Err("not today".into())
        }

        fn fit(&mut self, _: &Greet, _: &Hello) -> Result<(), String> {
            Ok(())
        }
    }

    const TINY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../guests/tiny/tiny.elf");

    fn vm() -> Vm {
        let args = VmArgs {
            kernel: Some(TINY.into()),
            memory: Some("16M".into()),
            console: Some("none".into()),
            ..VmArgs::default()
        };
        args.resolve("vm", |_| Ok(0)).expect("a good VM")
    }

    fn find(folder: &Path, holder: &str) -> Result<Tenure> {
        let place = ArbiterPlace::Folder(folder.into());
        place.init(&Policy::default())?;
        Tenure::find(&place, &Policy::default(), "vm", holder.into())
    }

    fn open(folder: &Path) -> AnyArbiter {
        ArbiterPlace::Folder(folder.into()).open(&Policy::default()).expect("usable")
    }

    fn newest(folder: &Path) -> Option<Claim> {
        open(folder).newest("vm").expect("reachable")
    }

    fn start(tenure: &mut Tenure, backup: Option<&str>) -> Result<Primary> {
        let vm = vm();
        let mut machine = Guest::Computer(Box::new(build::build_machine(&vm)?));
        start_under(tenure, &vm, &[], &mut machine, &mut HostPorts::default(), backup)
    }

    #[test]
    fn a_backup_hears_of_a_generation_only_when_it_is_won_and_it_is_spent_if_they_make_no_pair() {
        let folder = tempfile::tempdir().expect("a folder");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let mut tenure = find(folder.path(), "a").expect("free");
        let (error, standing) = std::thread::scope(|scope| {
            let backup = scope.spawn(|| {
                let (stream, _) = listener.accept().expect("a primary");
                let (sender, reader) = link::split(stream).expect("a link");
                let mut standing = None;
                let visit = pairing::meet(sender, reader, pairing::Own::default(), |greet| {
                    standing = newest(folder.path());
                    look_up(greet, &mut open(folder.path()))
                });
                let mut visit = visit.expect("no stranger");
                assert_eq!(visit.hello.generation, Generation(1));
                let refused = visit.take::<Computer>(&mut NotToday, &pollux_host::events::inbox().0);
                assert!(refused.is_err());
                standing
            });
            let error = start(&mut tenure, Some(&address)).expect_err("refused");
            (error, backup.join().expect("no panic"))
        });
        assert!(error.to_string().contains("not today"), "{error}");
        assert_eq!(standing.map(|claim| claim.holder).as_deref(), Some("a"), "won before it was offered");
        assert_eq!(
            newest(folder.path()),
            Some(Claim::end("vm", Generation(1), "a")),
            "the VM may be started again"
        );
    }

    #[test]
    fn of_two_starts_at_once_the_loser_says_nothing_to_its_backup() {
        let folder = tempfile::tempdir().expect("a folder");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let [mut first, mut second] =
            ["a", "b"].map(|holder| find(folder.path(), holder).expect("free for both"));
        first.claim().expect("the first");
        let error = start(&mut second, Some(&address)).expect_err("lost");
        assert!(error.to_string().contains("somebody else"), "{error}");
        assert_eq!(exit::of_error(&error), exit::HALTED);
        let (stream, _) = listener.accept().expect("it had connected");
        let (_sender, mut reader) = link::split(stream).expect("a link");
        assert!(reader.receive().is_err(), "but said no word");
        assert_eq!(
            newest(folder.path()).map(|claim| claim.holder).as_deref(),
            Some("a"),
            "and ended nothing"
        );
    }

    #[test]
    fn a_lone_vm_under_an_arbiter_holds_its_generation_and_spends_no_other() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut tenure = find(folder.path(), "a").expect("free");
        let primary = start(&mut tenure, None).expect("won");
        assert_eq!(primary.report().generation, Generation(1));
        let held = find(folder.path(), "b").expect_err("held");
        assert!(held.to_string().contains("is held by a"), "{held}");
        assert_eq!(exit::of_error(&held.context("more")), exit::HALTED);
        let ended = Outcome::PoweredOff { status: 0 };
        let mut stranger = tenure.clone();
        stranger.holder = "b".into();
        stranger.end_after(Part::Live, &ended, Generation(1));
        assert!(
            newest(folder.path()).is_some_and(|claim| claim.holder == "a"),
            "a stranger's end ends nothing"
        );
        tenure.end_after(Part::Live, &ended, Generation(1));
        assert_eq!(find(folder.path(), "b").expect("free again").generation, Generation(3));
    }
}
