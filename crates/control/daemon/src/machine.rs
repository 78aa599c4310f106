//! A VM's machine, as the cluster keeps it: its file, and which files it is made of. Every host that has a replica has
//! these in the VM's folder, under the same names.

use pollux_image::fresh_disk_copy;
use pollux_trust::Token;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// The VM's file in its folder.
pub(crate) const VM_FILE: &str = "vm.toml";
/// Keys that are the cluster's to say.
const NOT_KEPT: [&str; 5] = ["name", "arbiter", "backup", "console", "forward"];
/// Why a token is no name of a switch here: each of the VM's hosts would show it.
const TOKEN_FOR_ALL: &str = "it names its switch by a token, which lets one host in, and the VM may run on any. Use one \
     on each host (POLLUX_TRUST=/var/lib/pollux/host/trust pollux trust join TOKEN), and say the switch's address here \
     (tcp:HOST:PORT)";
/// Keys that name a file that a start reads.
pub(crate) const BOOT_FILES: [&str; 3] = ["kernel", "initrd", "bios"];

/// Why a VM's file cannot be taken over.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// no such file, or no room
    #[error("cannot copy {path}: {source}")]
    Copy {
        /// What.
        path: PathBuf,
        /// The host's answer.
        source: io::Error,
    },
    /// not a VM's file
    #[error("{path} is not a VM file: {what}")]
    Form {
        /// Which.
        path: PathBuf,
        /// What is wrong.
        what: String,
    },
}

/// A file that only a start reads.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BootFile {
    /// Its name in the VM's folder.
    pub name: String,
    /// How long it is.
    pub bytes: u64,
}

/// One disk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Disk {
    /// Its name in the VM's folder; of a shared one the whole path.
    pub path: String,
    /// How large it is.
    pub bytes: u64,
    /// Whether all hosts reach one image.
    pub is_shared: bool,
    /// Whether the guest may not write.
    pub is_readonly: bool,
}

/// See the head of this file.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Machine {
    /// The VM's file, with names as in the VM's folder.
    pub toml: String,
    /// What a start reads.
    pub boot: Vec<BootFile>,
    /// Disks in order.
    pub disks: Vec<Disk>,
    /// Where the network cards are plugged in, as `pollux backup --net` takes it.
    pub nets: Vec<String>,
    /// How much a second is sent to a new backup at most, as `pollux backup --clone-bandwidth` takes it.
    #[serde(default)]
    pub clone_bandwidth: Option<String>,
}

impl Machine {
    /// Takes the VM over that `file` describes: copies what belongs to it into `folder`.
    pub fn import(file: &Path, folder: &Path) -> Result<Self, MachineError> {
        let copy_error = |path: &Path| {
            let path = path.to_owned();
            move |source| MachineError::Copy { path, source }
        };
        let form = |what: String| MachineError::Form { path: file.into(), what };
        let text = fs::read_to_string(file).map_err(copy_error(file))?;
        let mut table: Table = text.parse().map_err(|error: toml::de::Error| form(error.to_string()))?;
        let beside = file.parent().unwrap_or(Path::new("."));
        let mut machine = Self::default();
        NOT_KEPT.iter().for_each(|key| drop(table.remove(*key)));
        for net in table.get("net").and_then(Value::as_array).into_iter().flatten() {
            let said = |key: &str| net.get(key).and_then(Value::as_str).map(|at| format!("{key}={at}"));
            if net.get("switch").and_then(Value::as_str).is_some_and(Token::is_meant) {
                return Err(form(TOKEN_FOR_ALL.into()));
            }
            machine.nets.push(said("switch").or_else(|| said("tap")).unwrap_or_else(|| "none".into()));
        }
        for key in BOOT_FILES {
            let Some(Value::String(path)) = table.get_mut(key) else { continue };
            let from = beside.join(&*path);
            let bytes = fs::copy(&from, folder.join(key)).map_err(copy_error(&from))?;
            machine.boot.push(BootFile { name: key.into(), bytes });
            *path = key.into();
        }
        let disks = table.get_mut("disk").and_then(Value::as_array_mut);
        for (slot, disk) in disks.into_iter().flatten().enumerate() {
            let is = |key: &str, wanted: &Value| disk.get(key) == Some(wanted);
            let is_shared = is("mode", &Value::String("shared".into()));
            let is_readonly = is("readonly", &Value::Boolean(true));
            let Some(Value::String(path)) = disk.get_mut("path") else {
                return Err(form(format!("disk {slot} has no path")));
            };
            let from = beside.join(&*path);
            let name = format!("disk{slot}.img");
            let image = if is_shared {
                fs::canonicalize(&from).map_err(copy_error(&from))?
            } else {
                let copy = folder.join(&name);
                fresh_disk_copy(&from, &copy).map_err(copy_error(&from))?;
                copy
            };
            // A block device does not say how long it is, and its copy does.
            let bytes = fs::metadata(&image).map_err(copy_error(&image))?.len();
            *path = if is_shared { image.display().to_string() } else { name };
            machine.disks.push(Disk { path: path.clone(), bytes, is_shared, is_readonly });
        }
        machine.clone_bandwidth = table.get("clone-bandwidth").and_then(Value::as_str).map(ToOwned::to_owned);
        machine.toml = table.to_string();
        Ok(machine)
    }

    /// Writes the VM's file.
    pub fn write_file(&self, folder: &Path) -> io::Result<()> {
        fs::create_dir_all(folder)?;
        let file = folder.join(VM_FILE);
        if !fs::read_to_string(&file).is_ok_and(|text| text == self.toml) {
            fs::write(file, &self.toml)?;
        }
        Ok(())
    }

    /// The names of its files in the VM's folder.
    pub(crate) fn own_files(&self) -> impl Iterator<Item = &str> {
        let boot = self.boot.iter().map(|file| &*file.name);
        boot.chain(self.own_disks().map(|disk| &*disk.path))
    }

    fn own_disks(&self) -> impl Iterator<Item = &Disk> {
        self.disks.iter().filter(|disk| !disk.is_shared)
    }

    /// Makes the images that are not there, empty. Only for a backup, whose images a clone fills.
    pub fn make_images(&self, folder: &Path) -> io::Result<()> {
        for disk in self.own_disks() {
            let image = fs::OpenOptions::new().create(true).append(true).open(folder.join(&disk.path))?;
            if image.metadata()?.len() != disk.bytes {
                image.set_len(disk.bytes)?;
            }
        }
        Ok(())
    }

    /// A disk without which nothing can start in `folder`: nobody can make up what was on it.
    #[must_use]
    pub fn lost_disk(&self, folder: &Path) -> Option<&Disk> {
        let is_there =
            |disk: &&Disk| fs::metadata(folder.join(&disk.path)).is_ok_and(|found| found.len() == disk.bytes);
        self.own_disks().find(|disk| !is_there(disk))
    }

    /// What `folder` lacks for a start beside its disks, and another host has.
    pub fn missing<'a>(&'a self, folder: &'a Path) -> impl Iterator<Item = &'a BootFile> {
        let is_there = |file: &BootFile| {
            fs::metadata(folder.join(&file.name)).is_ok_and(|found| found.len() == file.bytes)
        };
        self.boot.iter().filter(move |file| !is_there(file))
    }

    /// The arguments of a `pollux backup` that tell it of disks and network cards.
    #[must_use]
    pub fn backup_arguments(&self, folder: &Path) -> Vec<OsString> {
        let mut arguments = Vec::new();
        for disk in &self.disks {
            let mut spec = folder.join(&disk.path).into_os_string();
            spec.push(if disk.is_shared { ",mode=shared" } else { "" });
            spec.push(if disk.is_readonly { ",readonly" } else { "" });
            arguments.extend(["--disk".into(), spec]);
        }
        self.nets.iter().for_each(|net| arguments.extend(["--net".into(), net.into()]));
        let bandwidth = self.clone_bandwidth.iter();
        bandwidth.for_each(|size| arguments.extend(["--clone-bandwidth".into(), size.into()]));
        let table = self.toml.parse::<Table>().unwrap_or_default();
        // Tasks are copies of a process, and memory in a file would not be copied.
        if table.get("strategy") == Some(&"journal".into()) && table.get("orbit") != Some(&true.into()) {
            arguments.extend(["--memory-folder".into(), folder.into()]);
        }
        arguments
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backup_of_a_journal_keeps_the_memory_in_its_folder() {
        let words = |toml: &str| {
            Machine { toml: toml.into(), ..Machine::default() }.backup_arguments(Path::new("/vm"))
        };
        assert_eq!(words("strategy = 'journal'"), ["--memory-folder", "/vm"]);
        assert!(words("").is_empty() && words("strategy = 'journal'\norbit = true").is_empty());
    }

    #[test]
    fn a_vm_that_is_taken_over_needs_nothing_but_its_folder_and_none_but_its_backup_gets_empty_images() {
        let [from, to, other] = [(); 3].map(|()| tempfile::tempdir().expect("a folder"));
        fs::write(from.path().join("Image"), b"kernel").expect("room");
        fs::write(from.path().join("root.img"), [7; 4096]).expect("room");
        fs::write(from.path().join("data.img"), [8; 512]).expect("room");
        let text = "name = 'old'\nkernel = 'Image'\nmemory = '64M'\narbiter = 'x'\nclone-bandwidth = '9M'\n[[disk]]\npath = 'root.img'\n\
                    [[disk]]\npath = 'data.img'\nmode = 'shared'\n[[net]]\nswitch = '10.0.0.1:9'\n[[net]]\n";
        fs::write(from.path().join("vm.toml"), text).expect("room");
        let machine = Machine::import(&from.path().join("vm.toml"), to.path()).expect("a VM");
        machine.write_file(to.path()).expect("room");
        let table: Table = fs::read_to_string(to.path().join(VM_FILE)).expect("there").parse().expect("TOML");
        assert_eq!(table["kernel"].as_str(), Some("kernel"));
        assert!(!table.contains_key("name") && !table.contains_key("arbiter"));
        assert_eq!(fs::read(to.path().join("disk0.img")).expect("copied"), [7; 4096]);
        assert_eq!((machine.missing(to.path()).count(), machine.lost_disk(to.path())), (0, None));
        machine.write_file(other.path()).expect("room");
        assert_eq!(machine.lost_disk(other.path()).map(|disk| &*disk.path), Some("disk0.img"));
        assert!(!other.path().join("disk0.img").exists(), "a start makes none");
        fs::write(other.path().join("disk0.img"), b"cut off").expect("room");
        assert!(machine.lost_disk(other.path()).is_some());
        machine.make_images(other.path()).expect("room");
        assert_eq!(machine.lost_disk(other.path()), None);
        assert!(!other.path().join("disk1.img").exists(), "a shared disk is where it is");
        assert_eq!(machine.missing(other.path()).map(|file| &*file.name).collect::<Vec<_>>(), ["kernel"]);
        let said = machine.backup_arguments(Path::new("/vms/x"));
        let said: Vec<_> = said.iter().map(|word| word.to_string_lossy()).collect();
        assert_eq!(said[..2], ["--disk", "/vms/x/disk0.img"]);
        assert!(said[3].ends_with("data.img,mode=shared"), "{said:?}");
        assert_eq!(said[4..8], ["--net", "switch=10.0.0.1:9", "--net", "none"]);
        assert_eq!(said[8..], ["--clone-bandwidth", "9M"]);
    }

    #[test]
    fn a_switch_that_is_named_by_a_token_is_refused_for_it_would_let_one_host_in() {
        let [from, to] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let file = from.path().join("vm.toml");
        fs::write(&file, "[[net]]\nswitch = 'pollux1-Bmhvc3Qt'\n").expect("room");
        let error = Machine::import(&file, to.path()).expect_err("a token").to_string();
        assert!(error.contains("pollux trust join TOKEN") && !error.contains("Bmhvc3Qt"), "{error}");
    }
}
