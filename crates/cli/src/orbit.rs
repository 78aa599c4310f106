//! `--orbit`: what the copy of a replica's process does with its machine.
//!
//! Not here: when a copy is made (`pollux_host::orbit`), how its task runs (`pollux_replay::orbit`).

use crate::config::DiskSpec;
use crate::engine::{self, Engine};
use crate::guest::Guest;
use crate::images::Images;
use crate::sandbox::{self, Who};
use anyhow::{Result, anyhow, bail};
use pollux_codec::orbit::Ending;
use pollux_host::orbit::Orbits;
use pollux_host::ports::HostPorts;
use pollux_machine::Freeze;
use pollux_replay::trial::Trial;
use pollux_riscv::{Boot, Computer, Config, DeviceConfig};
use pollux_types::{ConsoleId, SlotId};

/// The tasks of a machine, if it has the port for them.
pub fn serve(
    guest: &Guest,
    disks: &[(SlotId, DiskSpec)],
    engine: Option<Engine>,
    ports: &mut HostPorts,
) -> Option<Orbits<Guest>> {
    let slot = guest.computer()?.config().devices.iter().position(|device| *device == DeviceConfig::Orbit)?;
    let (port, disks) = (ConsoleId::Virtio(slot as SlotId), disks.to_vec());
    let runner = move |guest: &mut Guest, limits| match set_apart(guest, &disks, engine) {
        Ok(mut trial) => {
            let outcome = pollux_replay::orbit::run(&mut trial, port, limits);
            // The process ends next; the caller need not wait until the memory is given back.
            std::mem::forget(trial);
            outcome
        }
        Err(_) => Ending::Refused.into(),
    };
    Some(Orbits::new(port, Box::new(runner), ports))
}

/// Takes the machine out of the copied replica, and gives up all else.
fn set_apart(
    guest: &mut Guest,
    disks: &[(SlotId, DiskSpec)],
    engine: Option<Engine>,
) -> Result<Trial<Images>> {
    let Guest::Computer(computer) = guest else { bail!("only a computer has the port") };
    let nothing = Boot::Firmware { image: &[0; 4], kernel: None, initrd: None, command_line: "" };
    let empty = Computer::new(&Config { ram_bytes: 4 << 20, ..Config::default() }, nothing);
    let mut machine = std::mem::replace(&mut **computer, empty.map_err(|e| anyhow!("{e}"))?);
    // Its code has stayed with the replica. And to free memory here is to copy it first, which took half of a short task's time.
    std::mem::forget(machine.take_engine());
    machine.set_engine(engine::choose(engine)?);
    machine.thaw();
    let images = Images::open(disks.iter().map(|(slot, spec)| (*slot, spec.path.clone())))?;
    sandbox::enter(Who::Thread, None)?;
    Ok(Trial::new(machine, images, pollux_host::clock::now().0))
}
