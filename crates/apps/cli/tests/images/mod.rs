//! Container images: `archives` imports them, `registry` pulls them from Debian's registry, `faults` from one that
//! misbehaves, `cluster` runs them protected, `mounts` with volumes and files of the host, and `compose` and `stacks` from
//! Compose files. `engines` takes images and volumes from Docker and Podman.

mod archives;
mod cluster;
mod compose;
mod engines;
mod faults;
mod mounts;
mod registry;
mod stacks;

use crate::common::cluster::Cluster;
use crate::common::{ErrorCode, command, json_error};
use serde_json::{Value, json};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const PASSWORD: &str = "hunter2-secret";
/// `user:PASSWORD` in Base64.
const LOGIN: &str = "dXNlcjpodW50ZXIyLXNlY3JldA==";

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", pollux_fs::digest(bytes))
}

/// Builds a tar archive from names and contents. Content that starts with `->` makes a symbolic link.
fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, bytes) in files {
        let mut header = tar::Header::new_gnu();
        let target = bytes.strip_prefix(b"->");
        let content = if target.is_some() { &[][..] } else { bytes };
        // The library would refuse a name with `..`.
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_mode(0o755);
        header.set_size(content.len() as u64);
        if let Some(target) = target {
            header.set_entry_type(tar::EntryType::Symlink);
            header.set_link_name_literal(target).expect("set the link's target");
        }
        header.set_cksum();
        builder.append(&header, content).expect("append the file");
    }
    builder.into_inner().expect("finish the archive")
}

fn descriptor(media_type: &str, blob: &[u8]) -> Value {
    json!({ "mediaType": media_type, "digest": digest(blob), "size": blob.len() })
}

/// An OCI image.
#[derive(Clone)]
struct Image {
    manifest: Vec<u8>,
    /// The configuration, and then the layers.
    blobs: Vec<Vec<u8>>,
}

impl Image {
    fn new(layers: &[Vec<u8>], config: &Value) -> Self {
        Self::with_compression(layers, config, &["+gzip", "+zstd"])
    }

    /// The layers get the suffixes of the media type in `formats` in turn. An empty one stands for no compression.
    fn with_compression(layers: &[Vec<u8>], config: &Value, formats: &[&str]) -> Self {
        let rootfs = json!({ "type": "layers", "diff_ids": Vec::from_iter(layers.iter().map(|layer| digest(layer))) });
        let config = json!({ "architecture": "amd64", "os": "linux", "config": config, "rootfs": rootfs });
        let mut blobs = vec![config.to_string().into_bytes()];
        let mut entries = Vec::new();
        for (layer, format) in layers.iter().zip(formats.iter().copied().cycle()) {
            let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            let blob = match format {
                "" => layer.clone(),
                "+gzip" => gzip.write_all(layer).and_then(|()| gzip.finish()).expect("compress the layer"),
                _ => ruzstd::encoding::compress_to_vec(&layer[..], ruzstd::encoding::CompressionLevel::Fastest),
            };
            entries.push(descriptor(&format!("application/vnd.oci.image.layer.v1.tar{format}"), &blob));
            blobs.push(blob);
        }
        let config = descriptor("application/vnd.oci.image.config.v1+json", &blobs[0]);
        let manifest = json!({ "schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": entries });
        Self { manifest: manifest.to_string().into_bytes(), blobs }
    }

    /// An image whose program prints its arguments, its user and `$SAID`, which is `said`, and exits with status 5.
    fn of_tool(dir: &Path, said: &str) -> Self {
        let tool = std::fs::read(crate::exec::root(dir).join("tool")).expect("read the test program");
        let lower = archive(&[("opt/tool", &tool), ("opt/old/x", b"x"), ("opt/gone", b"y"), ("bin", b"->opt")]);
        let upper = archive(&[("opt/old/new", b"n"), ("opt/old/.wh..wh..opq", b""), ("opt/.wh.gone", b"")]);
        let config = json!({
            "User": "7:8", "Env": [format!("SAID={said}"), "PATH=/bin"], "Entrypoint": ["tool"], "Cmd": ["cmd"],
            "WorkingDir": "/opt", "Volumes": { "/data": {} }, "Healthcheck": { "Test": ["CMD", "tool"] },
        });
        Self::new(&[lower, upper], &config)
    }

    /// Returns the image in the format of `skopeo copy … oci-archive:`.
    fn oci_archive(&self) -> Vec<u8> {
        let index = json!({ "manifests": [descriptor(MANIFEST_TYPE, &self.manifest)] }).to_string();
        let name = |blob: &[u8]| format!("blobs/{}", digest(blob).replace(':', "/"));
        let blobs = Vec::from_iter(self.blobs.iter().chain([&self.manifest]).map(|blob| (name(blob), blob)));
        let files = blobs.iter().map(|(name, blob)| (&name[..], &blob[..])).chain([("index.json", index.as_bytes())]);
        archive(&Vec::from_iter(files))
    }
}

/// A user with an image cache and a Docker configuration of its own.
struct User {
    temp: tempfile::TempDir,
    env: Vec<(&'static str, String)>,
}

impl User {
    fn new() -> Self {
        Self { temp: tempfile::tempdir().expect("create a temporary directory"), env: Vec::new() }
    }

    fn dir(&self) -> &Path {
        self.temp.path()
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.dir().join(name);
        std::fs::create_dir_all(path.parent().expect("the path has a parent")).expect("create the directory");
        std::fs::write(&path, content).map(|()| path).expect("write the file")
    }

    fn log_in(&self, registry: &str, login: &str) {
        self.write("docker/config.json", json!({ "auths": { registry: { "auth": login } } }).to_string());
    }

    /// Runs `command` with the words of `args`, and checks that it does not reveal the login.
    fn run_with(&self, mut command: Command, args: &str) -> Output {
        command.env("XDG_CACHE_HOME", self.dir().join("cache")).env("DOCKER_CONFIG", self.dir().join("docker"));
        // The engines of this machine may have images and volumes with the names that the tests use.
        command.env("POLLUX_ENGINE", "none");
        // A loopback registry needs no proxy.
        command
            .env("ALL_PROXY", "http://127.0.0.1:1")
            .env_remove("NO_PROXY")
            .env_remove("no_proxy")
            .envs(self.env.clone())
            .current_dir(self.dir());
        let output = command.args(args.split(' ')).output().expect("run the command");
        let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
        assert!(!text.contains(PASSWORD) && !text.contains(LOGIN), "{args}: {text}");
        output
    }

    /// Runs a command on a host of `cluster`, where it must succeed. Returns its standard output and its standard error.
    #[track_caller]
    fn run_on(&self, cluster: &Cluster, host: usize, args: &str) -> String {
        let output = self.run_with(cluster.command(host), args);
        assert!(output.status.success(), "{args}: {output:?}");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Runs a command on a host of `cluster`, where it must fail with `cause`.
    #[track_caller]
    fn fail_on(&self, cluster: &Cluster, host: usize, args: &str, cause: &str) {
        let output = self.run_with(cluster.command(host), args);
        assert!(
            !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(cause),
            "{args}: {output:?}"
        );
    }

    /// Runs a command that must exit with `status`, and returns the last line of its output.
    #[track_caller]
    fn expect(&self, status: i32, args: &str) -> String {
        let output = self.run_with(command(self.dir()), args);
        assert_eq!(output.status.code(), Some(status), "{args}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).lines().last().unwrap_or_default().into()
    }

    /// Runs a command that must fail with `code` and with `cause` in its message.
    #[track_caller]
    fn expect_error(&self, args: &str, code: ErrorCode, cause: &str) {
        let output = self.run_with(command(self.dir()), &format!("--json {args}"));
        let error = json_error(&output.stderr).unwrap_or_else(|| panic!("{args}: {output:?}"));
        assert!(error.code == code && error.message.contains(cause), "{args}: {error:?}");
    }

    /// The names of the files in a directory of the image store.
    fn stored_files(&self, directory: &str) -> Vec<String> {
        let entries = self.dir().join("cache/pollux/containers").join(directory).read_dir().expect("list the store");
        entries.map(|entry| entry.expect("read the entry").file_name().to_string_lossy().into_owned()).collect()
    }
}
