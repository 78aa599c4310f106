//! The systems that can run a row's server: Linux, Pollux with its strategies, and two peers.

use super::rows::{Load, Row};
use clap::ValueEnum;

/// What runs a server. The order is that of the columns.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum System {
    /// The host's kernel: the same root file system in a container on the host's bridge
    Linux,
    /// A workload with a floating address, without a backup
    Alone,
    /// The same with a backup and the default strategy
    Protected,
    /// The same with the strategy journal
    Journal,
    /// The same with the strategy remus
    Remus,
    /// Like protected, at a published port of the primary's host
    Published,
    /// The container of linux under gVisor, without a backup; needs runsc
    Gvisor,
    /// Like linux, with a synchronous standby on the second host; only for PostgreSQL
    Standby,
}

impl System {
    /// Returns the heading of its column.
    pub fn title(self) -> &'static str {
        match self {
            Self::Linux => "Linux",
            Self::Alone => "Alone",
            Self::Protected => "Protected",
            Self::Journal => "`journal`",
            Self::Remus => "`remus`",
            Self::Published => "Published port",
            Self::Gvisor => "gVisor",
            Self::Standby => "Standby",
        }
    }

    pub fn is_pollux(self) -> bool {
        !matches!(self, Self::Linux | Self::Gvisor | Self::Standby)
    }

    /// Returns whether the backup of `row` executes the log while the primary runs.
    pub fn is_lockstep(self, row: &Row) -> bool {
        matches!(self, Self::Protected | Self::Published) && row.cpus == 1
    }

    pub fn applies_to(self, row: &Row) -> bool {
        if matches!(row.load, Load::Join) {
            return self == Self::Protected;
        }
        let is_near = row.round_trip_us == 0;
        match self {
            Self::Linux | Self::Protected | Self::Published => true,
            Self::Alone => is_near,
            // With several CPUs, the only strategy is the default.
            Self::Journal | Self::Remus => row.cpus == 1,
            Self::Gvisor => is_near && row.is_speed(),
            Self::Standby => is_near && row.is_speed() && row.program.standby.is_some(),
        }
    }
}
