//! The machines of the rig: the control plane and three nodes, each a process tree in namespaces of its own.
//!
//! The control plane has 10.99.0.1, node N has 10.99.0.1N, and its pods have 10.244.N.0/24.

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The root of the repository.
pub(crate) const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../..");
/// The namespace of the tests' workloads.
pub(crate) const NAMESPACE: &str = "app";
pub(crate) const NODES: [Node; 3] = [1, 2, 3];
const CONTROL_PLANE: &str = "control-plane";
/// How long any one step may take. It bounds a test that has failed, and measures nothing.
const TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How many persistent volumes each node has.
const VOLUMES_PER_NODE: u8 = 8;

/// The number of a node, from 1.
pub(crate) type Node = u8;

/// Repeats `attempt` until it succeeds. After a timeout, the error is that of the last attempt.
pub(crate) fn eventually<T>(goal: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if started.elapsed() > TIMEOUT => {
                return Err(error.context(format!("timed out waiting until {goal}")));
            }
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Runs `command` with `input`, and returns its output.
fn output_of(mut command: Command, input: &str) -> Result<String> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut stdin = child.stdin.take().context("the command has no input")?;
    let output = std::thread::scope(|scope| {
        scope.spawn(move || stdin.write_all(input.as_bytes()));
        child.wait_with_output()
    })?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let last_argument = command.get_args().last().unwrap_or_default().display();
    ensure!(
        output.status.success(),
        "`{last_argument}` has failed: {stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(stdout.trim_end().into())
}

/// Kills all processes in a control group and below it, and removes it.
fn remove_cgroup(path: &Path) -> Result<()> {
    if !path.exists() {
        return Ok(());
    }
    fs::write(path.join("cgroup.kill"), "1")?;
    while fs::read_to_string(path.join("cgroup.events"))?.contains("populated 1") {
        std::thread::sleep(Duration::from_millis(20));
    }
    let mut find = Command::new("find");
    find.arg(path).args(["-depth", "-type", "d", "-delete"]);
    output_of(find, "").map(drop)
}

#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) dir: PathBuf,
    /// The directory with kubelet and the other programs of Kubernetes.
    programs: PathBuf,
}

impl Cluster {
    pub(crate) fn at(dir: &Path) -> Result<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let kubelet = std::env::split_paths(&path).find_map(|directory| directory.join("kubelet").canonicalize().ok());
        let kubelet = kubelet.context("cannot find kubelet\nhint: run .ci/rig, which installs Kubernetes")?;
        Ok(Self { dir: std::path::absolute(dir)?, programs: kubelet.with_file_name("") })
    }

    /// The control group of all machines.
    fn cgroup(&self) -> Result<PathBuf> {
        Ok(fs::read_to_string(self.dir.join("cgroup")).context("the cluster does not run")?.into())
    }

    /// Starts a machine whose first process runs one of the scripts.
    fn boot(&self, machine: &str, unshare_flags: &[&str], script: &str, args: &[&str]) -> Result<()> {
        let cgroup = self.cgroup()?.join(machine);
        fs::create_dir(&cgroup)?;
        let log = File::options().create(true).append(true).open(self.dir.join(format!("{machine}.log")))?;
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ > "$0/cgroup.procs" && exec "$@""#]).arg(cgroup);
        command.args(["unshare", "--fork", "--pid", "--mount-proc", "--net", "--ipc", "--uts"]).args(unshare_flags);
        command.arg("sh").arg(format!("{}/scripts/{script}", env!("CARGO_MANIFEST_DIR"))).args(args);
        // The proxy settings of the host, for one, would apply to Kubernetes.
        command.env_clear().env("PATH", format!("{}:/usr/sbin:/usr/bin", self.programs.display()));
        command.current_dir(&self.dir).process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut child = command.spawn()?;
        fs::write(self.dir.join(format!("{machine}.pid")), child.id().to_string())?;
        std::thread::spawn(move || child.wait());
        eventually("the machine has started", || self.init_pid(machine)).map(drop)
    }

    /// Returns the first process of a machine, which is the child of `unshare`.
    fn init_pid(&self, machine: &str) -> Result<String> {
        let parent = fs::read_to_string(self.dir.join(format!("{machine}.pid")))?;
        let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
        Ok(children.split_whitespace().next().with_context(|| format!("{machine} does not run"))?.into())
    }

    pub(crate) fn network_namespace(&self, node: Node) -> Result<File> {
        Ok(File::open(format!("/proc/{}/ns/net", self.init_pid(&format!("node{node}"))?))?)
    }

    /// Returns a command that runs `script` in the repository, on the cluster's network.
    pub(crate) fn shell_command(&self, script: &str) -> Result<Command> {
        let mut command = Command::new("nsenter");
        command
            .args(["--net", "--target", &self.init_pid(CONTROL_PLANE)?, "sh", "-ec", script])
            .current_dir(REPOSITORY);
        let path = format!("{}:{}/kubectl-pollux:/usr/sbin:/usr/bin", self.programs.display(), self.dir.display());
        command.env_clear().env("PATH", path).env("HOME", &self.dir).env("KUBECONFIG", self.dir.join("kubeconfig"));
        Ok(command)
    }

    /// Runs [`Cluster::shell_command`], and returns its output.
    pub(crate) fn run(&self, script: &str) -> Result<String> {
        self.run_with_input(script, "")
    }

    pub(crate) fn run_with_input(&self, script: &str, input: &str) -> Result<String> {
        output_of(self.shell_command(script)?, input)
    }

    /// Returns what `kubectl get` prints for `arguments`.
    pub(crate) fn get(&self, arguments: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(&format!("kubectl get {arguments} --output json"))?)?)
    }

    pub(crate) fn run_on_node(&self, node: Node, script: &str, input: Stdio) -> Result<String> {
        let mut command = Command::new("nsenter");
        command.args(["--all", "--target", &self.init_pid(&format!("node{node}"))?, "sh", "-ec", script]);
        let output = command.env_clear().env("PATH", "/usr/sbin:/usr/bin").stdin(input).output()?;
        ensure!(output.status.success(), "`{script}` has failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into())
    }

    /// Starts all machines, and waits until pods can run.
    pub(crate) fn start(&self) -> Result<()> {
        fs::create_dir_all(&self.dir)?;
        let mut find_cgroup = Command::new("sh");
        let script = r#"mount=$(findmnt -n -t cgroup2 -o TARGET | head -n 1)
            mktemp -d "${mount:?no cgroup2 is mounted}$(sed -n 's/^0:://p' /proc/self/cgroup)/pollux-rig.XXXXXX""#;
        find_cgroup.args(["-ec", script]);
        fs::write(self.dir.join("cgroup"), output_of(find_cgroup, "")?)?;
        self.boot(CONTROL_PLANE, &[], "control-plane.sh", &[])?;
        eventually("the API server is ready", || self.run("kubectl get --raw /readyz"))?;
        for node in NODES {
            self.power_on(node)?;
        }
        self.load_images()?;
        self.create_volumes()?;
        eventually("the nodes are ready", || {
            self.run("kubectl wait --for condition=Ready node/node1 node/node2 node/node3")
        })?;
        self.run(&format!("kubectl config set-context rig --namespace {NAMESPACE}")).map(drop)
    }

    /// Builds the images, and gives them to all nodes.
    pub(crate) fn load_images(&self) -> Result<()> {
        let version = env!("CARGO_PKG_VERSION");
        let image = Path::new(REPOSITORY).join(format!("target/package/pollux-{version}-image.tar"));
        ensure!(image.exists(), "cannot find {}\nhint: run `cargo xtask package image`", image.display());
        let mut build = Command::new("sh");
        build.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/images.sh")).arg(REPOSITORY).arg(image);
        build.current_dir(&self.dir);
        output_of(build, "").context("cannot build the images")?;
        let import = "ctr -n k8s.io images import --snapshotter $(cat /etc/containerd/snapshotter) -";
        for node in NODES {
            eventually("containerd runs", || {
                self.run_on_node(node, "test -S /run/containerd/containerd.sock", Stdio::null())
            })?;
            for image in ["pause", "busybox", "redis", "postgres", "pollux", "next"] {
                self.run_on_node(node, import, File::open(self.dir.join(format!("images/{image}.tar")))?.into())?;
            }
        }
        Ok(())
    }

    /// Returns the directory on the host that holds the persistent volume with this name.
    pub(crate) fn volume_directory(&self, name: &str) -> PathBuf {
        self.dir.join(name.split('-').next().unwrap_or_default()).join("var/volumes").join(name)
    }

    /// Creates the default storage class, whose volumes are directories of the nodes.
    fn create_volumes(&self) -> Result<()> {
        let mut objects = vec![json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": { "name": "local", "annotations": { "storageclass.kubernetes.io/is-default-class": "true" } },
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        })];
        for node in NODES {
            for index in 0..VOLUMES_PER_NODE {
                let name = format!("node{node}-{index}");
                fs::create_dir_all(self.volume_directory(&name))?;
                let on_node =
                    json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [format!("node{node}")] });
                let spec = json!({
                    "capacity": { "storage": "10Gi" },
                    "accessModes": ["ReadWriteOnce"],
                    "storageClassName": "local",
                    "local": { "path": format!("/var/volumes/{name}") },
                    "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [on_node] }] } },
                });
                objects.push(json!({ "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": name }, "spec": spec }));
            }
        }
        self.apply(objects)
    }

    pub(crate) fn apply(&self, objects: Vec<Value>) -> Result<()> {
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": objects });
        self.run_with_input("kubectl apply --server-side -f -", &list.to_string()).map(drop)
    }

    /// Kills all machines, and deletes the directory.
    pub(crate) fn stop(&self) -> Result<()> {
        match self.cgroup() {
            Ok(cgroup) => remove_cgroup(&cgroup)?,
            Err(_) if !self.dir.exists() => return Ok(()),
            Err(_) if self.dir.read_dir()?.next().is_some() => {
                bail!("{} is not the directory of a rig", self.dir.display())
            }
            Err(_) => {}
        }
        Ok(fs::remove_dir_all(&self.dir)?)
    }

    /// Starts a node with the disk that it had.
    pub(crate) fn power_on(&self, node: Node) -> Result<()> {
        let name = format!("node{node}");
        self.boot(&name, &["--cgroup"], "node.sh", &[&node.to_string(), &self.programs.to_string_lossy()])?;
        let peer = format!("peer name eth0 address 02:00:00:00:00:0{node} netns {}", self.init_pid(&name)?);
        self.run(&format!("ip link add {name} master switch up type veth {peer}")).map(drop)
    }

    /// Cuts the power of all `nodes` at the same moment.
    pub(crate) fn power_off_together(&self, nodes: &[Node]) -> Result<()> {
        let cgroup = self.cgroup()?;
        let cgroup_of = |node: &Node| cgroup.join(format!("node{node}"));
        // A frozen process sends nothing, and neither does the kernel once the cable is gone.
        for node in nodes {
            fs::write(cgroup_of(node).join("cgroup.freeze"), "1")?;
        }
        for node in nodes {
            self.run(&format!("ip link delete node{node}"))?;
            remove_cgroup(&cgroup_of(node))?;
        }
        Ok(())
    }

    pub(crate) fn power_off(&self, node: Node) -> Result<()> {
        self.power_off_together(&[node])
    }

    /// Connects a node to the switch, or disconnects it. Its own interface stays up.
    pub(crate) fn set_connected(&self, node: Node, is_connected: bool) -> Result<()> {
        self.run(&format!("ip link set node{node} {}", if is_connected { "master switch" } else { "nomaster" }))
            .map(drop)
    }

    /// Sends a signal to the control plane's process with this name.
    pub(crate) fn signal_control_plane(&self, name: &str, signal: &str) -> Result<()> {
        let pid = self.init_pid(CONTROL_PLANE)?;
        self.run(&format!("nsenter --pid --mount --target {pid} pkill -{signal} -f '^{name}'")).map(drop)
    }

    pub(crate) fn stop_api_server(&self) -> Result<()> {
        fs::write(self.dir.join("api-down"), "")?;
        self.signal_control_plane("kube-apiserver", "KILL")
    }

    pub(crate) fn start_api_server(&self) -> Result<()> {
        fs::remove_file(self.dir.join("api-down"))?;
        eventually("the API server is ready", || self.run("kubectl get --raw /readyz")).map(drop)
    }

    /// Returns what helps to explain a failure.
    pub(crate) fn describe(&self) -> String {
        let script = r#"set +e
            tail -n 5 "$HOME"/control-plane.log "$HOME"/node?.log
            alias kubectl='kubectl --request-timeout 5s'
            kubectl get protectedsets,pods --all-namespaces --output wide
            kubectl get events --sort-by lastTimestamp | tail -n 40
            tail -n 15 "$HOME"/node?/var/log/pods/*/*/*.log | cut -c 1-250
            true"#;
        self.run(script).unwrap_or_else(|error| format!("cannot describe the cluster: {error:#}"))
    }
}
