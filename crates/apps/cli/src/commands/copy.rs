//! `pollux cp` for a native workload. The library OS reads and writes the files, so the image needs no program for it.
//!
//! Source: Docker's reference, `docker container cp`.

mod download;
mod upload;

use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::primary_watch::PrimaryWatch;
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use pollux_api::{Error, ErrorCode, WorkloadInfo};
use pollux_libos::file_transfer::EntryKind;
use pollux_replica::file_session::FileSession;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The path that stands for a tar archive on standard input or output.
const ARCHIVE: &str = "-";

#[derive(Args, Clone, PartialEq, Eq, Debug, Default)]
pub struct CopyOptions {
    /// Keep the owners of the files, instead of giving them to the receiving user
    #[arg(short = 'a', long)]
    archive: bool,
    /// Copy what the source points to if it is a symbolic link
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// The container, if the workload has several
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
}

pub(super) struct NativeCopy<'a> {
    pub workload: &'a WorkloadInfo,
    pub user: &'a str,
    pub options: CopyOptions,
    pub global: &'a GlobalArgs,
}

/// What a destination path names.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Destination {
    Missing,
    Directory,
    /// With its path after symbolic links.
    Other(PathBuf),
}

/// Where the source of a copy goes.
#[derive(PartialEq, Eq, Debug)]
struct Target {
    path: PathBuf,
    /// The source is a directory of which only the contents are copied. `path` exists, and stays as it is.
    takes_contents: bool,
}

fn to_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Returns the name under which `source` is copied into a directory, or `None` if only its contents are.
fn source_name(source: &str) -> Option<&str> {
    source.trim_end_matches('/').rsplit('/').next().filter(|name| !["", ".", ".."].contains(name))
}

/// Applies Docker's rules for the destination.
fn choose_target(source: &str, is_directory: bool, to: &str, destination: Destination) -> Result<Target> {
    let path = match (destination, source_name(source)) {
        (Destination::Directory, Some(name)) => Path::new(to).join(name),
        (Destination::Directory, None) => return Ok(Target { path: to.into(), takes_contents: true }),
        (Destination::Other(_), _) if is_directory => bail!("a directory cannot replace a file"),
        (Destination::Other(path), _) => path,
        (Destination::Missing, _) if !is_directory && (to.ends_with('/') || to.ends_with("/.")) => {
            bail!("the destination directory does not exist")
        }
        (Destination::Missing, _) => Path::new(to).components().collect(),
    };
    Ok(Target { path, takes_contents: false })
}

/// Fails if the local destination `to` is a symbolic link. An earlier copy of a guest's link may have created it, so
/// following it would let the guest choose which of the user's files are replaced. A final slash still follows a link
/// to a directory, because a copy to such a path never creates a link.
pub(super) fn refuse_symlink(to: &Path) -> Result<()> {
    let Ok(target) = to.read_link() else { return Ok(()) };
    let message = format!("the destination {to:?} is a symbolic link to {target:?}");
    Err(invalid_argument(message, "remove the link; if it is your own, name its target or add a slash").into())
}

impl NativeCopy<'_> {
    /// `paths` are the sources and then the destination. Returns whether standard output has got an archive.
    pub(super) fn run(&self, paths: &[String]) -> Result<bool> {
        let name = &self.workload.name;
        if self.workload.primary.is_none() && self.workload.created_ms.is_some() {
            let message = format!("cannot copy the files of {name}: it is {}", self.workload.diagnosis.state);
            let hint =
                format!("run `pollux start {name}`, or read its volumes with `pollux volume cp @{name}:/PATH DIR`");
            return Err(Error::new(ErrorCode::WrongState, message).hint(hint).into());
        }
        let prefix = format!("{name}:");
        let (to, sources) = paths.split_last().context("no path is given")?;
        let has_archive = paths.iter().any(|path| path == ARCHIVE);
        ensure!(
            sources.len() == 1 || !has_archive,
            invalid_argument("`-` allows only one source", "copy each by itself")
        );
        let client = self.global.workload(name)?;
        let container = self.options.container.clone().or_else(pollux_agent::default_container);
        let mut session = FileSession::open(&client, container, self.user)?;
        let _watch = PrimaryWatch::start(&client, None, session.connection())?;
        for from in sources {
            // As in Docker, a path in the guest starts at its root.
            let in_guest =
                |path: &str| path.strip_prefix(&prefix).map(|path| format!("/{}", path.trim_start_matches('/')));
            let needs_directory = sources.len() > 1;
            match (in_guest(from), in_guest(to)) {
                (None, Some(to)) => self.upload(&mut session, from, &to, needs_directory),
                (Some(from), None) => self.download(&mut session, &from, to, needs_directory),
                _ => Err(invalid_argument("both paths are on the same side", "write one of them as NAME:PATH").into()),
            }
            .with_context(|| format!("cannot copy {from} to {to}"))?;
        }
        Ok(to == ARCHIVE)
    }

    fn upload(&self, session: &mut FileSession, from: &str, to: &str, needs_directory: bool) -> Result<()> {
        let destination = match session.stat(to, true)? {
            None => Destination::Missing,
            Some(entry) if entry.kind == EntryKind::Directory => Destination::Directory,
            Some(entry) => Destination::Other(to_path(&entry.path).into()),
        };
        ensure!(destination == Destination::Directory || (!needs_directory && from != ARCHIVE), NO_DIRECTORY);
        if from == ARCHIVE {
            return upload::send_archive(session, std::io::stdin().lock(), Path::new(to));
        }
        let source = if self.options.follow_link { std::fs::canonicalize(from)? } else { from.into() };
        let target = choose_target(from, source.symlink_metadata()?.is_dir(), to, destination)?;
        upload::send_tree(session, &source, &target, self.options.archive)
    }

    fn download(&self, session: &mut FileSession, from: &str, to: &str, needs_directory: bool) -> Result<()> {
        let source = session.stat(from, self.options.follow_link)?;
        let source = source.ok_or_else(|| Error::new(ErrorCode::NotFound, "No such file or directory"))?;
        if source.kind == EntryKind::Special {
            let error = Error::new(ErrorCode::Failed, "it is a device, a socket or a generated file");
            return Err(error.hint("read it with `pollux exec`").into());
        }
        if to == ARCHIVE {
            let name = Path::new(source_name(from).unwrap_or("."));
            return download::write_archive(session, &source, name, std::io::stdout().lock());
        }
        refuse_symlink(Path::new(to))?;
        let destination = match std::fs::canonicalize(to) {
            Ok(path) if path.is_dir() => Destination::Directory,
            Ok(path) => Destination::Other(path),
            Err(error) if error.kind() == ErrorKind::NotFound => Destination::Missing,
            Err(error) => return Err(error.into()),
        };
        ensure!(destination == Destination::Directory || !needs_directory, NO_DIRECTORY);
        let target = choose_target(from, source.kind == EntryKind::Directory, to, destination)?;
        download::write_tree(session, &source, &target, self.options.archive)
    }
}

const NO_DIRECTORY: &str = "the destination is not a directory";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_follows_dockers_rules() {
        let file = || Destination::Other("/real".into());
        for (source, is_directory, to, destination, expected) in [
            ("a/f", false, "/new", Destination::Missing, Some("/new")),
            ("a/f", false, "/new/", Destination::Missing, None),
            ("a/f", false, "/link", file(), Some("/real")),
            ("a/f", false, "/dir", Destination::Directory, Some("/dir/f")),
            ("a/d/", true, "/new/", Destination::Missing, Some("/new")),
            ("a/d/.", true, "/new", Destination::Missing, Some("/new")),
            ("a/d", true, "/link", file(), None),
            ("a/d/", true, "/dir", Destination::Directory, Some("/dir/d")),
            ("a/d/.", true, "/dir", Destination::Directory, Some("/dir")),
        ] {
            let target = choose_target(source, is_directory, to, destination).ok();
            assert_eq!(target.as_ref().and_then(|target| target.path.to_str()), expected, "{source} {to}");
        }
    }
}
