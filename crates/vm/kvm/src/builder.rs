//! Restores a machine from the stream that `snapshot` writes. The stream is untrusted, and KVM is not needed.

use crate::boot::Boot;
use crate::config::{Config, PAGE, Reboot};
use crate::error::SnapshotError::{self, Malformed};
use crate::machine::KvmMachine;
use crate::snapshot::{FIRST_SECTION, RAM_SECTION, SECTIONS};
use crate::state::{State, VERSION};
use pollux_codec::snapshot::{Item, Reader};
use pollux_machine::{DiskLayout, MachineLayout, MemorySource, Restore, RestoreBuilder};
use pollux_persist::Persist;
use pollux_virtio::DeviceConfig;

/// The size of a page with its number.
const ENTRY_BYTES: usize = 4 + PAGE;
const BAD_SECTIONS: SnapshotError = Malformed("list of sections");

/// An incremental snapshot reader.
pub struct Builder {
    reader: Reader,
    /// The content of the sections so far. For RAM, only an incomplete entry remains here.
    sections: Vec<Vec<u8>>,
    memory: Option<Box<dyn MemorySource>>,
    machine: Option<KvmMachine>,
}

impl Builder {
    fn begin_section(&mut self, kind: u16, version: u16) -> Result<(), SnapshotError> {
        if self.sections.len() == SECTIONS || kind != FIRST_SECTION + self.sections.len() as u16 {
            return Err(BAD_SECTIONS);
        }
        if version != VERSION {
            return Err(SnapshotError::Version { kind, version });
        }
        if let [config, state, boot_files] = &mut self.sections[..] {
            let memory = self.memory.take().ok_or(BAD_SECTIONS)?;
            self.machine = Some(assemble(config, state, std::mem::take(boot_files), memory)?);
        }
        self.sections.push(Vec::new());
        Ok(())
    }

    fn push_content(&mut self, content: &[u8]) -> Result<(), SnapshotError> {
        let buffer = self.sections.last_mut().ok_or(BAD_SECTIONS)?;
        let Some(machine) = &self.machine else {
            buffer.extend_from_slice(content);
            return Ok(());
        };
        let (head, rest) = content.split_at(content.len().min(ENTRY_BYTES - buffer.len()));
        buffer.extend_from_slice(head);
        let Some(first) = buffer.first_chunk::<ENTRY_BYTES>() else { return Ok(()) };
        let (entries, partial) = rest.as_chunks();
        for [a, b, c, d, content @ ..] in [first].into_iter().chain(entries) {
            let page = u32::from_le_bytes([*a, *b, *c, *d]) as usize;
            if page >= machine.ram.pages() {
                return Err(Malformed("page"));
            }
            machine.ram.write_at(page * PAGE, content);
        }
        partial.clone_into(buffer);
        Ok(())
    }
}

fn assemble(
    config: &[u8],
    mut state: &[u8],
    boot_files: Vec<u8>,
    memory: Box<dyn MemorySource>,
) -> Result<KvmMachine, SnapshotError> {
    let Ok(((config, model), [])) = postcard::take_from_bytes(config) else { return Err(Malformed("config")) };
    let config = Config::from_state(config);
    config.validate().map_err(|_| Malformed("config"))?;
    let can_boot = postcard::from_bytes::<Boot<'_>>(&boot_files).is_ok_and(|boot| boot.place(&config).is_ok());
    if config.reboot != Reboot::NEVER && !can_boot {
        return Err(Malformed("boot files"));
    }
    let decoded = State::decode(&mut state, config.vcpus).map_err(Malformed)?;
    if !state.is_empty() {
        return Err(Malformed("length of the state"));
    }
    let mut machine = KvmMachine::allocate(&config, memory).ok_or(SnapshotError::Memory { bytes: config.ram_bytes })?;
    machine.model = model;
    machine.boot_files = boot_files.into();
    machine.set_state(decoded)?;
    Ok(machine)
}

impl RestoreBuilder for Builder {
    type Machine = KvmMachine;
    type Error = SnapshotError;

    fn push(&mut self, mut bytes: &[u8]) -> Result<(), SnapshotError> {
        while let Some(item) = self.reader.next(&mut bytes)? {
            match item {
                Item::Begin { kind, version, .. } => self.begin_section(kind, version)?,
                Item::Content(content) => self.push_content(content)?,
                Item::End => {}
            }
        }
        Ok(())
    }

    fn finish(self) -> Result<KvmMachine, SnapshotError> {
        self.reader.finish()?;
        let machine = self.machine.ok_or(BAD_SECTIONS)?;
        if self.sections[RAM_SECTION].is_empty() { Ok(machine) } else { Err(Malformed("page")) }
    }
}

impl Restore for KvmMachine {
    const KIND: &'static str = "x86-kvm";
    type Builder = Builder;

    fn builder(memory: Box<dyn MemorySource>) -> Builder {
        Builder { reader: Reader::default(), sections: Vec::new(), memory: Some(memory), machine: None }
    }

    fn layout(&self) -> MachineLayout {
        let disks = (0..).zip(&self.config.devices).filter_map(|(slot, device)| match *device {
            DeviceConfig::Block { bytes, read_only, .. } => Some(DiskLayout { slot, bytes, read_only }),
            _ => None,
        });
        MachineLayout { harts: self.config.vcpus, memory_bytes: self.config.ram_bytes, disks: disks.collect() }
    }
}
