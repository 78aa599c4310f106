//! Debian's Podman with all its files in one directory, and a Compose project with PostgreSQL that runs under it.

use super::postgres::Session;
use super::{build_root, successful_output};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The project's name, and its image. The workload of its only service is `shop-db`, and its volume is `shop_rows`.
pub const PROJECT: &str = "shop";
pub const IMAGE: &str = "shop-postgres:1";
/// The name that Docker Compose would give the container.
pub const CONTAINER: &str = "shop-db-1";

/// Unlike the official image's entry point, this changes no owner and no mode. PostgreSQL refuses wrong ones.
const SCRIPT: &str = "export TZ=UTC PATH=$PATH:$(echo /usr/lib/postgresql/*/bin)
[ -e /data/PG_VERSION ] || { initdb -D /data -A trust -U postgres --locale=C --no-sync; echo 'host all all all trust' >> /data/pg_hba.conf; }
exec postgres -D /data -h ${ADDRESS:-0.0.0.0} -p ${PORT:-5432} -k /tmp";

/// An engine without images, containers and volumes. Its containers are removed on drop.
pub struct Podman {
    temp: tempfile::TempDir,
}

impl Podman {
    /// Needs root, `podman` and `runc`.
    pub fn new() -> Self {
        pollux_testing::require!(root, "podman", "runc");
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let dir = temp.path().display();
        // `vfs` mounts nothing and works on every file system. `crun` refuses hosts with both versions of cgroups.
        let storage = format!("[storage]\ndriver = 'vfs'\ngraphroot = '{dir}/storage'\nrunroot = '{dir}/run'\n");
        let engine = format!(
            "[containers]\ndefault_ulimits = []\n\
             [engine]\ntmp_dir = '{dir}/tmp'\nimage_copy_tmp_dir = '{dir}'\nevents_logger = 'none'\nlock_type = 'file'\n\
             cgroup_manager = 'cgroupfs'\nruntime = 'runc'\n\
             [network]\nnetwork_config_dir = '{dir}/networks'\n"
        );
        std::fs::write(temp.path().join("storage.conf"), storage).expect("write the configuration");
        std::fs::write(temp.path().join("containers.conf"), engine).expect("write the configuration");
        Self { temp }
    }

    pub fn dir(&self) -> &Path {
        self.temp.path()
    }

    /// The variables with which `podman` and `pollux` use this engine and no other.
    pub fn env(&self) -> Vec<(&'static str, String)> {
        vec![
            ("CONTAINERS_STORAGE_CONF", super::path_in(self.dir(), "storage.conf")),
            ("CONTAINERS_CONF", super::path_in(self.dir(), "containers.conf")),
            ("POLLUX_ENGINE", "podman".into()),
        ]
    }

    pub fn command(&self) -> Command {
        let mut command = Command::new("podman");
        command.envs(self.env());
        command
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn run_ok(&self, args: &[&str]) -> String {
        successful_output(self.command().args(args))
    }

    /// Imports Debian's PostgreSQL as [`IMAGE`].
    pub fn import_postgres(&self) {
        let root = build_root("postgresql", &[]).display().to_string();
        self.run_ok(&["import", "--quiet", "--change=USER postgres", "--change=STOPSIGNAL SIGINT", &root, IMAGE]);
    }

    /// Writes the project's files, and returns their directory. The service publishes `port`. `service_keys` are
    /// further keys of it, such as `x-pollux: { ip: 10.79.0.50/24 }`.
    pub fn write_project(&self, port: u16, service_keys: &[&str]) -> PathBuf {
        let dir = self.dir().join(PROJECT);
        let script = serde_json::json!(SCRIPT.replace('$', "$$"));
        let keys = service_keys.join("\n    ");
        let file = format!(
            "services:\n  db:\n    image: {IMAGE}\n    command: [sh, -c, {script}]\n    ports: ['{port}:5432']\n    \
             mem_limit: 512m\n    volumes: ['rows:/data']\n    {keys}\nvolumes:\n  rows:\n"
        );
        std::fs::create_dir_all(&dir).expect("create the project's directory");
        std::fs::write(dir.join("compose.yaml"), file).expect("write the Compose file");
        dir
    }

    /// Starts the service as [`CONTAINER`], with the labels and the volume that Docker Compose would give it, and
    /// connects to it. It listens at `address` of this machine, so that Podman sets up no network.
    pub fn start_project(&self, address: SocketAddr) -> Session {
        self.run_ok(&[
            "run",
            "--detach",
            &format!("--name={CONTAINER}"),
            &format!("--label=com.docker.compose.project={PROJECT}"),
            "--label=com.docker.compose.service=db",
            &format!("--volume={PROJECT}_rows:/data"),
            "--network=host",
            &format!("--env=ADDRESS={}", address.ip()),
            &format!("--env=PORT={}", address.port()),
            IMAGE,
            "sh",
            "-c",
            SCRIPT,
        ]);
        Session::open(&[], address, self.dir())
    }

    /// Makes `command`, which is `pollux`, run `compose ARGS` for the project, with this engine and its own image cache.
    pub fn compose(&self, mut command: Command, args: &[&str]) -> Command {
        command.envs(self.env()).env("XDG_CACHE_HOME", self.dir().join("cache"));
        command.current_dir(self.dir().join(PROJECT)).arg("compose").args(args);
        command
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        // A failure here must not hide that of the test.
        let _ = self.command().args(["rm", "--all", "--force", "--time=0"]).output();
    }
}
