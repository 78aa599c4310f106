//! What an argument of `pollux volume` names.
//!
//! Invariant: the text alone decides. A script therefore reads or replaces the same volume, whichever workloads and
//! files exist.

use crate::global::GlobalArgs;
use crate::mount_args::is_image_name;
use pollux_api::{Error, ErrorCode};
use std::path::Path;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target<'a> {
    /// `NAME`: a volume of the cluster.
    Volume(&'a str),
    /// `@NAME`: what this workload has mounted.
    Workload(&'a str),
    /// A path with a slash: a volume file.
    File(&'a Path),
}

impl<'a> Target<'a> {
    /// Parses `TARGET[:/PATH]`. The path is returned without its first slash.
    pub fn parse(text: &'a str) -> (Self, Option<&'a str>) {
        let (name, path) = text.split_once(":/").map_or((text, None), |(name, path)| (name, Some(path)));
        let target = match name.strip_prefix('@') {
            _ if name.contains('/') => Self::File(Path::new(name)),
            Some(workload) => Self::Workload(workload),
            None => Self::Volume(name),
        };
        (target, path)
    }
}

/// Adds the syntax that the user may have meant, if `error` says that there is no volume `name`.
pub fn explain_missing(error: Error, name: &str, global: &GlobalArgs) -> Error {
    if error.code != ErrorCode::NotFound {
        return error;
    }
    if is_image_name(name) || Path::new(name).is_file() {
        return error.hint(format!("write ./{name} for the file"));
    }
    if global.workload(name).and_then(|workload| workload.info()).is_ok() {
        return error.hint(format!("write @{name} for the volumes of the workload"));
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_name_is_always_a_volume() {
        for (text, target, path) in [
            ("db", Target::Volume("db"), None),
            ("db.img", Target::Volume("db.img"), None),
            ("db:/data/a:/b", Target::Volume("db"), Some("data/a:/b")),
            ("@db", Target::Workload("db"), None),
            ("@db:/", Target::Workload("db"), Some("")),
            ("./db:/a", Target::File(Path::new("./db")), Some("a")),
            ("@db/a.img", Target::File(Path::new("@db/a.img")), None),
        ] {
            assert_eq!(Target::parse(text), (target, path), "{text}");
        }
    }
}
