//! The messages of the replication protocol. `pollux-protocol` decides when each is sent, and `pollux-codec` encodes it.

use crate::{CheckpointPart, Generation, Icount, Lsn, Record, VirtTime};
use alloc::string::String;
use alloc::vec::Vec;
use core::num::NonZeroU64;

/// A message between the replicas of an established pair.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Message {
    /// From the primary: the next records of the log.
    Records {
        /// The primary's generation.
        generation: Generation,
        /// The primary has sent all guest outputs that depend only on records up to this LSN.
        released: Lsn,
        /// Consecutive records.
        records: Vec<Record>,
    },
    /// From the backup: acknowledges records and reports progress.
    Ack {
        /// The generation that the backup replicates.
        generation: Generation,
        /// Newest record received. The primary releases outputs up to this record.
        received: Lsn,
        /// Newest record executed.
        executed: Lsn,
        /// Current icount of the backup's machine.
        icount: Icount,
        /// Virtual time at `icount`.
        time: VirtTime,
        /// Bytes of log received but not yet executed.
        buffered_bytes: u64,
    },
    /// From either side: a heartbeat.
    Heartbeat {
        /// The sender's generation.
        generation: Generation,
    },
    /// From the primary: the recipient is now a full backup and may claim.
    Joined {
        /// The primary's generation.
        generation: Generation,
        /// LSN of the last record so far.
        last: Lsn,
    },
    /// From the primary: it has stopped executing and releasing outputs, and the backup should take over.
    Handover {
        /// The primary's generation.
        generation: Generation,
        /// LSN of the final record.
        last: Lsn,
    },
    /// From the primary, before `Handover`: it has stopped executing, and wants to count as the recipient's backup in the
    /// next generation.
    ExchangeRequest {
        /// The primary's generation.
        generation: Generation,
        /// LSN of the final record.
        last: Lsn,
        /// The recipient's link to the primary's other backup, which wants to count too.
        other: Option<LinkToken>,
    },
    /// From that backup: if it wins the next generation, it releases no output without the primary's acknowledgement.
    ExchangeOffer {
        /// The current generation.
        generation: Generation,
        successor: PrimaryIdentity,
        /// Whether the same holds for the other backup.
        counts_other: bool,
    },
    /// From the primary to its other backup: `successor` counts the recipient if it wins the next generation.
    Follow {
        /// The primary's generation.
        generation: Generation,
        /// LSN of the final record.
        last: Lsn,
        /// The recipient's link to the successor.
        link: LinkToken,
        successor: PrimaryIdentity,
    },
    /// From that backup: the response to `Follow`.
    Following {
        /// The current generation.
        generation: Generation,
    },
    /// From the backup: how long its disks have recently needed for one request.
    DiskLatency {
        /// The generation that the backup replicates.
        generation: Generation,
        request_ns: u64,
    },
    /// From the backup: its machine has used CPU time for one long step since the last such message.
    Computing {
        /// The generation that the backup replicates.
        generation: Generation,
    },
    /// From the primary, before it claims the next generation: the recipient also counts in that generation. From the
    /// backup: its confirmation.
    Retain {
        /// The current generation.
        generation: Generation,
    },
    /// From the backup: reports whether its host could serve clients.
    Network {
        /// The generation that the backup replicates.
        generation: Generation,
        reachable: bool,
    },
    /// From the primary: a part of the in-flight checkpoint.
    Checkpoint {
        /// The primary's generation.
        generation: Generation,
        /// LSN of the last record that the checkpoint includes.
        lsn: Lsn,
        /// Number of parts sent to this backup so far, including this one.
        number: u64,
        part: CheckpointPart,
    },
    /// From the backup: acknowledges checkpoint parts.
    CheckpointAck {
        /// The generation that the backup replicates.
        generation: Generation,
        /// Total number of parts received.
        parts: u64,
    },
    /// From either side: announces a clean shutdown. The recipient must neither take over from the sender nor
    /// wait for it.
    Goodbye {
        /// The sender's generation.
        generation: Generation,
        reason: GoodbyeReason,
    },
}

impl Message {
    /// Returns the sender's generation.
    #[must_use]
    pub const fn generation(&self) -> Generation {
        match self {
            Self::Records { generation, .. }
            | Self::Ack { generation, .. }
            | Self::Heartbeat { generation }
            | Self::Retain { generation }
            | Self::Joined { generation, .. }
            | Self::Handover { generation, .. }
            | Self::ExchangeRequest { generation, .. }
            | Self::ExchangeOffer { generation, .. }
            | Self::Follow { generation, .. }
            | Self::Following { generation }
            | Self::DiskLatency { generation, .. }
            | Self::Computing { generation }
            | Self::Network { generation, .. }
            | Self::Checkpoint { generation, .. }
            | Self::CheckpointAck { generation, .. }
            | Self::Goodbye { generation, .. } => *generation,
        }
    }
}

/// What a backup must know of its primary, and otherwise learns from the handshake and the resync of a join.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct PrimaryIdentity {
    /// The name in the primary's claim.
    pub holder: String,
    /// The branch of the disks' history that the primary writes.
    pub branch: u32,
}

/// Names a link between two backups of one primary on both hosts. The host that has opened the link chooses it at random.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct LinkToken(pub NonZeroU64);

/// Why a replica sends a goodbye.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum GoodbyeReason {
    /// The workload has exited.
    Ended,
    /// The pair is dissolved, and the workload continues without the backup.
    Leaving,
    /// The sender has diverged from its peer.
    Diverged,
}
