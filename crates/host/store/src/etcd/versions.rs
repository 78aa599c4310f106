//! The etcd versions that are known to lose acknowledged writes.
//!
//! Sources: etcd-io/etcd 13766 and 14139 (3.5.0 to 3.5.4: diverging members, and lost writes after a crash);
//! 14557 and the maintainers' notice of November 2022 (3.4.20, 3.4.21 and 3.5.5), which recommends at least
//! 3.4.22 or 3.5.6.

/// Whether an etcd version may be used as a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum VersionSupport {
    /// No known problems.
    Supported,
    /// Usable, with a warning for the operator.
    Warning(&'static str),
    /// Must not be used, for the given reason.
    Unsupported(&'static str),
}

/// Classifies the version string that a member reports.
pub(super) fn classify_version(version: &str) -> VersionSupport {
    let mut numbers = version.split(['.', '-', '+']).map(str::parse::<u64>);
    let (Some(Ok(major)), Some(Ok(minor)), Some(Ok(patch))) = (numbers.next(), numbers.next(), numbers.next()) else {
        return VersionSupport::Warning("unrecognized version");
    };
    match (major, minor, patch) {
        (0..=2, ..) | (3, 0..=3, _) => {
            VersionSupport::Unsupported("version is too old; Pollux requires 3.4.22 or newer")
        }
        (3, 4, 0..=21) => VersionSupport::Warning("members may diverge; upgrade to 3.4.22 or newer"),
        (3, 5, 0..=5) => VersionSupport::Unsupported(
            "this version may lose acknowledged writes and cause a split brain; upgrade to 3.5.6 or newer",
        ),
        _ => VersionSupport::Supported,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_that_lose_confirmed_writes_are_refused() {
        for unsupported in ["3.5.0", "3.5.2", "3.5.5", "3.3.25", "2.3.8"] {
            assert!(matches!(classify_version(unsupported), VersionSupport::Unsupported(_)), "{unsupported}");
        }
        for warned_about in ["3.4.21", "new", ""] {
            assert!(matches!(classify_version(warned_about), VersionSupport::Warning(_)), "{warned_about}");
        }
        for supported in ["3.4.22", "3.4.23", "3.5.6", "3.5.16+dfsg", "3.6.0-rc.1", "4.0.0"] {
            assert_eq!(classify_version(supported), VersionSupport::Supported, "{supported}");
        }
    }
}
