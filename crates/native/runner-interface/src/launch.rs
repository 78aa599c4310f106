//! The arguments with which a replica starts a launcher.

/// The argument that selects the launcher. Its role and the sizes of its files follow it.
pub const GUEST_PROCESS_ARG: &str = "guest-process";

const FORK_SERVER_ARG: &str = "fork-server";

/// What a launcher becomes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    Worker { index: u64 },
    ForkServer,
}

impl Role {
    /// Returns the argument that names this role.
    pub fn to_arg(self) -> String {
        match self {
            Self::Worker { index } => index.to_string(),
            Self::ForkServer => FORK_SERVER_ARG.into(),
        }
    }

    /// Returns `None` if `arg` names no role.
    pub fn from_arg(arg: &str) -> Option<Self> {
        if arg == FORK_SERVER_ARG { Some(Self::ForkServer) } else { Some(Self::Worker { index: arg.parse().ok()? }) }
    }
}
