//! Chooses the distribution of a guest, and finds its archive in the host's apt sources.
//!
//! Pollux knows no mirror and has no keys of its own, so an Ubuntu host can verify only Ubuntu's packages.
//! Source: sources.list(5) and os-release(5).

use crate::{BuildOptions, ImageError};
use std::fs;
use std::path::{Path, PathBuf};

/// The Debian release for guests.
pub(crate) const DEBIAN_SUITE: &str = "trixie";
/// A source with one of these suites is a Debian archive.
const DEBIAN_RELEASES: [&str; 8] = ["bullseye", "bookworm", "trixie", "forky", "sid", "stable", "testing", "unstable"];
const DEBIAN_KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
const UBUNTU_KEYRING: &str = "/usr/share/keyrings/ubuntu-archive-keyring.gpg";

/// The origin of a guest's packages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Distribution {
    Debian,
    Ubuntu { codename: String },
}

impl Distribution {
    /// Returns the distribution of a native root file system: the host's release of Ubuntu, or else Debian.
    pub(crate) fn for_native(options: &BuildOptions) -> Self {
        if options.mirror.is_some() {
            return Self::Debian;
        }
        // A host without the file is not Ubuntu.
        Self::from_os_release(&fs::read_to_string("/etc/os-release").unwrap_or_default())
    }

    /// Derivatives that use Ubuntu's archive, such as Linux Mint, set `UBUNTU_CODENAME` too.
    fn from_os_release(text: &str) -> Self {
        let value = text.lines().find_map(|line| line.strip_prefix("UBUNTU_CODENAME="));
        let codename = value.unwrap_or_default().trim().trim_matches(['"', '\'']);
        if codename.is_empty() { Self::Debian } else { Self::Ubuntu { codename: codename.into() } }
    }

    pub(crate) fn suite(&self) -> &str {
        match self {
            Self::Debian => DEBIAN_SUITE,
            Self::Ubuntu { codename } => codename,
        }
    }

    /// Returns the only keyring that apt may trust.
    pub(crate) fn keyring(&self, options: &BuildOptions) -> PathBuf {
        let default = if *self == Self::Debian { DEBIAN_KEYRING } else { UBUNTU_KEYRING };
        options.keyring.clone().unwrap_or_else(|| default.into())
    }

    /// Returns the private `sources.list`, given the entries of the host.
    pub(crate) fn sources_list(&self, options: &BuildOptions, entries: &[Entry]) -> Result<String, ImageError> {
        let keyring = self.keyring(options);
        let keyring = std::path::absolute(&keyring).unwrap_or(keyring);
        let start = format!("deb [signed-by={}]", keyring.display());
        let Self::Ubuntu { codename } = self else {
            let entry = entries.iter().find(|entry| DEBIAN_RELEASES.contains(&entry.suite.as_str()));
            let uri = options.mirror.as_ref().or(entry.map(|entry| &entry.uri)).ok_or(ImageError::NoSource)?;
            return Ok(format!("{start} {uri} {DEBIAN_SUITE} main\n"));
        };
        let release =
            ubuntu_entry(entries, codename).ok_or_else(|| ImageError::NoUbuntuSource { codename: codename.clone() })?;
        let updates = ["updates", "security"].map(|pocket| ubuntu_entry(entries, &format!("{codename}-{pocket}")));
        let used = [release].into_iter().chain(updates.into_iter().flatten());
        Ok(used.map(|entry| format!("{start} {} {} main universe\n", entry.uri, entry.suite)).collect())
    }
}

/// Finds Ubuntu's archive for `suite`. PPAs and vendors use the same suites, but have their own keys and no `universe`.
fn ubuntu_entry<'a>(entries: &'a [Entry], suite: &str) -> Option<&'a Entry> {
    let candidates = || entries.iter().filter(|entry| entry.suite == suite);
    let has_other_key = |entry: &Entry| entry.signed_by.as_ref().is_some_and(|key| key != UBUNTU_KEYRING);
    let with_universe = candidates().find(|entry| entry.has_component("universe"));
    with_universe.or_else(|| candidates().find(|entry| entry.has_component("main") && !has_other_key(entry)))
}

/// One suite of an enabled source of binary packages.
#[derive(Debug)]
pub(crate) struct Entry {
    uri: String,
    suite: String,
    components: Vec<String>,
    signed_by: Option<String>,
}

impl Entry {
    fn has_component(&self, name: &str) -> bool {
        self.components.iter().any(|component| component == name)
    }
}

/// Returns the entries of the apt configuration in `directory`, in apt's order. Skips unreadable files.
pub(crate) fn read_entries(directory: &Path) -> Vec<Entry> {
    let parts = fs::read_dir(directory.join("sources.list.d")).into_iter().flatten().flatten();
    let mut paths: Vec<_> = parts.map(|part| part.path()).collect();
    paths.sort();
    paths.insert(0, directory.join("sources.list"));
    let mut entries = Vec::new();
    for path in paths {
        let Ok(text) = fs::read_to_string(&path) else { continue };
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("list") => entries.extend(text.lines().filter_map(parse_line)),
            Some("sources") => {
                let lines: Vec<_> = text.lines().collect();
                entries.extend(lines.split(|line| line.trim().is_empty()).flat_map(parse_stanza));
            }
            _ => {}
        }
    }
    // An installer leaves its medium in the list.
    entries.retain(|entry| !entry.uri.starts_with("cdrom:") && !entry.uri.ends_with("/cdrom"));
    entries
}

/// Parses `deb [OPTIONS] URI SUITE COMPONENT...`.
fn parse_line(line: &str) -> Option<Entry> {
    let (kind, rest) = line.split('#').next()?.trim().split_once(char::is_whitespace)?;
    if kind != "deb" {
        return None;
    }
    let (options, rest) = match rest.trim_start().strip_prefix('[') {
        Some(rest) => rest.split_once(']')?,
        None => ("", rest),
    };
    let signed_by = options.split_whitespace().find_map(|option| option.strip_prefix("signed-by="));
    let mut fields = rest.split_whitespace().map(str::to_owned);
    let uri = fields.next()?;
    let suite = fields.next()?;
    Some(Entry { uri, suite, components: fields.collect(), signed_by: signed_by.map(str::to_owned) })
}

/// Parses the lines of a stanza in the deb822 format. Of several URIs, it uses the first.
fn parse_stanza(lines: &[&str]) -> Vec<Entry> {
    let field = |name: &str| -> Vec<String> {
        let mut rest = lines.iter().skip_while(|line| !line.to_ascii_lowercase().starts_with(name));
        let first = rest.next().map(|line| &line[name.len()..]);
        let continuation = rest.copied().take_while(|line| line.starts_with([' ', '\t']));
        first.into_iter().chain(continuation).flat_map(str::split_whitespace).map(str::to_owned).collect()
    };
    let Some(uri) = field("uris:").into_iter().next() else { return Vec::new() };
    if field("enabled:") == ["no"] || !field("types:").iter().any(|kind| kind == "deb") {
        return Vec::new();
    }
    let components = field("components:");
    let signed_by = field("signed-by:").into_iter().next();
    let entry = |suite| Entry { uri: uri.clone(), suite, components: components.clone(), signed_by: signed_by.clone() };
    field("suites:").into_iter().map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noble() -> Distribution {
        Distribution::Ubuntu { codename: "noble".into() }
    }

    /// Returns the private sources, without their options, on a host with these files in `sources.list.d`.
    fn sources(distribution: &Distribution, files: &[(&str, &str)]) -> Result<String, ImageError> {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let parts = directory.path().join("sources.list.d");
        fs::create_dir(&parts).expect("create the directory");
        for (name, text) in files {
            fs::write(parts.join(name), text).expect("write the file");
        }
        let options = BuildOptions::default();
        let list = distribution.sources_list(&options, &read_entries(directory.path()))?;
        Ok(list.replace(&format!("deb [signed-by={}] ", distribution.keyring(&options).display()), ""))
    }

    #[test]
    fn ubuntu_and_its_derivatives_are_recognised() {
        assert_eq!(Distribution::from_os_release("ID=ubuntu\nUBUNTU_CODENAME=noble\n"), noble());
        assert_eq!(Distribution::from_os_release("VERSION_CODENAME=wilma\nUBUNTU_CODENAME=\"noble\"\n"), noble());
        assert_eq!(Distribution::from_os_release("ID=debian\nVERSION_CODENAME=bookworm\n"), Distribution::Debian);
        assert_eq!(noble().keyring(&BuildOptions::default()), Path::new(UBUNTU_KEYRING));
    }

    #[test]
    fn finds_debian_in_both_formats() {
        let one_line = "# deb x://no bookworm main\ndeb [signed-by=/k arch=amd64] x://a bookworm main contrib\n";
        let deb822 = "Types: deb\nURIs: x://tools\nSuites: nodistro\n\nTypes: deb deb-src\nURIs: x://a\nSuites: sid\n";
        for file in [("a.list", one_line), ("a.sources", deb822)] {
            assert_eq!(sources(&Distribution::Debian, &[file]).expect("find the archive"), "x://a trixie main\n");
        }
        let on_ubuntu = sources(&Distribution::Debian, &[("a.list", "deb x://ubuntu noble main\n")]);
        assert!(matches!(on_ubuntu, Err(ImageError::NoSource)));
    }

    #[test]
    fn skips_entries_that_apt_cannot_download_from() {
        let files = [
            ("a.sources", "Enabled: no\nTypes: deb\nURIs: x://a\nSuites: noble\nComponents: main\n"),
            ("b.sources", "Types: deb-src\nURIs: x://b\nSuites: noble\nComponents: main\n"),
            ("c.list", "deb-src x://c noble main\n# deb x://d noble main\ndeb file:///cdrom noble main\n"),
            ("d.list.save", "deb x://e noble main\n"),
        ];
        assert!(matches!(sources(&noble(), &files), Err(ImageError::NoUbuntuSource { .. })));
    }

    #[test]
    fn ubuntu_uses_the_hosts_updates_and_security_archive() {
        let deb822 = "Types: deb\nURIs: mirror+file:/m.txt\nSuites: noble\n noble-updates noble-backports\n\
            Components: main universe\n \nTypes: deb\nURIs: x://s\nSuites: noble-security\nComponents: main\n";
        let one_line = "deb mirror+file:/m.txt noble main restricted\ndeb\tmirror+file:/m.txt noble-updates main\n\
            deb x://s noble-security main # comment\n";
        let expected = "mirror+file:/m.txt noble main universe\nmirror+file:/m.txt noble-updates main universe\n\
            x://s noble-security main universe\n";
        for file in [("ubuntu.sources", deb822), ("ubuntu.list", one_line)] {
            assert_eq!(sources(&noble(), &[file]).expect("find the archive"), expected);
        }
    }

    #[test]
    fn third_party_archive_is_not_taken_for_ubuntu() {
        let with_key = ("a.sources", "Types: deb\nURIs: x://ppa\nSuites: noble\nComponents: main\nSigned-By:\n KEY\n");
        let without_key = ("a.list", "deb x://vendor noble stable\ndeb x://ppa noble main\n");
        let only_main = ("ubuntu.list", "deb x://u noble main\n");
        let with_universe = ("ubuntu.list", "deb x://u noble main universe\n");
        for files in [[with_key, only_main], [without_key, with_universe]] {
            assert_eq!(sources(&noble(), &files).expect("find the archive"), "x://u noble main universe\n");
        }
    }

    #[test]
    fn custom_mirror_is_debian_and_uses_its_keyring() {
        let options = BuildOptions {
            mirror: Some("x://mirror".into()),
            keyring: Some("/keys.gpg".into()),
            ..BuildOptions::default()
        };
        let list = Distribution::for_native(&options).sources_list(&options, &[]).expect("build the sources list");
        assert_eq!(list, "deb [signed-by=/keys.gpg] x://mirror trixie main\n");
    }
}
