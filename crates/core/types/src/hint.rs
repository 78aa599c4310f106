//! The advice that accompanies an error. It is never part of the error's `Display` text.

use alloc::format;
use alloc::string::{String, ToString};
use core::fmt::Display;

/// An error for which the user may have a remedy. An error that wraps another returns the other's hint.
pub trait Hint: Display {
    /// The next step for the user, if there is one.
    fn hint(&self) -> Option<String>;

    /// Returns the message and the hint on one line, for a log or a field that has no hint beside it.
    fn to_line(&self) -> String {
        match self.hint() {
            Some(hint) => format!("{self}; {hint}"),
            None => self.to_string(),
        }
    }
}
