//! The flags `--volume`, `--mount` and `--tmpfs`, and the paths in a specification file that mean the same.

use clap::Args;
use pollux_api::spec::{HostFiles, MountRequest, MountSource, Native, WritablePaths, host_volume_name};
use pollux_storage::volume::Volume;
use std::path::{Path, PathBuf};

#[derive(Args, Clone, PartialEq, Debug, Default)]
#[command(next_help_heading = "Mounts")]
pub struct MountArgs {
    /// Mount a named volume, a directory or a file of this machine (./PATH), or a volume's image (FILE.img)
    #[arg(short, long, value_name = "[SOURCE:]/TARGET[:ro][,size=SIZE]", value_parser = MountRequest::parse_volume)]
    volume: Vec<MountRequest>,
    /// The same in Docker's long syntax
    #[arg(long, value_name = "type=TYPE,source=SOURCE,target=/TARGET", value_parser = MountRequest::parse_mount)]
    mount: Vec<MountRequest>,
    /// Mount an empty directory in memory
    #[arg(long, value_name = "/TARGET[:OPTIONS]", value_parser = MountRequest::parse_tmpfs)]
    tmpfs: Vec<MountRequest>,
}

/// Whether `text`, which is not yet known to be a path, names the image of a volume.
pub fn is_image_name(text: &str) -> bool {
    text.ends_with(".img") || text.ends_with(".volume")
}

fn is_image(path: &Path) -> bool {
    (!path.is_dir() && is_image_name(&path.to_string_lossy())) || (path.is_file() && Volume::open(path).is_ok())
}

fn volume_name(path: &Path) -> String {
    host_volume_name("host", path)
}

/// Returns the image in which a foreground workload keeps the volume for a path of the host.
pub fn image_beside(path: &Path) -> PathBuf {
    path.with_added_extension("volume")
}

impl MountArgs {
    /// Replaces the mounts of the kinds that the flags have. Relative paths start at `directory`. Fails with the reason if
    /// a mount needs access to the host.
    pub fn apply(self, native: &mut Native, directory: &Path) -> Result<(), String> {
        let mut requests = [self.volume, self.mount, self.tmpfs].concat();
        if requests.is_empty() {
            return Ok(());
        }
        if !native.containers.is_empty() {
            return Err("the flags cannot say which container is meant".into());
        }
        for request in &mut requests {
            match &request.source {
                MountSource::Named(name) if is_image_name(name) => request.source = MountSource::Image(name.into()),
                MountSource::Host(path) if is_image(path) => request.source = MountSource::Image(path.clone()),
                _ => {}
            }
            request.resolve_path(directory);
            if let Some(what) = request.host_access() {
                return Err(format!("{what}, which a workload that moves between hosts cannot have"));
            }
        }
        let mut containers = native.all_containers();
        let container = &mut containers[0];
        let is_tmpfs = |request: &MountRequest| matches!(request.source, MountSource::Tmpfs(_));
        if requests.iter().any(is_tmpfs) {
            container.tmpfs.clear();
        }
        if !requests.iter().all(is_tmpfs) {
            container.binds.clear();
            native.volumes.clear();
        }
        let writable = WritablePaths::new(&requests);
        for request in requests {
            request.add_to(container, &mut native.volumes, &writable, &volume_name);
        }
        native.set_containers(containers);
        Ok(())
    }
}

/// Says where the data of each volume for a path of the host is: in a volume of the cluster, or in the foreground in an
/// image beside that path. A `source` that is a directory is such a path. All paths must be absolute.
pub fn place_host_volumes(native: &mut Native, is_foreground: bool) {
    for volume in &mut native.volumes {
        if volume.source.is_dir() {
            volume.host = Some(HostFiles::new(std::mem::take(&mut volume.source).components().collect()));
        }
        let Some(host) = volume.host.as_ref() else { continue };
        if !volume.has_no_source() {
            continue;
        }
        if is_foreground {
            volume.name = None;
            volume.source = image_beside(&host.path);
        } else if volume.name.is_none() {
            volume.name = Some(volume_name(&host.path));
        }
    }
}
