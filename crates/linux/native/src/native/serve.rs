//! The guest's process: made by the node, it makes the machine, or takes one up, and answers until the node is gone.
//!
//! Invariant: all that the machine is lies in its file (`file`), but for the parts of the CPU that [`Core::put_away`] puts there.
//! So a copy of the file is a copy of the machine.

use crate::native::core::Core;
use crate::native::cpu::Cpu;
use crate::native::sys::enter;
use crate::native::sys::heap::{self, within};
use crate::native::sys::memory::{Ram, Root, is_free};
use crate::native::sys::program::identity;
use crate::native::sys::sandbox;
use crate::slice::BEGINS;
use crate::snapshot::OTHER_BUILD;
use crate::talk::{Answer, Ask, Link, Stopped, owned};
use pollux_machine::Stop;
use std::fs::File;
use std::io;
use std::sync::Arc;

/// A machine, and what the node is told of it.
type Made = Result<(&'static mut Core, Answer), String>;

pub(crate) fn serve(link: &mut Link<File>) -> io::Result<()> {
    let made = match link.receive()? {
        Ask::Begin { sheet, cpu, model, root_bytes } => begin(&sheet, cpu, model, root_bytes),
        Ask::Resume { identity, root_bytes } => resume(identity, root_bytes),
        _ => return Err(io::Error::other("the node asks for something before there is a machine")),
    };
    let core = match made {
        Ok((core, answer)) => {
            link.send(&answer)?;
            core
        }
        Err(why) => return link.send(&Answer::Refused { why }),
    };
    answer_all(link, core)
}

fn answer_all(link: &mut Link<File>, core: &mut Core) -> io::Result<()> {
    // What has not been said of a slice.
    let mut left = None;
    loop {
        let answer = match link.receive()? {
            Ask::Begin { .. } | Ask::Resume { .. } => {
                return Err(io::Error::other("the node asks for another machine"));
            }
            Ask::Run { inputs, until, thaws, notes } => {
                let stop = within(|| {
                    if thaws {
                        core.thaw();
                    }
                    match notes {
                        Some(true) => core.notes = true,
                        Some(false) => core.forget_notes(),
                        None => {}
                    }
                    inputs.iter().for_each(|input| core.apply(input));
                    core.run(until)
                });
                ran(core, stop)
            }
            Ask::Freeze { inputs } => {
                within(|| {
                    inputs.iter().for_each(|input| core.apply(input));
                    core.thaw();
                    core.put_away();
                    core.freeze();
                });
                Answer::Frozen { identity: identity() }
            }
            // What is made here is not the machine's.
            Ask::Slice { rests, bytes_max } => {
                left = core.slice(rests, bytes_max);
                Answer::Slice(left.as_mut().and_then(|left| core.piece(BEGINS, left)).map(Into::into))
            }
            Ask::Piece => Answer::Slice(left.as_mut().and_then(|left| core.piece(0, left)).map(Into::into)),
            Ask::Take { inputs } => {
                within(|| inputs.iter().for_each(|input| core.apply(input)));
                Answer::Done
            }
            Ask::Digest { inputs } => Answer::Digest(within(|| {
                inputs.iter().for_each(|input| core.apply(input));
                core.digest()
            })),
            Ask::Trace(is_on) => {
                core.os_mut().trace(is_on);
                Answer::Done
            }
            Ask::Missing => Answer::Missing(core.os().report().missing()),
        };
        link.send(&answer)?;
    }
}

fn ran(core: &mut Core, stop: Stop) -> Answer {
    let why = match stop {
        Stop::Until | Stop::Output => Stopped::Until,
        Stop::Idle { wake } => Stopped::Idle(wake),
        Stop::Halted => Stopped::Halted,
    };
    Answer::Ran {
        why,
        steps: core.steps(),
        is_amid: core.is_amid,
        noted: core.noted(),
        system_bytes: heap::extent().saturating_add(core.os().mapped_file_bytes()),
        computing: core.computing(),
        outputs: std::mem::take(&mut core.outputs),
        room: core.os_mut().console_room() as u64,
    }
}

fn told(what: &'static str) -> impl Fn(io::Error) -> String {
    move |error| format!("{what}: {error}")
}

/// The machine's memory, with heap and root image where they belong.
fn memory(root_bytes: u64) -> Result<(Ram, Root), String> {
    if !is_free().map_err(told("cannot look at this process's memory"))? {
        return Err(
            "this process has memory where the guest's goes: start Pollux without `ulimit -s unlimited`"
                .into(),
        );
    }
    let file = owned(io::stdout()).map_err(told("there is no memory for the guest"))?;
    let root = Root::new(&file, root_bytes).map_err(told("cannot map the root image"))?;
    heap::map(&file).map_err(told("cannot map the library OS's memory"))?;
    Ok((Ram::new(file), root))
}

/// Lets the guest in, by the context at `place`, and confines it.
fn open(place: usize) -> Result<(), String> {
    if !enter::open(place) {
        return Err("this host's CPU or kernel does not let programs set FS and GS (FSGSBASE: Linux 5.9 and a CPU since 2013)".into());
    }
    sandbox::confine().map_err(told("cannot confine the guest's process"))
}

/// Whether this host has what the machine's programs know of. If so, it has no more from now on.
fn check(cpu: &Cpu, host: &Cpu) -> Result<(), String> {
    if cpu.is_within(host) {
        enter::limit_components(cpu.components());
        return Ok(());
    }
    Err("this host's CPU lacks features that the machine's programs know of: both hosts of a pair need CPUs of one maker, and a --cpu that both have (x86-64-v3, x86-64-v2)".into())
}

fn begin(
    sheet: &crate::config::MachineConfig,
    wanted: Option<Vec<u8>>,
    model: crate::CpuModel,
    root_bytes: u64,
) -> Made {
    let host = Cpu::of_host();
    let cpu = match wanted {
        None => host.as_model(model),
        Some(bytes) => Cpu::read(&bytes)
            .ok_or("the machine's snapshot names no CPU that this version knows; write the snapshot again")?,
    };
    check(&cpu, &host)?;
    let known = cpu.written();
    let (ram, root) = memory(root_bytes)?;
    let context = enter::prepare();
    open(context)?;
    let parts = enter::parts(context).ok_or("there is no memory for the library OS")?;
    let made: Result<&'static mut Core, String> = within(|| {
        // Copies, so that they are in the heap as all that the machine has.
        let (setup, _) = sheet.clone().parts(Arc::new(root));
        Ok(Box::leak(Box::new(Core::new(setup, cpu.clone(), ram, parts)?)))
    });
    let core = made?;
    heap::leave([context, std::ptr::from_mut(core).expose_provenance()]);
    Ok((core, Answer::Began { cpu: known }))
}

fn resume(wanted: u64, root_bytes: u64) -> Made {
    if identity() != wanted {
        return Err(OTHER_BUILD.into());
    }
    let (ram, _) = memory(root_bytes)?;
    let [context, core] = heap::left();
    open(context)?;
    let core = heap::found::<Core>(core).ok_or("the machine's snapshot is damaged; write it again")?;
    check(core.cpu(), &Cpu::of_host())?;
    within(|| core.take_up(ram)).map_err(told("cannot map the guest's memory"))?;
    let clock = core.clock();
    let answer = Answer::Resumed {
        steps: core.steps(),
        clock: (clock.base_icount, clock.base, clock.rate),
        is_amid: core.is_amid,
        room: core.os_mut().console_room() as u64,
    };
    Ok((core, answer))
}
