//! Which versions of etcd are known to lose what they have confirmed.
//!
//! Sources: etcd-io/etcd 13766 and 14139 (3.5.0 to 3.5.4: members that differ, and lost writes after a crash), 14557
//! and the maintainers' notice of November 2022 (3.4.20, 3.4.21 and 3.5.5), whose advice is 3.4.22 and 3.5.6 at least.

/// What is to be thought of a version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// Nothing bad is known.
    Good,
    /// It may be used, and an operator should know this.
    Doubtful(&'static str),
    /// No claim is made there.
    Refused(&'static str),
}

/// Judges the version that a member says it runs.
pub(super) fn judge(version: &str) -> Verdict {
    let mut numbers = version.split(['.', '-', '+']).map(str::parse::<u64>);
    let (Some(Ok(major)), Some(Ok(minor)), Some(Ok(patch))) =
        (numbers.next(), numbers.next(), numbers.next())
    else {
        return Verdict::Doubtful("this is no version of etcd that Pollux knows");
    };
    match (major, minor, patch) {
        (0..=2, ..) | (3, 0..=3, _) => Verdict::Refused("it is too old: Pollux needs 3.4.22 or newer"),
        (3, 4, 0..=21) => Verdict::Doubtful("its members may come to differ; 3.4.22 mends that"),
        (3, 5, 0..=5) => {
            Verdict::Refused("it may lose what it has confirmed, and so let two sides run; 3.5.6 mends that")
        }
        _ => Verdict::Good,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_that_lose_confirmed_writes_are_refused() {
        for bad in ["3.5.0", "3.5.2", "3.5.5", "3.3.25", "2.3.8"] {
            assert!(matches!(judge(bad), Verdict::Refused(_)), "{bad}");
        }
        for doubtful in ["3.4.21", "new", ""] {
            assert!(matches!(judge(doubtful), Verdict::Doubtful(_)), "{doubtful}");
        }
        for good in ["3.4.22", "3.4.23", "3.5.6", "3.5.16+dfsg", "3.6.0-rc.1", "4.0.0"] {
            assert_eq!(judge(good), Verdict::Good, "{good}");
        }
    }
}
