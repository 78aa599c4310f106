//! One turn of a host's daemon: look at the VMs here, read what the others say, ask the steward what is next, do it.
//!
//! Nothing that a VM needs passes through here. A daemon that hangs, dies or is replaced is missed by nobody until something
//! has to be decided.

use crate::config::{Config, Folder};
use crate::findings::Told;
use crate::machine::{Machine, VM_FILE};
use crate::peers;
use crate::process::Post;
use crate::records::{self, RecordError, Records, Store, unknown};
use crate::seat::{self, Seat};
use pollux_arbiter::Decision;
use pollux_cluster::{
    Event, Host, HostName, LOST_AFTER, Replica, Report, SPEAKS, Standing, Step, Steward, View, Vm, VmName,
    Wanted,
};
use pollux_host::control::Request;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How often a host says that it lives, if it has nothing else to say.
const BEAT_EVERY: Duration = Duration::from_millis(500);
/// How long a turn waits for a change at the store, before it looks at its own VMs again.
const TURN: Duration = Duration::from_millis(200);
/// How long whoever asks waits for what stands in the store by then.
const READ_PATIENCE: Duration = Duration::from_secs(3);
/// How long a guest may take to shut down if nothing else is said.
const STOP_PATIENCE: Duration = Duration::from_secs(60);
/// How long to wait after no host has given a file.
const FETCH_AGAIN: Duration = Duration::from_secs(2);
/// What is left to the host itself, in percent.
const MEMORY_KEPT_PERCENT: u64 = 10;

/// What the daemon knows of the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Known {
    pub(crate) view: View,
    /// Why that is old, if it is.
    pub(crate) trouble: Option<RecordError>,
    /// When it was last about to read all of it, whatever came of that.
    read_at: Option<Instant>,
}

/// The same for its other threads.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shared(Arc<(Mutex<Known>, Condvar)>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, change: impl FnOnce(&mut Known)) {
        change(&mut self.lock());
        self.0.1.notify_all();
    }

    /// What was read after this was called, so that whoever asks finds all that was done before, here or at another host.
    /// A store that does not answer for long is not waited for.
    pub(crate) fn get(&self) -> Known {
        let asked = Instant::now();
        let is_old = |known: &mut Known| known.read_at.is_none_or(|read_at| read_at < asked);
        let waited = self.0.1.wait_timeout_while(self.lock(), READ_PATIENCE, is_old);
        waited.unwrap_or_else(PoisonError::into_inner).0.clone()
    }
}

/// The VMs whose files are being fetched.
#[derive(Clone, Debug, Default)]
struct Fetching(Arc<Mutex<BTreeSet<VmName>>>);

impl Fetching {
    fn vms(&self) -> MutexGuard<'_, BTreeSet<VmName>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// False: that is being done.
    fn begin(&self, vm: &VmName) -> bool {
        self.vms().insert(vm.clone())
    }

    fn end(&self, vm: &VmName) {
        self.vms().remove(vm);
    }
}

/// A host's daemon.
#[derive(Debug)]
pub(crate) struct Daemon<S> {
    pub(crate) config: Config,
    pub(crate) folder: Folder,
    pub(crate) store: S,
    pub(crate) shared: Shared,
    steward: Steward,
    began: Instant,
    /// The report that was sent last, and when.
    sent: Option<(Report, Instant)>,
    /// VMs that were told to shut down, and when.
    stopping: BTreeMap<VmName, Instant>,
    fetching: Fetching,
    /// The members' records, as they were when all of them were known by their keys.
    members: Vec<Host>,
    /// Why they are not.
    stranger: Option<String>,
    /// Who was alive then.
    alive: Option<BTreeSet<HostName>>,
    told: Told,
}

impl<S: Store> Daemon<S> {
    pub(crate) fn new(config: Config, folder: Folder, store: S, shared: Shared) -> Self {
        let steward = Steward::new(config.name.clone());
        let (began, stopping, fetching, members) =
            (Instant::now(), BTreeMap::new(), Fetching::default(), Vec::new());
        let (sent, alive, stranger) = (None, None, None);
        Self {
            config,
            folder,
            store,
            shared,
            steward,
            began,
            sent,
            stopping,
            fetching,
            members,
            stranger,
            alive,
            told: Told::default(),
        }
    }

    /// For ever.
    pub(crate) fn run(mut self) -> ! {
        let mut before: Option<RecordError> = None;
        loop {
            let read_at = Some(Instant::now());
            let turned = self.turn(read_at);
            let mark = turned.as_ref().ok().copied();
            let trouble = turned.err();
            if let Some(error) = trouble.as_ref().filter(|error| before.as_ref() != Some(error)) {
                tracing::warn!("{error}; the VMs here run on");
            }
            before.clone_from(&trouble);
            if trouble.is_some() {
                self.shared.set(|known| (known.trouble, known.read_at) = (trouble, read_at));
            }
            let waited = mark.map(|mark| self.store.wait("vms/", mark, TURN));
            if !matches!(waited, Some(Ok(()))) {
                std::thread::sleep(TURN);
            }
        }
    }

    fn turn(&mut self, read_at: Option<Instant>) -> Result<pollux_arbiter::registry::Mark, RecordError> {
        let replicas = self.look();
        let Records { hosts, vms, entries, reports, mark } = records::read(&mut self.store)?;
        self.know(&hosts);
        let hosts = hosts.into_iter().filter(|host| !host.is_removed);
        let hosts = hosts.map(|host| (host.name.clone(), host)).collect();
        let mut view = View { hosts, vms, reports, ..View::default() };
        let report = self.report(replicas);
        view.reports.insert(self.config.name.clone(), report);
        self.steward.hear(self.began.elapsed(), &mut view);
        self.send(&view)?;
        view.standings = self.standings(&view)?;
        self.fetch_missing(&view);
        let known = Known { view: view.clone(), trouble: None, read_at };
        self.shared.set(|shared| *shared = known);
        self.note_hosts(&view)?;
        for vm in view.vms.values() {
            let Some(step) = self.steward.next(&view, vm) else { continue };
            tracing::debug!(?step, "next");
            let failed = self.carry_out(vm, &entries[&vm.name], step);
            if let Err(RecordError::Refused(why)) = failed {
                tracing::warn!(vm = %vm.name, "{why}");
            } else {
                failed?;
            }
        }
        for Replica { vm, findings, .. } in &view.reports[&self.config.name].replicas {
            if let Some(findings) = findings {
                self.told.tell(vm, findings, self.began.elapsed(), |event| {
                    records::tell(&mut self.store, &vm.0, &event)
                })?;
            }
        }
        Ok(mark)
    }

    /// Knows the members, and lets them know this host. What is in the way keeps no VM from being looked after.
    fn know(&mut self, hosts: &[Host]) {
        let trust = peers::trust(&self.folder);
        let own = hosts.iter().find(|host| host.name == self.config.name);
        if let Some(Err(error)) = own.map(|own| peers::tell_key(&trust, &mut self.store, own)) {
            tracing::warn!(%error, "cannot tell the others this host's new key");
        }
        if self.members == hosts {
            return;
        }
        let failure = peers::know(&trust, hosts).err().map(|error| error.to_string());
        match &failure {
            None => self.members = hosts.to_vec(),
            Some(error) if self.stranger != failure => {
                tracing::warn!(error, "cannot write down who the other hosts are; trying on");
            }
            Some(_) => {}
        }
        self.stranger = failure;
    }

    /// What runs here; all are asked at once, so that one that hangs holds up none.
    fn look(&self) -> Vec<Replica> {
        let vms = self.folder.vms().unwrap_or_default();
        let folder = &self.folder;
        std::thread::scope(|scope| {
            let look = |vm| scope.spawn(move || folder.post(&vm).look());
            let asked: Vec<_> = vms.into_iter().map(look).collect();
            asked.into_iter().filter_map(|thread| thread.join().ok()?).collect()
        })
    }

    fn report(&self, replicas: Vec<Replica>) -> Report {
        let beat = self.sent.as_ref().map_or(0, |(report, _)| report.beat);
        let memory = || total_memory_bytes() / 100 * (100 - MEMORY_KEPT_PERCENT);
        Report {
            host: self.config.name.clone(),
            beat,
            boot: fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().into(),
            software: format!("pollux {}", env!("CARGO_PKG_VERSION")),
            speaks: SPEAKS,
            memory_bytes: self.config.memory_bytes.unwrap_or_else(memory),
            cpus: std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u32),
            replicas,
        }
    }

    /// Sends the own report if it says something new, or the last one is old.
    fn send(&mut self, view: &View) -> Result<(), RecordError> {
        let report = &view.reports[&self.config.name];
        if self.sent.as_ref().is_some_and(|(old, at)| old == report && at.elapsed() < BEAT_EVERY) {
            return Ok(());
        }
        // A daemon that starts anew must not say what its host has said before.
        let beat = self.began.elapsed().as_nanos() as u64 ^ u64::from(std::process::id()) << 48;
        let report = Report { beat, ..report.clone() };
        let says = serde_json::to_vec(&report).unwrap_or_default();
        self.store.beat(&self.config.name.0, &says).map_err(unknown)?;
        self.sent = Some((report, Instant::now()));
        Ok(())
    }

    /// Whoever has a VM's disks may have to start it one day, and gets what a start needs beside them.
    fn fetch_missing(&self, view: &View) {
        for Replica { vm: name, .. } in &view.reports[&self.config.name].replicas {
            let folder = self.folder.post(name).folder().to_owned();
            let machine = view.vms.get(name).and_then(|vm| machine_of(vm).ok());
            let missing: Vec<_> =
                machine.iter().flat_map(|machine| machine.missing(&folder)).cloned().collect();
            if missing.is_empty() || !self.fetching.begin(name) {
                continue;
            }
            let has_it =
                |host: &&Host| host.name != self.config.name && view.replica(&host.name, name).is_some();
            let sources: Vec<_> =
                view.hosts.values().filter(has_it).map(|host| host.address.clone()).collect();
            let (vm, folder, fetching) = (name.clone(), self.folder.clone(), self.fetching.clone());
            let spawned = std::thread::Builder::new().name("fetch".into()).spawn(move || {
                for file in missing {
                    let fetched = sources.iter().map(|from| peers::fetch(&folder, from, &vm, &file));
                    let failures: Vec<_> = fetched.take_while(Result::is_err).filter_map(Result::err).collect();
                    if failures.len() == sources.len() {
                        tracing::warn!(%vm, file = file.name, ?failures, "no host has given it; a start here needs it");
                        std::thread::sleep(FETCH_AGAIN);
                        break;
                    }
                }
                fetching.end(&vm);
            });
            if let Err(error) = spawned {
                tracing::warn!(%error, "no thread to fetch files with");
                self.fetching.end(name);
            }
        }
    }

    /// Tells of hosts that have come and gone: the first one that is alive does.
    fn note_hosts(&mut self, view: &View) -> Result<(), RecordError> {
        let alive: BTreeSet<_> = view.hosts.keys().filter(|host| view.is_alive(host)).cloned().collect();
        let Some(before) = self.alive.replace(alive.clone()) else { return Ok(()) };
        // Who has just started hears others for the first time, and cannot tell whether they were away.
        if alive.first() != Some(&self.config.name) || self.began.elapsed() < LOST_AFTER {
            return Ok(());
        }
        let lost = before.difference(&alive).map(|host| (host, "host-lost", "has not been heard lately"));
        let back = alive.difference(&before).map(|host| (host, "host-heard", "is there"));
        for (host, what, text) in lost.chain(back) {
            records::tell(&mut self.store, &host.0, &Event::new(what, format!("{host} {text}")))?;
        }
        Ok(())
    }

    /// Who ran each VM last that nobody is seen to run, and whether that is known to be over.
    fn standings(&mut self, view: &View) -> Result<BTreeMap<VmName, Standing>, RecordError> {
        let mut standings = BTreeMap::new();
        for vm in view.vms.values().filter(|vm| view.runs_on(&vm.name).is_none()) {
            let asked = Instant::now();
            match self.store.newest(&vm.name.0) {
                Ok(newest) => {
                    let is_dead = || self.folder.post(&vm.name).is_dead();
                    let standing = seat::standing(newest.as_ref(), vm, &self.config.name, is_dead);
                    standings.insert(vm.name.clone(), standing);
                }
                // A claim that cannot be read is the trouble of its VM alone; a store that hangs is everybody's.
                Err(error) if asked.elapsed() < READ_PATIENCE => {
                    tracing::debug!(vm = %vm.name, %error, "the arbiter does not say who ran it last");
                }
                Err(error) => return Err(unknown(error)),
            }
        }
        Ok(standings)
    }

    fn carry_out(
        &mut self,
        vm: &Vm,
        entry: &pollux_arbiter::registry::Entry,
        step: Step,
    ) -> Result<(), RecordError> {
        let post = self.folder.post(&vm.name);
        let refused = |error: std::io::Error| RecordError::Refused(error.to_string());
        match step {
            Step::Record(next, event) => {
                if records::write_vm(&mut self.store, entry, &next)?
                    && let Some(event) = event
                {
                    tracing::info!("{}", event.text);
                    records::tell(&mut self.store, &vm.name.0, &event)?;
                }
            }
            Step::Forget(_) => drop(self.store.remove(entry).map_err(unknown)?),
            Step::Start(_, number) => self.start(vm, &post, number)?,
            Step::Back(_, number) => self.back(vm, &post, number)?,
            Step::Protect(_, address) => {
                if let Err(why) =
                    post.tell(Request::Protect { backup: address, bytes_per_s: None, snapshot: None })
                    && let Some(backup) = &vm.backup
                {
                    self.steward.set_back(&vm.name, &backup.host, why);
                }
            }
            Step::Unprotect(_) => {
                let is_joining = post.tell(Request::Unprotect).is_err();
                if is_joining && let Err(why) = post.tell(Request::CancelProtect) {
                    tracing::debug!(vm = %vm.name, why, "its backup stays for now");
                }
            }
            Step::SwitchOver(_) => {
                if let Err(why) = post.tell(Request::Switchover) {
                    tracing::warn!(vm = %vm.name, why, "it is not handed over yet");
                }
            }
            Step::Stop(_) => self.stop(vm, &post),
            Step::Leave(_, number) => post.leave(number),
            Step::Kill(_, number) => post.kill(number),
            Step::RemoveFiles(_) if post.is_dead() => fs::remove_dir_all(post.folder()).map_err(refused)?,
            Step::RemoveFiles(_) => {}
        }
        if vm.wanted == Wanted::Running {
            self.stopping.remove(&vm.name);
        }
        Ok(())
    }

    /// Presses the power button once, and cuts the power when the guest's time is over.
    fn stop(&mut self, vm: &Vm, post: &Post) {
        let patience = vm.stop_within_s.map_or(STOP_PATIENCE, Duration::from_secs);
        let told = match self.stopping.get(&vm.name) {
            Some(since) if since.elapsed() < patience => return,
            None if !patience.is_zero() => post.tell(Request::PowerButton),
            _ => post.tell(Request::Stop),
        };
        self.stopping.entry(vm.name.clone()).or_insert_with(Instant::now);
        if let Err(why) = told {
            tracing::debug!(vm = %vm.name, why, "not told to stop");
        }
    }

    fn start(&mut self, vm: &Vm, post: &Post, number: u64) -> Result<(), RecordError> {
        let machine = machine_of(vm)?;
        let refused = |error: std::io::Error| RecordError::Refused(error.to_string());
        machine.write_file(post.folder()).map_err(refused)?;
        if let Some(disk) = machine.lost_disk(post.folder()) {
            let why = format!("its {} is gone, or has no longer {} bytes", disk.path, disk.bytes);
            return post.fail(number, why).map_err(refused);
        }
        if let Some(file) = machine.missing(post.folder()).next() {
            let why = format!("its {} is not here yet", file.name);
            return post.fail(number, why).map_err(refused);
        }
        // A claim that a dead process of this host has left, or a deleted VM of this name: nobody takes the VM over any more
        // from here on.
        let held = self.store.newest(&vm.name.0).map_err(unknown)?.filter(|claim| !claim.is_end());
        if let Some(claim) = held {
            let is_over = |seat: Seat| seat.is_before(vm) || seat.host == self.config.name && post.is_dead();
            let may_end = Seat::of_claim(&claim).is_some_and(is_over);
            let end = |store: &mut S| store.end(&vm.name.0, claim.generation, &claim.holder).map_err(unknown);
            if !may_end || end(&mut self.store)? != Decision::Won {
                return Ok(());
            }
        }
        let mut arguments: Vec<OsString> = vec!["run".into(), post.folder().join(VM_FILE).into()];
        arguments.extend(["--name", &vm.name.0].map(Into::into));
        self.spawn(vm, post, number, arguments)
    }

    fn back(&mut self, vm: &Vm, post: &Post, number: u64) -> Result<(), RecordError> {
        let machine = machine_of(vm)?;
        let refused = |error: std::io::Error| RecordError::Refused(error.to_string());
        machine
            .write_file(post.folder())
            .and_then(|()| machine.make_images(post.folder()))
            .map_err(refused)?;
        let own = self.config.address.rsplit_once(':').map_or("127.0.0.1", |(own, _)| own);
        let mut arguments: Vec<OsString> = vec!["backup".into()];
        arguments.extend(["--instance", &vm.name.0, "--listen", &format!("{own}:0")].map(Into::into));
        arguments.extend(machine.backup_arguments(post.folder()));
        arguments.extend(self.config.journal.iter().map(Into::into));
        self.spawn(vm, post, number, arguments)
    }

    fn spawn(&self, vm: &Vm, post: &Post, number: u64, arguments: Vec<OsString>) -> Result<(), RecordError> {
        let refused =
            |error: std::io::Error| RecordError::Refused(format!("cannot start a process: {error}"));
        let mut console = OsString::from("socket=");
        console.push(self.folder.run().join(format!("{}.console", vm.name)));
        // The binary may have been replaced since: what runs now is what can be started.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("pollux").args(arguments).arg("--console").arg(console);
        command.args(["--arbiter", &self.config.store]);
        command
            .env("POLLUX_RUN_DIR", self.folder.run())
            .env("POLLUX_TRUST", self.folder.path().join("trust"));
        command.env("POLLUX_SEAT", Seat { host: self.config.name.clone(), number }.to_string());
        post.start(number, command).map(drop).map_err(refused)
    }
}

pub(crate) fn machine_of(vm: &Vm) -> Result<Machine, RecordError> {
    let refused =
        |why: String| RecordError::Refused(format!("the machine of {} cannot be read: {why}", vm.name));
    let machine: Machine =
        serde_json::from_str(&vm.description).map_err(|error| refused(error.to_string()))?;
    // They are written here as another host names them.
    if let Some(name) = machine.own_files().find(|name| pollux_arbiter::validate_name(name).is_err()) {
        return Err(refused(format!("{name:?} is no file of its folder")));
    }
    Ok(machine)
}

fn total_memory_bytes() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = total.and_then(|rest| rest.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_has_files_in_its_own_folder_alone() {
        let machine = |boot: &str, disk: &str| {
            let disk = format!(r#"{{"path":"{disk}","bytes":1,"is_shared":false,"is_readonly":false}}"#);
            let boot = format!(r#"{{"name":"{boot}","bytes":1}}"#);
            let description = format!(r#"{{"toml":"","boot":[{boot}],"disks":[{disk}],"nets":[]}}"#);
            machine_of(&Vm { description, ..Vm::default() })
        };
        assert!(machine("kernel", "disk0.img").is_ok());
        for (boot, disk) in
            [("../x", "disk0.img"), ("/etc/passwd", "disk0.img"), ("kernel", "../../b/disk0.img")]
        {
            let refused = machine(boot, disk).expect_err("not its own").to_string();
            assert!(refused.contains("no file of its folder"), "{refused}");
        }
    }
}
