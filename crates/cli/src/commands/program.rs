//! A program in place of a VM: what `run --native` and `record --native` have in common.
//!
//! What runs, and as whom, is said in three places: in the root image, as container images have it, in the VM file, and by
//! flags. The later one wins; variables are added up.

use super::build;
use crate::config::{DiskSpec, Vm, VmArgs};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use pollux_image::{Words, rootfs};
use pollux_libos::{Card, Setup, Volume};
use pollux_riscv::DeviceConfig;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// What programs find in their environment, unless something else is said.
const ENVIRONMENT: [&str; 3] =
    ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C.UTF-8", "TERM=xterm"];
/// The library that a Java virtual machine is, and where it takes options from.
const JVM: &str = "libjvm.so";
const JVM_OPTIONS: &str = "JAVA_TOOL_OPTIONS";

/// `--native`, and the program behind `--`.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Programs without a kernel (--native)")]
pub struct NativeArgs {
    /// Run an x86-64 Linux program on the host's own CPU, without a kernel under it: PROGRAM and its arguments stand
    /// behind `--`, in the VM file, or in the root image
    #[arg(long)]
    pub native: bool,
    /// Write the program's system calls down on the standard error
    #[arg(long)]
    pub trace: bool,
    /// The program for --native, and its arguments; behind what the image begins with
    #[arg(last = true, value_name = "PROGRAM")]
    pub command: Vec<OsString>,
}

impl NativeArgs {
    /// Whether a program is to run, and no kernel. What makes no sense then, or otherwise, is refused.
    pub fn is_meant(&self, args: &VmArgs) -> Result<bool> {
        let is_native = self.native || args.native;
        let is_used = self.trace
            || !self.command.is_empty()
            || !args.command.is_empty()
            || !args.entrypoint.is_empty()
            || [&args.root, &args.workdir].into_iter().any(Option::is_some)
            || args.user.is_some()
            || args.cpu.is_some()
            || !args.env.is_empty();
        ensure!(
            is_native || !is_used,
            "a program and what it finds around it are for --native (`native = true` in a VM file)"
        );
        Ok(is_native)
    }

    /// What a VM without a name is called after.
    pub fn name(&self) -> Option<String> {
        let name = Path::new(self.command.first()?).file_name()?.to_str()?;
        pollux_arbiter::validate_name(name).is_ok().then(|| name.to_owned())
    }
}

/// The root file system as an archive.
fn read_root(root: Option<&Path>, program: &Path) -> Result<Vec<u8>> {
    match root {
        Some(path) if path.is_dir() => Ok(rootfs::pack_directory(path)?),
        Some(path) => build::read_boot_file(path, "root image"),
        None => {
            ensure!(
                program.is_file(),
                "there is no program {}; --root names the folder or archive that it is in",
                program.display()
            );
            Ok(rootfs::pack_program(program)?)
        }
    }
}

/// A file's path from the root on, without detours through folders that the archive will not have.
fn whole(file: &Path) -> Result<PathBuf> {
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let name = file.file_name().with_context(|| format!("{} is no program", file.display()))?;
    let folder = folder.canonicalize().with_context(|| format!("there is no folder {}", folder.display()))?;
    Ok(folder.join(name))
}

/// The disks that have folders of the program's.
fn volumes(vm: &Vm) -> Vec<Volume> {
    let volume = |(slot, disk): &(u8, DiskSpec)| {
        let DeviceConfig::Block { bytes, .. } = vm.machine.devices.get(usize::from(*slot))? else {
            return None;
        };
        Some(Volume { slot: *slot, bytes: *bytes, at: disk.at.clone()?.into_bytes() })
    };
    vm.disks.iter().filter_map(volume).collect()
}

/// The name of a variable.
fn name(entry: &str) -> &str {
    entry.split('=').next().unwrap_or_default()
}

/// Refuses what is no variable, before a program misses it.
pub fn check_env(env: &[String]) -> Result<()> {
    let wrong = env.iter().find(|entry| name(entry).is_empty() || !entry.contains('='));
    wrong.map_or(Ok(()), |entry| bail!("--env {entry:?}: write NAME=VALUE"))
}

/// Lays variables over others.
fn add(env: &mut Vec<String>, more: impl IntoIterator<Item = String>) {
    for entry in more {
        env.retain(|old| name(old) != name(&entry));
        env.push(entry);
    }
}

/// The program with its arguments: behind what the image or the VM file begins with stand the words of the command line,
/// or else those of the VM file, or else the image's.
fn words(command: &[OsString], args: &VmArgs, image: &Words) -> Vec<OsString> {
    let os = |words: &[String]| words.iter().map(OsString::from).collect::<Vec<_>>();
    let is_own = !args.entrypoint.is_empty();
    let mut words = os(if is_own { &args.entrypoint } else { &image.entrypoint });
    words.extend(match () {
        () if !command.is_empty() => command.to_vec(),
        () if !args.command.is_empty() || is_own => os(&args.command),
        () => os(&image.command),
    });
    words
}

/// Java's compiler gets no turn beside a program that computes: it is told to compile where code is called.
fn help_jvm(root: &[u8], env: &mut Vec<String>) {
    if !pollux_image::has_file(root, JVM) {
        return;
    }
    let old = env.iter().find_map(|entry| entry.strip_prefix(JVM_OPTIONS)?.strip_prefix('='));
    if old.is_some_and(|options| options.contains("batch") || options.contains("BackgroundCompilation")) {
        return;
    }
    let options = old.map_or_else(|| "-Xbatch".to_owned(), |old| format!("-Xbatch {old}"));
    add(env, [format!("{JVM_OPTIONS}={options}")]);
    tracing::info!("the image has a Java virtual machine, which is given -Xbatch ({JVM_OPTIONS})");
}

/// The build sheet of the machine that `vm` describes, for a program and its arguments.
pub fn setup(command: &[OsString], vm: &Vm) -> Result<Setup> {
    let args = &vm.args;
    ensure!(
        args.disk.is_empty() && args.kernel.is_none() && args.bios.is_none(),
        "a machine that runs a program has no disks and no kernel; --volume keeps a folder on a disk image"
    );
    ensure!(!args.orbit, "--orbit is for VMs with a kernel: a program without one has no port for tasks");
    check_env(&args.env)?;
    let (root, words, image) = match &args.root {
        Some(path) => {
            let root = read_root(Some(path), Path::new(""))?;
            let image = Words::of(&root);
            (root, words(command, args, &image), image)
        }
        None => {
            let mut words = words(command, args, &Words::default());
            let program = words.first_mut().context(NO_PROGRAM)?;
            *program = whole(Path::new(program))?.into_os_string();
            (read_root(None, Path::new(program))?, words, Words::default())
        }
    };
    ensure!(!words.is_empty(), NO_PROGRAM);
    let mut env = ENVIRONMENT.map(str::to_owned).to_vec();
    add(&mut env, image.env);
    add(&mut env, args.env.iter().cloned());
    help_jvm(&root, &mut env);
    let net = vm.machine.devices.iter().enumerate().find_map(|(slot, device)| match device {
        DeviceConfig::Net { mac } => Some(Card { slot: slot as u8, mac: *mac, address: None }),
        _ => None,
    });
    let folder = args.workdir.clone().unwrap_or_else(|| image.workdir.into());
    Ok(Setup {
        root: Arc::new(root),
        args: words.into_iter().map(OsString::into_vec).collect(),
        env: env.into_iter().map(String::into_bytes).collect(),
        folder: folder.into_os_string().into_vec(),
        user: args.user.clone().unwrap_or(image.user).into_bytes(),
        epoch_ns: vm.machine.rtc_base_ns,
        seed: vm.machine.rng_seed,
        hostname: vm.name.clone().into_bytes(),
        memory_max: vm.machine.ram_bytes,
        net,
        is_terminal: std::io::stdin().is_terminal() && std::io::stdout().is_terminal(),
        volumes: volumes(vm),
    })
}

const NO_PROGRAM: &str =
    "there is no program to run: name one behind `--`, or as `command` in the VM file (the image names none)";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_win_over_the_vm_file_and_that_over_the_image() {
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let image = Words { entrypoint: list("entry"), command: list("server --all"), ..Words::default() };
        let file = |entrypoint, command| VmArgs {
            entrypoint: list(entrypoint),
            command: list(command),
            ..VmArgs::default()
        };
        for (flags, args, meant) in [
            ("", file("", ""), "entry server --all"),
            ("cli", file("", ""), "entry cli"),
            ("", file("", "server -1"), "entry server -1"),
            ("cli", file("", "server -1"), "entry cli"),
            ("", file("own", ""), "own"),
            ("-x", file("own", "y"), "own -x"),
        ] {
            let flags: Vec<OsString> = list(flags).into_iter().map(OsString::from).collect();
            let meant: Vec<OsString> = list(meant).into_iter().map(OsString::from).collect();
            assert_eq!(words(&flags, &args, &image), meant);
        }
        let mut env = list("A=1 B=2");
        add(&mut env, list("A=3 C="));
        assert_eq!(env, list("B=2 A=3 C="));
        assert!(check_env(&env).is_ok() && check_env(&list("A")).is_err() && check_env(&list("=1")).is_err());
    }
}
