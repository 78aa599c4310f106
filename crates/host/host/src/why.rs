//! Why something failed, as a person reads it.

use std::error::Error;

/// An error and its causes in one line, each said once: many errors name their cause in the middle of what they say.
pub fn why(error: &impl AsRef<dyn Error>) -> String {
    let mut said = error.as_ref().to_string();
    let mut cause = error.as_ref().source();
    while let Some(next) = cause {
        let text = next.to_string();
        if !said.contains(&text) {
            said = format!("{said}: {text}");
        }
        cause = next.source();
    }
    said
}

#[cfg(test)]
mod tests {
    use super::why;
    use crate::control::ControlError;
    use std::error::Error;
    use std::io;

    #[derive(Debug, thiserror::Error)]
    #[error("no status")]
    struct NoStatus(#[source] ControlError);

    #[test]
    fn each_cause_is_said_once() {
        let source = io::Error::other("nobody listens");
        let error: Box<dyn Error> =
            Box::new(NoStatus(ControlError::Connect { path: "a.sock".into(), source }));
        let said = why(&error);
        assert_eq!(said.matches("nobody listens").count(), 1, "{said}");
        assert!(said.starts_with("no status: no instance answers at a.sock: "), "{said}");
    }
}
