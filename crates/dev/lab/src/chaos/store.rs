//! Who decides between the hosts, as something that is lost and comes back: a directory, a witness, an etcd of three members.
//!
//! Not here: an arbiter that one host alone does not reach (`hosts`), what a loss allows (`bounds`).

use super::cable::Cable;
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use pollux_demo::processes::spawn;
use pollux_store::trial::{self, EtcdTrial, Site};
use pollux_store::{AnyArbiter, ArbiterPlace, FileArbiter};
use pollux_trust::Policy;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Members of an etcd: one may be lost.
const MEMBERS: usize = 3;
/// The witness's port in the clients' network.
const WITNESS_PORT: u16 = 7879;
/// How long a witness may take to answer after its start.
const START_PATIENCE: Duration = Duration::from_secs(20);

/// What kind of arbiter there is.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A directory that all hosts reach
    #[default]
    Directory,
    /// A `pollux serve witness`
    Witness,
    /// An etcd of three members, a real one (Debian's package etcd-server)
    Etcd,
}

/// How a process is lost for a while.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Way {
    /// SIGKILL, and a new start.
    Killed,
    /// SIGSTOP, and SIGCONT.
    Stopped,
}

/// The arbiter; its processes end with this value.
pub struct Store {
    place: ArbiterPlace,
    policy: Policy,
    parts: Mutex<Parts>,
}

enum Parts {
    Folder(PathBuf),
    Witness(Witness),
    /// The second: the member that is away.
    Etcd(EtcdTrial, Option<(usize, Way)>),
}

struct Witness {
    directory: PathBuf,
    listen: String,
    trust: Option<PathBuf>,
    process: Child,
}

/// Why there can be no such arbiter here; `None`: there can.
pub fn obstacle(kind: Kind) -> Option<String> {
    if kind == Kind::Etcd { trial::obstacle() } else { None }
}

impl Store {
    /// Starts it, with its files in `directory`. Members of an etcd are on the hosts, one each, and the rest beside them.
    pub fn start(
        kind: Kind,
        directory: &Path,
        cable: Option<&Cable>,
        trust: Option<&PathBuf>,
    ) -> Result<Self> {
        let policy = Policy::new(trust.cloned(), false);
        let claims = directory.join("arbiter");
        let (place, parts) = match kind {
            Kind::Directory => {
                FileArbiter::init(&claims)?;
                (ArbiterPlace::Folder(claims.clone()), Parts::Folder(claims))
            }
            Kind::Witness => {
                FileArbiter::init(&claims)?;
                let listen = match cable {
                    Some(cable) => format!("{}:{WITNESS_PORT}", cable.outside()),
                    None => TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string(),
                };
                let process = Witness::begin(directory, &listen, trust)?;
                let witness = Witness {
                    directory: directory.into(),
                    listen: listen.clone(),
                    trust: trust.cloned(),
                    process,
                };
                (ArbiterPlace::Witness(listen), Parts::Witness(witness))
            }
            Kind::Etcd => {
                let site = |number| cable.map_or_else(Site::local, |cable| cable.site(number));
                let trial = EtcdTrial::start(directory, (0..MEMBERS).map(site).collect())?;
                (ArbiterPlace::Etcd(trial.place("chaos")), Parts::Etcd(trial, None))
            }
        };
        let store = Self { place, policy, parts: Mutex::new(parts) };
        let begun = Instant::now();
        while let Err(error) = store.place.init(&store.policy) {
            ensure!(begun.elapsed() < START_PATIENCE, "the arbiter does not answer: {error}");
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(store)
    }

    /// What hosts are told.
    pub fn place(&self) -> &ArbiterPlace {
        &self.place
    }

    /// To ask it.
    pub fn open(&self) -> Result<AnyArbiter> {
        Ok(self.place.open(&self.policy)?)
    }

    fn parts(&self) -> MutexGuard<'_, Parts> {
        self.parts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// From now on nobody reaches it. (The directory is held open by who uses it: without its marker it is no arbiter.)
    pub fn lose(&self, way: Way) -> Result<()> {
        match &mut *self.parts() {
            Parts::Folder(directory) => {
                std::fs::rename(directory.join(pollux_store::folder::MARKER), directory.join("away"))?;
            }
            Parts::Witness(witness) => witness.lose(way)?,
            Parts::Etcd(trial, _) => (0..MEMBERS).for_each(|member| trial.set_stopped(member, true)),
        }
        Ok(())
    }

    /// All of it is back, but for a member that is away by itself.
    pub fn bring_back(&self) -> Result<()> {
        match &mut *self.parts() {
            Parts::Folder(directory) => {
                let (marker, away) = (directory.join(pollux_store::folder::MARKER), directory.join("away"));
                if away.exists() {
                    std::fs::rename(away, marker)?;
                }
            }
            Parts::Witness(witness) => witness.bring_back()?,
            Parts::Etcd(trial, away) => {
                let is_stopped = |member| *away == Some((member, Way::Stopped));
                (0..MEMBERS).for_each(|member| trial.set_stopped(member, is_stopped(member)));
            }
        }
        Ok(())
    }

    /// One member of an etcd is lost: that on a host, or the one that leads.
    pub fn lose_member(&self, on_host: Option<usize>, way: Way) {
        if let Parts::Etcd(trial, away) = &mut *self.parts() {
            let member = on_host.or_else(|| trial.leader()).unwrap_or(0);
            match way {
                Way::Killed => trial.kill(member),
                Way::Stopped => trial.set_stopped(member, true),
            }
            *away = Some((member, way));
        }
    }

    /// It is back, and answers.
    pub fn mend_member(&self) -> Result<()> {
        let Parts::Etcd(trial, away) = &mut *self.parts() else { return Ok(()) };
        if let Some((member, way)) = away.take() {
            match way {
                Way::Killed => trial.begin(member)?,
                Way::Stopped => trial.set_stopped(member, false),
            }
            trial.await_answer(member)?;
        }
        Ok(())
    }
}

impl Witness {
    fn begin(directory: &Path, listen: &str, trust: Option<&PathBuf>) -> Result<Child> {
        spawn(directory, "witness", |c| {
            c.args(["serve", "witness", "--listen", listen, "--dir"]).arg(directory.join("arbiter"));
            c.envs(trust.map(|trust| ("POLLUX_TRUST", trust)));
        })
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = i32::try_from(self.process.id()).ok().and_then(Pid::from_raw).context("no process id")?;
        Ok(kill_process(pid, signal)?)
    }

    fn lose(&mut self, way: Way) -> Result<()> {
        match way {
            Way::Stopped => self.signal(Signal::STOP),
            Way::Killed => {
                self.process.kill()?;
                self.process.wait()?;
                Ok(())
            }
        }
    }

    fn bring_back(&mut self) -> Result<()> {
        if self.process.try_wait()?.is_some() {
            self.process = Self::begin(&self.directory, &self.listen, self.trust.as_ref())?;
            return Ok(());
        }
        self.signal(Signal::CONT)
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_that_is_lost_is_no_arbiter_until_it_is_back() {
        let directory = tempfile::tempdir().expect("a directory");
        let store = Store::start(Kind::Directory, directory.path(), None, None).expect("room");
        for way in [Way::Killed, Way::Stopped] {
            assert!(store.open().is_ok());
            store.lose(way).expect("it was there");
            assert!(store.open().is_err());
            store.bring_back().expect("it is there");
        }
        store.bring_back().expect("nothing was lost");
        assert!(store.open().is_ok());
    }
}
