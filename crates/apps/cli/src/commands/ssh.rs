//! `pollux vm ssh` and `pollux cp`: run the host's `ssh` and `scp` against a guest's published port 22.
//!
//! All guests with published ports share the host's address, so host keys are stored under the VM's name.
//! The known hosts are in the image cache.

use super::copy::{CopyOptions, NativeCopy};
use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use anyhow::{Result, ensure};
use clap::Args;
use pollux_api::spec::MachineKind;
use pollux_api::{Error, ErrorCode};
use pollux_replica::ErrorExt;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const DEFAULT_HOST: &str = "127.0.0.1";
const DEFAULT_PORT: u16 = 2222;

#[derive(Args, Debug)]
pub struct SshOptions {
    /// The address at which the port is published
    #[arg(long = "address", value_name = "HOST", default_value = DEFAULT_HOST)]
    host: String,
    /// The published port for the guest's port 22 (`-p 127.0.0.1:2222:22`)
    #[arg(long, default_value_t = DEFAULT_PORT)]
    port: u16,
    /// A private key [default: those that ssh uses]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// The user in the guest
    #[arg(long, default_value = "root")]
    user: String,
    /// The image cache, which has the known host keys [default: the user's cache directory]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct SshArgs {
    #[command(flatten)]
    options: SshOptions,
    /// The VM
    name: String,
    /// The command to run [default: a shell]
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

#[derive(Args, Debug)]
pub struct CpArgs {
    #[command(flatten)]
    options: SshOptions,
    #[command(flatten)]
    native: CopyOptions,
    /// Copy directories of a VM too, as is always done for a native workload
    #[arg(short)]
    recursive: bool,
    /// Print no progress
    #[arg(short, long)]
    quiet: bool,
    /// The sources and the destination: NAME:PATH is in the guest, DIR/. is the contents of DIR, and - is a tar archive
    #[arg(num_args = 2.., required = true)]
    paths: Vec<String>,
}

fn key_dir(cache: Option<&Path>) -> PathBuf {
    cache.map_or_else(pollux_image::default_cache, Path::to_owned).join("ssh")
}

/// Builds a command with the options that ssh and scp share. `port_flag` is the program's flag for the port.
fn command(program: &str, port_flag: &str, options: &SshOptions, name: &str) -> Result<Command> {
    ensure!(
        !name.is_empty() && !name.starts_with('-') && !name.contains(char::is_whitespace),
        invalid_argument(format!("invalid VM name {name:?}"), "`pollux ls` lists the names")
    );
    let key_dir = key_dir(options.cache.as_deref());
    let mut command = Command::new(program);
    command.args([port_flag, &options.port.to_string()]);
    command.arg("-o").arg(format!("HostKeyAlias={name}"));
    // Trust on first use.
    command.args(["-o", "StrictHostKeyChecking=accept-new", "-o", "CheckHostIP=no"]);
    if fs::DirBuilder::new().recursive(true).mode(0o700).create(&key_dir).is_ok() {
        let known_hosts = key_dir.join("known_hosts");
        command.arg("-o").arg(format!("UserKnownHostsFile=\"{}\"", known_hosts.display()));
    }
    if let Some(key) = &options.key {
        command.arg("-i").arg(key);
    }
    Ok(command)
}

fn run(mut command: Command, program: &str) -> Result<u8> {
    let status = command.status().map_err(|error| {
        Error::from_chain(&error).context(format!("cannot run {program}")).hint("install openssh-client")
    })?;
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(pollux_replica::exit::FAILED))
}

fn is_native(name: &str, global: &GlobalArgs) -> bool {
    global.client().workload(name).and_then(|vm| vm.info()).is_ok_and(|vm| vm.kind == MachineKind::Native)
}

/// Rejects `--json` and native workloads (which are not VMs). An unknown name is allowed, because ssh needs only the
/// published port.
fn check_target(name: &str, global: &GlobalArgs) -> Result<()> {
    let refuse = |cause: &str| Error::new(ErrorCode::Unsupported, format!("cannot use ssh with {name}: {cause}"));
    if is_native(name, global) {
        return Err(refuse("it is a native workload").hint("use `pollux exec`").into());
    }
    if global.json {
        return Err(refuse("ssh has no JSON output").hint("leave out --json").into());
    }
    Ok(())
}

pub fn ssh(args: SshArgs, global: &GlobalArgs) -> Result<u8> {
    check_target(&args.name, global)?;
    let mut command = command("ssh", "-p", &args.options, &args.name)?;
    command.arg(format!("{}@{}", args.options.user, args.options.host)).args(args.command);
    run(command, "ssh")
}

pub fn cp(args: CpArgs, global: &GlobalArgs) -> Result<u8> {
    let (name, paths) = scp_paths(&args.paths, &args.options)?;
    let workload = global.workload(&name).and_then(|workload| workload.info());
    if let Some(workload) = workload.as_ref().ok().filter(|workload| workload.kind == MachineKind::Native) {
        let SshOptions { host, port, key, user, cache } = &args.options;
        ensure!(
            (host.as_str(), *port, key, cache) == (DEFAULT_HOST, DEFAULT_PORT, &None, &None),
            invalid_argument(
                format!("cannot use ssh with {name}: it is a native workload"),
                "leave out --address, --port, --key and --cache"
            )
        );
        let has_printed = NativeCopy { workload, user, options: args.native.clone(), global }.run(&args.paths)?;
        if global.json && !has_printed {
            println!("{}", serde_json::json!({ "copied": args.paths.len() - 1 }));
        }
        return Ok(0);
    }
    // Only a VM with an explicit address need not be known here.
    if args.options.host == DEFAULT_HOST && args.options.port == DEFAULT_PORT {
        workload?;
    }
    global.require_local()?;
    check_target(&name, global)?;
    ensure!(
        args.native == CopyOptions::default() && args.paths.iter().all(|path| path != "-"),
        invalid_argument(format!("cannot use -a, -L or `-` with {name}: it is a VM"), "run tar with `pollux vm ssh`")
    );
    let mut command = command("scp", "-P", &args.options, &name)?;
    if args.quiet {
        command.arg("-q");
    }
    if args.recursive {
        command.arg("-r");
    }
    command.arg("--").args(paths);
    run(command, "scp")
}

/// Returns the VM that `paths` name, and the paths in scp's syntax.
fn scp_paths(paths: &[String], options: &SshOptions) -> Result<(String, Vec<String>)> {
    let mut name = None;
    let mut args = Vec::new();
    for path in paths {
        // A colon after a slash is part of a file name.
        match path.split_once(':').filter(|(host, _)| !host.is_empty() && !host.contains('/')) {
            Some((host, guest_path)) => {
                ensure!(
                    name.as_deref().is_none_or(|n| n == host),
                    invalid_argument("the paths name several VMs", "copy through the host")
                );
                name = Some(host.to_owned());
                args.push(format!("{}@{}:{guest_path}", options.user, options.host));
            }
            None if path.contains(':') || path.starts_with('-') => args.push(format!("./{path}")),
            None => args.push(path.clone()),
        }
    }
    Ok((name.ok_or_else(|| invalid_argument("no path is in a VM", "write such a path as NAME:PATH"))?, args))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(cache: &Path) -> SshOptions {
        SshOptions { host: "h".into(), port: 2222, key: None, user: "root".into(), cache: Some(cache.into()) }
    }

    #[test]
    fn host_key_is_stored_under_the_vm_name() {
        let key_dir = tempfile::tempdir().expect("create a temporary directory");
        let command = command("ssh", "-p", &options(key_dir.path()), "db").expect("build the ssh command");
        let args: Vec<_> = command.get_args().map(|arg| arg.to_string_lossy().into_owned()).collect();
        assert!(args.contains(&"HostKeyAlias=db".into()) && args.contains(&"2222".into()), "{args:?}");
        assert!(args.iter().any(|arg| arg.contains("known_hosts")), "{args:?}");
        for bad in ["", "-oProxyCommand=x", "a b"] {
            assert!(super::command("ssh", "-p", &options(key_dir.path()), bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn copy_involves_one_vm_and_no_path_becomes_an_option() {
        let options = options(Path::new("/nowhere"));
        let convert = |paths: &[&str]| scp_paths(&paths.iter().map(|p| (*p).to_owned()).collect::<Vec<_>>(), &options);
        let (name, args) = convert(&["db:/etc/hosts", "here"]).expect("convert a copy from the guest");
        assert_eq!((name.as_str(), args), ("db", vec!["root@h:/etc/hosts".to_owned(), "here".into()]));
        assert_eq!(convert(&["-x", "db:"]).expect("convert a path that looks like an option").1, ["./-x", "root@h:"]);
        assert_eq!(
            convert(&["./a:b", "db:c"]).expect("convert a local path with a colon").1,
            ["./a:b".replace("./", "././"), "root@h:c".into()]
        );
        assert!(convert(&["a", "b"]).is_err() && convert(&["a:x", "b:y"]).is_err());
    }
}
