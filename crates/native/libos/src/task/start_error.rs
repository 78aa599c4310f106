//! Why the first program, or one that the host has requested, cannot start.

use crate::abi::Errno;
use crate::container::{ContainerConfig, StartFailure};
use alloc::string::String;
use core::fmt;

/// The error returned when a program cannot be started.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StartError {
    /// The program name as given, and its container if that has a name.
    pub program: String,
    /// The underlying error.
    pub errno: Errno,
}

impl StartError {
    pub(crate) fn of_container(container: &ContainerConfig, errno: Errno) -> Self {
        let mut program = String::from_utf8_lossy(container.args.first().map_or(&[], |arg| arg)).into_owned();
        if !container.name.is_empty() {
            program += " in the container ";
            program += &container.name;
        }
        Self { program, errno }
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot start {}: {}", self.program, StartFailure::Program(self.errno))
    }
}

impl core::error::Error for StartError {}
