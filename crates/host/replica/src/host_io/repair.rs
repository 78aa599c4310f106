//! Carries out the actions of the scrubber, which repairs damaged volumes from the other replicas.

use super::SystemIo;
use pollux_codec::message::WireMessage;
use pollux_codec::resync::ResyncMessage;
use pollux_native::{ControlEvent, VolumeResize};
use pollux_replication::Event;
use pollux_storage::scrub::{RepairAction, Scrubber};

impl SystemIo {
    pub(super) fn poll_repairs(&mut self, is_primary: bool) {
        while let Some(action) = self.scrubber.as_ref().and_then(Scrubber::poll_action) {
            match action {
                RepairAction::Send(frame) => self.send_to_all(&WireMessage::Disks { frame }),
                RepairAction::RewriteMetadata(slot) if is_primary => {
                    let bytes = ControlEvent::ResizeVolume(VolumeResize::compaction(slot)).encode();
                    // The caller is the replication loop, so the channel is open.
                    let _ = self.sender.send(Event::Control { bytes });
                }
                // Only the primary can give the machine an input. Its backups then perform the same writes.
                RepairAction::RewriteMetadata(slot) => {
                    self.send_to_all(&WireMessage::Disks { frame: ResyncMessage::Damaged { slot }.encode() });
                }
            }
        }
    }
}
