//! The way to a machine's desk (`pollux_libos::desk`): a socket in the run folder, and everybody who comes to it.
//!
//! Invariants: each visitor has a number of his own, so that nobody speaks for another; who leaves, leaves the desk, too, so
//! that his program does not wait for him; nobody who stands still holds another up.

use anyhow::{Context, Result};
use pollux_host::console::{self, Console, ConsoleTarget};
use pollux_host::events::EventSender;
use pollux_host::outlet::{Outlet, Unit};
use pollux_host::ports::HostPorts;
use pollux_host::{control, listen};
use pollux_libos::desk::{Ask, DESK, Messages, Say, message};
use pollux_replica::Event;
use pollux_trust::Places;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Visitors at a time.
const VISITORS_MAX: usize = 32;

/// Where the desk of an instance is reached.
pub fn path(folder: &Path, instance: &str) -> PathBuf {
    folder.join(format!("{instance}.desk"))
}

/// A desk's socket, which goes with this.
pub struct Door(PathBuf);

impl Drop for Door {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Lets programs that read the console come to its end, when whoever types does, or at once if nobody can.
pub fn end_console(ports: &HostPorts, target: &ConsoleTarget) {
    let end = Event::Console { console: DESK, bytes: message(0, &Ask::ConsoleEnds) };
    match target {
        ConsoleTarget::Stdio => console::tell_end(end),
        ConsoleTarget::Socket(_) => {}
        ConsoleTarget::File(_) | ConsoleTarget::None => {
            let _ = ports.sender().send(end);
        }
    }
}

#[derive(Clone)]
struct Visitors {
    outlets: Arc<Mutex<BTreeMap<u64, Outlet>>>,
    events: EventSender,
}

/// Serves the desk of the machine that `ports` belong to.
pub fn serve(ports: &mut HostPorts, instance: &str) -> Result<Door> {
    crate::commands::build::with_status(ports, |status| status.without_kernel = true);
    let folder = control::make_run_folder().context("cannot use the run folder")?;
    let path = path(&folder, instance);
    let listener = listen::bind(&path).with_context(|| format!("cannot serve {}", path.display()))?;
    let visitors = Visitors { outlets: Arc::default(), events: ports.sender() };
    let (told, mut said) = (visitors.clone(), Messages::default());
    let outlet = Outlet::spawn("desk-out".into(), Unit::Frames, move |batch| {
        batch.iter().for_each(|bytes| said.push(bytes));
        while let Some((id, say)) = said.take::<Say>() {
            told.tell(id, &say);
        }
        true
    })?;
    ports.add_console(DESK, Console::through(outlet));
    std::thread::Builder::new().name("desk".into()).spawn(move || {
        let (places, numbers) = (Places::new(VISITORS_MAX), RandomState::new());
        let mut count = 0u64;
        listen::serve(&listener, "desk", |stream| {
            // Who finds no place is hung up on, and may come again.
            let Some(place) = places.take() else { return };
            count += 1;
            let (id, visitors) = (numbers.hash_one(count), visitors.clone());
            let _ = std::thread::Builder::new().name("visitor".into()).spawn(move || {
                let _place = place;
                visitors.attend(id, stream);
            });
        })
    })?;
    Ok(Door(path))
}

impl Visitors {
    /// Held for as long as it takes to pass a message on.
    fn outlets(&self) -> MutexGuard<'_, BTreeMap<u64, Outlet>> {
        self.outlets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tell(&self, id: u64, say: &Say) {
        if let Some(outlet) = self.outlets().get(&id) {
            outlet.offer(message(id, say));
        } else if !matches!(say, Say::Ended(_)) {
            // Whose host has died: his program need not wait for him.
            self.ask(id, &Ask::Leave);
        }
    }

    fn ask(&self, id: u64, ask: &Ask) -> bool {
        self.events.send(Event::Console { console: DESK, bytes: message(id, ask) }).is_ok()
    }

    /// Passes on what a visitor says, until he leaves.
    fn attend(&self, id: u64, stream: UnixStream) {
        if let Err(error) = self.attend_while_there(id, stream) {
            tracing::debug!(%error, "a visitor of the desk has gone");
        }
        self.ask(id, &Ask::Leave);
        let outlet = self.outlets().remove(&id);
        drop(outlet);
    }

    fn attend_while_there(&self, id: u64, mut stream: UnixStream) -> io::Result<()> {
        let mut writer = stream.try_clone()?;
        let write = move |batch: Vec<Vec<u8>>| writer.write_all(&batch.concat()).is_ok();
        self.outlets().insert(id, Outlet::spawn("visitor-out".into(), Unit::Frames, write)?);
        let (mut asked, mut buffer) = (Messages::default(), [0; 4096]);
        loop {
            let read = stream.read(&mut buffer)?;
            if read == 0 {
                return Ok(());
            }
            asked.push(&buffer[..read]);
            while let Some((_, ask)) = asked.take::<Ask>() {
                if !self.ask(id, &ask) {
                    return Ok(());
                }
            }
        }
    }
}
