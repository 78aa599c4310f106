//! Terminals: the console and pseudo-terminals.

pub(crate) mod console;
pub(crate) mod io;
pub(crate) mod pty;
pub(crate) mod terminal;
