//! The encoding of all state that changes, except RAM. Checkpoints and snapshots share it.
//!
//! With postcard: the icount, the time, the board and the optional chipset; then, if there is a chipset, each vCPU.
//! KVM's structures have the layout of the kernel's ABI, and KVM validates them when it loads them.

use crate::board::{Board, BoardState};
use crate::error::SnapshotError;
use crate::hardware::{Chipset, Hardware, saved_msrs};
use crate::machine::KvmMachine;
use pollux_persist::{encode, field};
use pollux_types::{Icount, VirtTime};

/// The version of the encoding, and of every snapshot section.
pub(crate) const VERSION: u16 = 1;

pub(crate) struct State {
    pub(crate) icount: Icount,
    pub(crate) time: VirtTime,
    pub(crate) board: BoardState,
    pub(crate) hardware: Option<Hardware>,
}

impl State {
    /// Decodes the start of `bytes`, and advances it. The error names the invalid part.
    pub(crate) fn decode(bytes: &mut &[u8], vcpus: u32) -> Result<Self, &'static str> {
        let (icount, time) = field(bytes, "clock")?;
        let board = field(bytes, "device state")?;
        let mut hardware = None;
        if let Some(chipset) = field::<Option<Chipset>>(bytes, "chipset state")? {
            let vcpus = (0..vcpus).map(|_| field(bytes, "vCPU state")).collect::<Result<_, _>>()?;
            hardware = Some(Hardware { vcpus, chipset });
        }
        Ok(Self { icount, time, board, hardware })
    }
}

impl KvmMachine {
    /// Returns the encoded state of a suspended machine: first all but the vCPUs, and then each vCPU.
    pub(crate) fn encode_state(&self) -> Vec<Vec<u8>> {
        self.report_failure();
        let chipset = self.hardware.as_ref().map(|hardware| &hardware.chipset);
        let mut parts = vec![encode(&(self.icount, self.time, self.shared.board().save(), chipset))];
        parts.extend(self.hardware.iter().flat_map(|hardware| &hardware.vcpus).map(encode));
        parts
    }

    /// Replaces the state, with new devices and without a VM. On error, the machine is unchanged.
    pub(crate) fn set_state(&mut self, state: State) -> Result<(), SnapshotError> {
        let mut vcpus = state.hardware.iter().flat_map(|hardware| &hardware.vcpus);
        if !vcpus.all(|vcpu| vcpu.msrs.iter().map(|msr| msr.0).eq(saved_msrs(&self.model))) {
            return Err(SnapshotError::Malformed("list of MSRs"));
        }
        let board = Board::restore(&self.config, self.ram.clone(), state.board);
        let board = board.ok_or(SnapshotError::Malformed("device state"))?;
        self.destroy_vm();
        self.outputs.clear();
        *self.shared.board() = board;
        self.icount = state.icount;
        self.time = state.time;
        self.hardware = state.hardware;
        Ok(())
    }
}
