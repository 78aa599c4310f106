//! A host's disk that can break: ext4 on a loop device, whose image is in memory. It needs root and e2fsprogs.
//!
//! Invariant: the file system is thawed and unmounted however this program exits. A process that waits for a frozen
//! file system cannot be killed.

use crate::process::{output_of, run_tool};
use anyhow::{Context, Result, ensure};
use pollux_testbed::wait_until;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{ErrorKind, PipeWriter};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

const SIZE_BYTES: u64 = 4 << 30;
/// With `discard`, the image returns the memory of deleted files.
const MOUNT_OPTIONS: &str = "loop,errors=remount-ro,noinit_itable,discard";
/// Takes the free space of a full disk.
const FILLER_NAME: &str = "filler";
/// The time between two stalls of a slow disk.
const THAW_DURATION: Duration = Duration::from_millis(20);
/// How long the kernel may take to release a loop device.
const DETACH_TIMEOUT: Duration = Duration::from_secs(30);
/// Runs when its input closes. `$0` is the mount point, and `$1` the tmpfs of the image.
const CLEANUP_SCRIPT: &str = r#"trap '' HUP INT TERM; cat; fsfreeze --unfreeze "$0"; umount --lazy "$0" "$1""#;

/// How long writes wait. Reads never do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskSpeed {
    Normal,
    /// The file system is frozen for this long, again and again.
    Slow(Duration),
    Hung,
}

pub struct Disk {
    // The fields are dropped in this order, because the cleanup starts when all copies of its pipe are closed.
    stall: Mutex<Option<Stall>>,
    mount: Mount,
    image: String,
    _cleanup: Cleanup,
}

/// The process that runs [`CLEANUP_SCRIPT`]. Dropping the value waits for it.
struct Cleanup(Child);

struct Mount {
    directory: PathBuf,
    cleanup_pipe: PipeWriter,
}

/// A thread that keeps a file system frozen. Dropping the value thaws it.
struct Stall {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Disk {
    /// Mounts an empty file system on `directory`, which is created.
    pub fn create(directory: &Path) -> Result<Self> {
        let image_directory = directory.with_extension("disk").display().to_string();
        let (reader, cleanup_pipe) = std::io::pipe()?;
        let mut command = Command::new("sh");
        command.args(["-c", CLEANUP_SCRIPT]).arg(directory).arg(&image_directory).process_group(0);
        command.stdin(reader).stdout(Stdio::null()).stderr(Stdio::null());
        let disk = Self {
            stall: Mutex::default(),
            mount: Mount { directory: directory.into(), cleanup_pipe },
            image: format!("{image_directory}/ext4.img"),
            _cleanup: Cleanup(command.spawn().context("cannot start sh")?),
        };
        run_tool("mount", &["--mkdir", "-t", "tmpfs", "-o", &format!("size={SIZE_BYTES}"), "tmpfs", &image_directory])?;
        File::create(&disk.image)?.set_len(SIZE_BYTES)?;
        run_tool("mkfs.ext4", &["-q", "-m", "0", "-E", "lazy_journal_init=1", &disk.image])?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> Result<()> {
        output_of(
            Command::new("mount").args(["--mkdir", "-o", MOUNT_OPTIONS, &self.image]).arg(&self.mount.directory),
        )?;
        Ok(())
    }

    fn lock_stall(&self) -> MutexGuard<'_, Option<Stall>> {
        self.stall.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_speed(&self, speed: DiskSpeed) -> Result<()> {
        let mut stall = self.lock_stall();
        if let Some(mut previous) = stall.take() {
            previous.finish()?;
        }
        let duration = match speed {
            DiskSpeed::Normal => return Ok(()),
            DiskSpeed::Slow(duration) => duration,
            DiskSpeed::Hung => Duration::MAX,
        };
        *stall = Some(Stall::start(self.mount.try_clone()?, duration)?);
        Ok(())
    }

    /// Allocates all free space.
    pub fn fill(&self) -> Result<()> {
        let filler = File::create(self.mount.directory.join(FILLER_NAME))?;
        match fallocate(&filler, FallocateFlags::empty(), 0, SIZE_BYTES) {
            // ext4 keeps what it has allocated until then.
            Ok(()) | Err(Errno::NOSPC) => Ok(()),
            Err(error) => Err(error).context("cannot fill a disk"),
        }
    }

    /// Reverses [`Self::fill`], if the disk is full.
    pub fn free_space(&self) -> Result<()> {
        let filler = self.mount.directory.join(FILLER_NAME);
        if filler.exists() {
            fs::remove_file(filler)?;
        }
        Ok(())
    }

    /// Makes ext4 react as it does to damage: it aborts its journal, and refuses all writes until [`Self::check`].
    pub fn make_read_only(&self) -> Result<()> {
        self.set_speed(DiskSpeed::Normal)?;
        let device = self.loop_device()?.context("the disk has no loop device")?;
        fs::write(format!("/sys/fs/ext4/{device}/trigger_fs_error"), "pollux-lab")?;
        let result = File::create(self.mount.directory.join(FILLER_NAME));
        let is_read_only = result.is_err_and(|error| error.kind() == ErrorKind::ReadOnlyFilesystem);
        ensure!(is_read_only, "cannot make {device} read-only: it still accepts writes");
        Ok(())
    }

    /// Repairs the file system as a boot does. The host must be off. Writes that were not synced may be lost.
    pub fn check(&self) -> Result<()> {
        output_of(Command::new("umount").arg(&self.mount.directory))?;
        wait_until(DETACH_TIMEOUT, || Ok(self.loop_device()?.is_none().then_some(())))
            .context("cannot check a disk: another mount namespace still has it")?;
        let output = Command::new("e2fsck").args(["-p", &self.image]).output().context("cannot start e2fsck")?;
        // With status 1, e2fsck has corrected errors.
        ensure!(matches!(output.status.code(), Some(0 | 1)), "cannot check a disk: {output:?}");
        self.mount()
    }

    /// Returns a name such as `loop0`.
    fn loop_device(&self) -> Result<Option<String>> {
        let path = run_tool("losetup", &["--noheadings", "--output=NAME", "--associated", &self.image])?;
        Ok(path.trim().strip_prefix("/dev/").map(String::from))
    }
}

impl Mount {
    fn try_clone(&self) -> Result<Self> {
        Ok(Self { directory: self.directory.clone(), cleanup_pipe: self.cleanup_pipe.try_clone()? })
    }

    fn freeze(&self) -> Result<()> {
        // On any other directory, fsfreeze would stop a file system of this machine.
        let is_mounted = self.directory.metadata()?.dev() != self.directory.join("..").metadata()?.dev();
        ensure!(is_mounted, "cannot freeze {}: it is not a mount point", self.directory.display());
        let mut command = Command::new("fsfreeze");
        // If this program is killed now, the cleanup must wait for the command.
        command.stdout(self.cleanup_pipe.try_clone()?);
        output_of(command.arg("--freeze").arg(&self.directory))?;
        Ok(())
    }

    fn thaw(&self) -> Result<()> {
        output_of(Command::new("fsfreeze").arg("--unfreeze").arg(&self.directory))?;
        Ok(())
    }
}

impl Stall {
    /// Returns when the file system is frozen. It is thawed briefly after each `duration`.
    fn start(mount: Mount, duration: Duration) -> Result<Self> {
        let (stop, stop_requests) = mpsc::channel();
        mount.freeze()?;
        let thread = std::thread::spawn(move || {
            loop {
                let request = stop_requests.recv_timeout(duration);
                mount.thaw()?;
                if request != Err(RecvTimeoutError::Timeout) {
                    return Ok(());
                }
                std::thread::sleep(THAW_DURATION);
                mount.freeze()?;
            }
        });
        Ok(Self { stop, thread: Some(thread) })
    }

    fn finish(&mut self) -> Result<()> {
        let Some(thread) = self.thread.take() else { return Ok(()) };
        // Only a thread that has failed is gone already, and its result has the cause.
        _ = self.stop.send(());
        thread.join().ok().context("the thread that freezes a disk has panicked")?
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        if let Err(error) = self.finish() {
            tracing::warn!("{error:#}");
        }
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        if let Err(error) = self.0.wait() {
            tracing::warn!("cannot unmount a disk: {error}");
        }
    }
}
