//! `pollux cp` for a native workload: streams an archive to or from the guest's `tar`, as `kubectl cp` does.
//!
//! Like scp, it follows symbolic links, and the files belong to the receiving user. A guest's archive is unpacked in a
//! temporary directory, and only the requested name leaves it.

use super::session::run_program;
use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use anyhow::{Context, Result, ensure};
use pollux_api::ExecRequest;
use std::io::{self, Read, Seek, Write};
use std::path::Path;

const NEEDS_RECURSIVE: &str = "it is a directory\nhint: add -r";

pub(super) struct NativeCopy<'a> {
    pub workload: &'a str,
    pub user: &'a str,
    pub recursive: bool,
    pub global: &'a GlobalArgs,
}

/// Returns the directory and the name of a path.
fn split(path: &str) -> Result<(&str, &str)> {
    let name = Path::new(path).file_name().and_then(|name| name.to_str());
    let parent = Path::new(path).parent().and_then(Path::to_str).filter(|parent| !parent.is_empty());
    Ok((parent.unwrap_or("."), name.with_context(|| format!("{path:?} does not end with a name"))?))
}

impl NativeCopy<'_> {
    /// `paths` are the sources and then the destination.
    pub(super) fn run(&self, paths: &[String]) -> Result<()> {
        let prefix = format!("{}:", self.workload);
        let (to, sources) = paths.split_last().context("no path is given")?;
        for from in sources {
            match (from.strip_prefix(&prefix), to.strip_prefix(&prefix)) {
                (None, Some(to)) => self.upload(from, to, sources.len() > 1 || to.ends_with('/')),
                (Some(from), None) => self.download(from, to, sources.len() > 1 || to.ends_with('/')),
                _ => Err(invalid_argument("both paths are on the same side", "write one of them as NAME:PATH").into()),
            }
            .with_context(|| format!("cannot copy {from} to {to}"))?;
        }
        Ok(())
    }

    fn tar(&self, args: &[&str], input: impl Read + Send + 'static, output: &mut dyn Write) -> Result<()> {
        let command = ["tar"].iter().chain(args).map(|arg| (*arg).into()).collect();
        run_program(
            self.workload,
            ExecRequest { command, user: Some(self.user.into()), ..Default::default() },
            input,
            output,
            self.global,
        )
    }

    fn is_guest_directory(&self, path: &str) -> bool {
        self.tar(&["-cf", "-", "-C", path, "--no-recursion", "."], io::empty(), &mut io::sink()).is_ok()
    }

    fn upload(&self, from: &str, to: &str, needs_directory: bool) -> Result<()> {
        let to = if to.is_empty() { "." } else { to };
        let (directory, name) =
            if needs_directory || self.is_guest_directory(to) { (to, split(from)?.1) } else { split(to)? };
        let mut builder = tar::Builder::new(tempfile::tempfile()?);
        builder.sparse(false);
        if Path::new(from).is_dir() {
            ensure!(self.recursive, NEEDS_RECURSIVE);
            builder.append_dir_all(name, from)?;
        } else {
            builder.append_path_with_name(from, name)?;
        }
        let mut archive = builder.into_inner()?;
        archive.rewind()?;
        self.tar(&["-xof", "-", "-C", directory], archive, &mut io::sink())
    }

    fn download(&self, from: &str, to: &str, needs_directory: bool) -> Result<()> {
        ensure!(self.recursive || !self.is_guest_directory(from), NEEDS_RECURSIVE);
        let (guest_directory, guest_name) = split(from)?;
        let (directory, name) = if needs_directory || Path::new(to).is_dir() { (to, guest_name) } else { split(to)? };
        let mut archive = tempfile::tempfile_in(directory)?;
        let unpacked = tempfile::tempdir_in(directory)?;
        self.tar(&["-chf", "-", "-C", guest_directory, &format!("./{guest_name}")], io::empty(), &mut archive)?;
        archive.rewind()?;
        tar::Archive::new(archive).unpack(&unpacked)?;
        let copy = unpacked.path().join(guest_name);
        // A later copy to this name would follow the link.
        ensure!(!copy.is_symlink(), "the guest has sent a symbolic link");
        Ok(std::fs::rename(copy, Path::new(directory).join(name))?)
    }
}
