//! The faults, and what `docs/explanation/guarantees.md` promises during each.

use super::ChaosArgs;
use crate::cluster::deployment::StoreChoice;
use clap::ValueEnum;

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    PowerOff,
    /// Two hosts of a workload with two backups lose power at once
    PowerOffTwo,
    PowerOffAll,
    /// SIGTERM to every process of a host
    Terminate,
    TerminateAll,
    /// `pollux serve daemon --shutdown`
    ShutDown,
    ShutDownAll,
    /// SIGSTOP to every process of a host, and later SIGCONT
    Pause,
    KillReplica,
    KillDaemon,
    CrashGuest,
    /// A host loses the cluster's network, or both networks
    Partition,
    /// A host can send to the cluster's network or receive from it, but not both
    OneWayCut,
    /// A host's link to the cluster's network drops up to 5 % of the frames
    LossyLink,
    /// That link drops 8 to 15 % of the frames in one direction
    OneWayLoss,
    /// That link drops all frames of more than 1400 bytes
    LargeFrameLoss,
    /// A host's link to the cluster's network has 2 to 32 Mbit/s
    SlowLink,
    /// A host loses the clients' network
    ClientNetwork,
    FullDisk,
    /// A host's file system is frozen
    HungDisk,
    /// Each write to a host's file system waits for up to 0.5 s
    SlowDisk,
    /// A host's file system becomes read-only after an error
    ReadOnlyDisk,
    /// A host is drained, and the disk or the link of any host breaks meanwhile
    DuringDrain,
    /// A host is rebooted, and the disk or the link of any host breaks during the shutdown
    DuringReboot,
    /// A host returns without its workloads' directories
    LostDisk,
    /// A cold block in one replica's volume is damaged
    DamagedBlock,
    /// Both superblocks in one replica's volume are damaged
    DamagedMetadata,
    /// A stopped workload's image loses its last writes on one host, and keeps its label
    LostWrites,
    /// A stopped workload's image and label are replaced on one host by an older copy, or by a clone of another host's
    OlderCopy,
    /// etcd has reached its quota
    FullStore,
    /// The store loses its whole content, and is rebuilt
    EmptyStore,
    /// No host reaches the store
    StoreOutage,
    /// A replica is killed while no host reaches the store
    KillWithoutStore,
    /// All hosts are off, and etcd is restored from an earlier snapshot
    RestoreStore,
    /// A backup is killed, and the host of its replacement loses power during the join
    JoinTarget,
    /// An operator's command without a fault. Other faults are sometimes combined with one too
    Command,
    /// A host fails for good and is removed, and an empty one with its name joins
    ReplaceHost,
    /// `stop` and `start`. During this and the following procedures, a host loses power in two of three rounds
    StopStart,
    /// `rm`, and `run` with the same volume
    RemoveRun,
    /// `apply` adds a volume and takes it away again
    AddVolume,
    /// The volume of a stopped or removed workload is exported, sometimes deleted, and imported
    ExportImport,
    /// The volume of a stopped or removed workload is resized
    ResizeIdle,
    /// The volume of a running workload is resized, exported and copied
    LiveVolume,
    /// A host is drained, leaves the cluster, and joins it again
    RejoinHost,
}

impl Fault {
    /// Whether the cluster that `args` describes can have this fault, and is meant to tolerate it.
    pub fn applies_to(self, args: &ChaosArgs) -> bool {
        match self {
            // Two hosts may have the majority of etcd's members.
            Self::PowerOffTwo => {
                args.backups == 2 && matches!(args.store, StoreChoice::SingleEtcd | StoreChoice::Witness)
            }
            Self::RestoreStore => args.store == StoreChoice::Etcd,
            // A host that is cut off would still reach the test bed's directory, and could win the election.
            Self::Partition | Self::OneWayCut => args.store != StoreChoice::Directory,
            Self::FullStore => matches!(args.store, StoreChoice::Etcd | StoreChoice::SingleEtcd),
            Self::CrashGuest
            | Self::DamagedBlock
            | Self::DamagedMetadata
            | Self::LostWrites
            | Self::RemoveRun
            | Self::AddVolume
            | Self::ExportImport
            | Self::ResizeIdle
            | Self::LiveVolume => args.workloads.iter().all(|service| service.is_native()),
            _ => true,
        }
    }

    /// Whether all replicas are lost, so that every workload restarts from its disk.
    pub fn stops_all_hosts(self) -> bool {
        matches!(self, Self::PowerOffAll | Self::TerminateAll | Self::ShutDownAll | Self::RestoreStore)
    }

    /// Whether the workload that the fault hits is started again from its disk.
    pub fn restarts_its_workload(self) -> bool {
        matches!(self, Self::CrashGuest | Self::LostWrites | Self::OlderCopy)
            || (self.is_procedure() && !matches!(self, Self::LiveVolume | Self::RejoinHost))
    }

    /// Whether it is a sequence of a user's commands.
    pub fn is_procedure(self) -> bool {
        use Fault::{AddVolume, ExportImport, LiveVolume, RejoinHost, RemoveRun, ResizeIdle, StopStart};
        matches!(self, StopStart | RemoveRun | AddVolume | ExportImport | ResizeIdle | LiveVolume | RejoinHost)
    }

    /// Whether an operator's command may precede the fault. Some faults are tolerated only by a workload that has its
    /// backup, which a restart takes away. Others have a command of their own.
    pub fn allows_command(self) -> bool {
        use Fault::{DamagedBlock, DamagedMetadata, EmptyStore, FullStore, LostDisk, LostWrites, OlderCopy};
        let needs_backup =
            matches!(self, LostDisk | DamagedBlock | DamagedMetadata | LostWrites | OlderCopy | FullStore | EmptyStore);
        !needs_backup && !matches!(self, Self::ReplaceHost | Self::DuringDrain | Self::DuringReboot)
    }

    /// Whether the cluster must move all replicas off the host while the fault lasts. A full disk does not count,
    /// because a replica that leaves frees some space.
    pub fn makes_host_faulty(self) -> bool {
        matches!(self, Self::HungDisk | Self::ReadOnlyDisk | Self::OneWayLoss | Self::LargeFrameLoss)
    }

    /// Whether a host's link to the cluster's network drops frames.
    pub fn loses_frames(self) -> bool {
        use Fault::{LargeFrameLoss, LossyLink, OneWayCut, OneWayLoss, Partition, SlowLink};
        matches!(self, Partition | OneWayCut | LossyLink | OneWayLoss | LargeFrameLoss | SlowLink)
    }

    /// Whether the fault can end at any moment, such as in the middle of the takeover that it causes.
    pub fn can_be_brief(self) -> bool {
        matches!(self, Self::Pause | Self::Partition | Self::OneWayCut | Self::HungDisk | Self::LargeFrameLoss)
    }
}
