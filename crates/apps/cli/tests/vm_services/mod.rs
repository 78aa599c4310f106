//! Services in a Debian VM with systemd, as their packages install them. They must start at boot and survive a
//! failover.
//!
//! A client increments a counter in each service through the switch, and the primary is killed in the middle.
//! Every response must be the previous one plus one.
//!
//! These are soak tests, because the first builds take many minutes. They need apt and ssh.
//! `POLLUX_TEST_CACHE` names a directory for the images. Run one test at a time, because each uses two cores.

mod image;
mod settings;

use crate::common::*;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Output, Stdio};
use std::time::{Duration, Instant};

/// The time from reset until ssh responds, on a busy host.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a client counts before the kill, and after it.
const LOAD_DURATION: Duration = Duration::from_secs(8);
/// The least number of responses before the kill, and after it.
const MIN_RESPONSES: usize = 5;
/// Services that can share a guest.
const COMMON_PACKAGES: &str = "redis-server,nginx,postgresql,memcached";

/// An image and its ssh key.
struct BuiltImage {
    image: pollux_image::Image,
    key: PathBuf,
}

/// Builds an image with `packages` and ssh access.
fn build(packages: &str) -> BuiltImage {
    build_with(packages, &[])
}

/// `files` are paths in the guest and their contents.
fn build_with(packages: &str, files: &[(&str, &str)]) -> BuiltImage {
    pollux_testing::require!("apt-get", "ssh");
    let cache = std::env::var_os("POLLUX_TEST_CACHE").map(PathBuf::from);
    let cache = std::path::absolute(cache.unwrap_or_else(pollux_image::default_cache)).unwrap();
    let key = cache.join("ssh/id_ed25519");
    if !key.exists() {
        fs::create_dir_all(cache.join("ssh")).unwrap();
        let status = Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&key).status();
        assert!(status.expect("run ssh-keygen").success());
    }
    let public_key = fs::read_to_string(key.with_extension("pub")).expect("read the public key");
    let files = [files, &[("root/.ssh/authorized_keys", public_key.as_str())]].concat();
    let packages = Vec::from_iter(packages.split(',').chain(["openssh-server"]));
    BuiltImage { image: image::build(&cache, &packages, &files).expect("build the image"), key }
}

/// A VM, protected or not, behind a switch that publishes its ports.
struct Guest<'a> {
    built: &'a BuiltImage,
    primary: Process,
    backup: Option<Process>,
    _switch: Switch,
    /// The published addresses: ssh first, and then the requested ports in order.
    ports: Vec<SocketAddr>,
    dir: tempfile::TempDir,
}

impl<'a> Guest<'a> {
    fn start(built: &'a BuiltImage, ports: &[u16], protected: bool) -> Self {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let dir = temp.path();
        let switch = Switch::start(dir, &[22].iter().chain(ports).map(u16::to_string).collect::<Vec<_>>());
        let flags = |disk: PathBuf| {
            [guest::kernel_args(&built.image, &disk), strings(&["--memory", "1G", "--net", "cluster"])].concat()
        };
        let primary_flags = flags(guest::fresh_disk(&built.image, dir.join("primary.img")));
        let host = HostConfig { runs_release_binary: true, ..HostConfig::default() };
        let backup = protected.then(|| host.start_backup(dir, "backup", &flags(dir.join("backup.img"))));
        let primary = match &backup {
            Some((_, listen)) => host.start_primary(dir, listen, &primary_flags),
            None => host.start_unprotected_primary(dir, "vm", &primary_flags),
        };
        let backup = backup.map(|(process, _)| process);
        let ports = switch.published.clone();
        Self { built, primary, backup, _switch: switch, ports, dir: temp }
    }

    /// Returns an ssh command for this guest.
    fn ssh_command(&self) -> Command {
        let mut command = Command::new("ssh");
        command.arg("-i").arg(&self.built.key).args(["-p", &self.ports[0].port().to_string()]);
        for option in [
            "BatchMode=yes",
            "StrictHostKeyChecking=no",
            "UserKnownHostsFile=/dev/null",
            "LogLevel=ERROR",
            "ConnectTimeout=60",
            "ServerAliveInterval=15",
        ] {
            command.args(["-o", option]);
        }
        command.arg("root@127.0.0.1");
        command
    }

    fn try_run(&self, script: &str) -> Output {
        self.ssh_command().arg(script).output().expect("run ssh")
    }

    /// Runs `script` as root in the guest, and returns its output.
    fn run(&self, script: &str) -> String {
        let output = self.try_run(script);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let log = self.backup.as_ref().map(Process::log).unwrap_or_default();
        assert!(
            output.status.success(),
            "{script}: {}\n{text}\n{}\n{}\n{log}",
            output.status,
            String::from_utf8_lossy(&output.stderr),
            self.primary.log()
        );
        text
    }

    /// Waits until ssh responds.
    fn wait_for_ssh(&mut self) {
        let start = Instant::now();
        while !self.try_run("true").status.success() {
            assert!(self.primary.is_running(), "the VM has exited:\n{}", self.primary.log());
            assert!(start.elapsed() < BOOT_TIMEOUT, "ssh does not respond:\n{}", self.primary.log());
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    /// Asserts that all `units` are active and that no unit has failed.
    fn assert_units_active(&self, units: &str) {
        let state = self.try_run("systemctl is-system-running --wait; systemctl --failed --no-legend --plain");
        let state = String::from_utf8_lossy(&state.stdout).into_owned();
        assert!(
            state.starts_with("running"),
            "{state}\n{}",
            self.run("journalctl -b -p warning --no-pager | tail -50")
        );
        for unit in units.split(' ') {
            assert_eq!(self.run(&format!("systemctl is-active {unit}")).trim(), "active", "{unit}");
        }
    }

    fn kill_primary(&mut self) {
        let dir = self.dir.path();
        eventually("the VM is protected", || status(dir, "backup").ok().filter(|s| s.role == Role::Backup));
        self.primary.kill();
    }

    /// Starts `client` in the guest over ssh.
    fn session(&self, client: &str) -> Session {
        let mut command = self.ssh_command();
        command.arg(client).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        let mut child = command.spawn().expect("run ssh");
        let input = child.stdin.take().expect("the stream is piped");
        let output = BufReader::new(child.stdout.take().expect("the stream is piped"));
        Session { child, input, output, client: client.into() }
    }
}

#[test]
#[ignore = "needs Debian images, ssh and curl"]
fn soak_packaged_services_start_at_boot() {
    pollux_testing::require!("curl");
    let built = build(COMMON_PACKAGES);
    let mut guest = Guest::start(&built, &[80], false);
    guest.wait_for_ssh();
    guest.assert_units_active(
        "redis-server nginx postgresql@17-main ssh systemd-networkd systemd-resolved systemd-udevd",
    );
    assert_eq!(guest.run("redis-cli ping").trim(), "PONG");
    assert_eq!(guest.run("runuser -u postgres -- psql -Atc 'select 6*7'").trim(), "42");
    let page = Command::new("curl").args(["-sS", &format!("http://{}/", guest.ports[1])]).output().expect("run curl");
    assert!(String::from_utf8_lossy(&page.stdout).contains("Welcome to nginx"), "{page:?}");
    // The installation is a regular Debian system.
    assert_eq!(guest.run("dpkg --audit; apt-get check -qq; cat /proc/1/comm").trim(), "systemd");
    assert_eq!(
        guest.run("readlink /var/run; stat -c %a /dev/shm; stat -f -c %T /sys/fs/cgroup").trim(),
        "/run\n1777\ncgroup2fs"
    );
    assert!(guest.run("passwd -S root").starts_with("root L"), "root is locked");
    assert!(guest.run("modprobe -a overlay br_netfilter nf_tables veth && lsmod").contains("overlay"));
    assert!(guest.run("ip -4 addr show dev eth0").contains("dynamic"), "the address comes from DHCP");
    assert_eq!(guest.run("wc -c < /etc/machine-id").trim(), "33");
    let first_boot = "systemctl show -P ConditionResult ldconfig.service systemd-journal-catalog-update.service";
    assert_eq!(guest.run(first_boot).replace('\n', ""), "nono", "first-boot units ran during the installation");
    assert_eq!(
        guest.run("lsmod | grep -cE '^(cfg80211|drm) '; true").trim(),
        "0",
        "no modules are loaded for absent devices"
    );
    // Blocks that the guest discards are freed on the host.
    let image = fs::File::open(guest.dir.path().join("primary.img")).expect("open the disk image");
    let allocated = || image.metadata().unwrap().blocks() * 512;
    guest.run("head -c 300000000 /dev/urandom > /var/big && sync && rm /var/big && sync");
    let before = allocated();
    println!("{}", guest.run("fstrim -v /"));
    let freed = before.saturating_sub(allocated());
    assert!(freed >= 250_000_000, "the image shrank by {freed} bytes");
    let boot_time = guest.run("systemd-analyze");
    println!("{boot_time}");
    println!("{}", guest.run("systemd-analyze blame --no-pager | head -15"));
    guest.run("systemctl poweroff");
    assert!(guest.primary.wait(Duration::from_secs(120)).is_some_and(|status| status.success()));
}

/// A cloud-init configuration with visible effects.
const USER_DATA: &str = "#cloud-config
write_files:
  - path: /etc/motd
    content: 'written by cloud-init'
runcmd:
  - echo run by cloud-init > /root/ran
";
const META_DATA: &str = "instance-id: i-1\nlocal-hostname: obeys\n";

#[test]
#[ignore = "needs Debian images and ssh"]
fn soak_cloud_init_ssh_and_cp_work() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let original = path_in(temp.path(), "original");
    fs::write(&original, USER_DATA).unwrap();
    let seed =
        [("var/lib/cloud/seed/nocloud/user-data", USER_DATA), ("var/lib/cloud/seed/nocloud/meta-data", META_DATA)];
    let built = build_with("cloud-init", &seed);
    let mut guest = Guest::start(&built, &[], false);
    guest.wait_for_ssh();

    let cache = path_in(temp.path(), "cache");
    let key = built.key.display().to_string();
    let port = guest.ports[0].port().to_string();
    let pollux = |command: &[&str], args: &[&str]| {
        let (status, output) =
            pollux(temp.path(), &[command, &["--cache", &cache, "--key", &key, "--port", &port], args].concat());
        assert_eq!(status, Some(0), "{command:?} {args:?}: {output}");
        output
    };
    let output = pollux(&["vm", "ssh"], &["vm", "cloud-init status --wait; hostname; cat /etc/motd /root/ran"]);
    for expected in ["status: done", "\nobeys\n", "written by cloud-init", "run by cloud-init"] {
        assert!(output.contains(expected), "{expected:?} is missing: {output}");
    }
    let copied_back = temp.path().join("back").display().to_string();
    pollux(&["cp"], &[&original, "vm:/root/copy"]);
    pollux(&["cp"], &["vm:/root/copy", &copied_back]);
    assert_eq!(fs::read_to_string(copied_back).expect("read the copied file"), USER_DATA);
    guest.assert_units_active("ssh");
}

#[test]
#[ignore = "needs Debian images and ssh"]
fn soak_copies_of_an_image_have_distinct_identities() {
    let built = build(COMMON_PACKAGES);
    let identities = [0, 1].map(|_| {
        let mut guest = Guest::start(&built, &[], false);
        guest.wait_for_ssh();
        guest.run("cat /etc/machine-id /etc/ssh/ssh_host_ed25519_key.pub")
    });
    assert_ne!(identities[0], identities[1]);
}

#[test]
#[ignore = "needs Debian images, ssh and curl"]
fn soak_download_survives_a_failover() {
    pollux_testing::require!("curl");
    let built = build(COMMON_PACKAGES);
    let mut guest = Guest::start(&built, &[80], true);
    guest.wait_for_ssh();
    let file = "/var/www/html/big";
    let checksum = guest.run(&format!("head -c 500000000 /dev/urandom > {file} && sync && sha256sum < {file}"));
    let url = format!("http://{}/big", guest.ports[1]);
    let download = std::thread::spawn(move || {
        let command = format!("curl -sS --max-time 600 {url} | sha256sum");
        Command::new("bash").args(["-c", &format!("set -o pipefail; {command}")]).output().expect("run curl")
    });
    std::thread::sleep(Duration::from_millis(800));
    assert!(!download.is_finished(), "the download is still in progress");
    guest.kill_primary();
    let output = download.join().expect("join the download thread");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8_lossy(&output.stdout), checksum);
    guest.assert_units_active("nginx ssh");
}

#[test]
#[ignore = "needs Debian images, ssh and pgbench"]
fn soak_pgbench_loses_no_transaction_in_a_failover() {
    pollux_testing::require!("pgbench");
    let built = build(COMMON_PACKAGES);
    let mut guest = Guest::start(&built, &[5432], true);
    guest.wait_for_ssh();
    // Allow connections from outside the guest.
    let sql = |query: &str| format!("cd /; runuser -u postgres -- psql -Atqc \"{query}\"");
    guest.run(&sql("alter system set listen_addresses = '*'"));
    guest.run("echo 'host all all 10.0.2.0/24 trust' >> /etc/postgresql/17/main/pg_hba.conf");
    guest.run("systemctl restart postgresql@17-main");
    let pgbench = |args: &str| {
        let mut command = Command::new("pgbench");
        command.args(["-h", "127.0.0.1", "-p", &guest.ports[1].port().to_string(), "-U", "postgres"]);
        command.args(args.split(' ')).arg("postgres").stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().expect("run pgbench (Debian package postgresql-client)")
    };
    let init_output = pgbench("-q -i -s 1").wait_with_output().expect("wait for pgbench");
    assert!(init_output.status.success(), "{}", String::from_utf8_lossy(&init_output.stderr));
    // pgbench counts the acknowledged transactions.
    let client = pgbench("-n -c 4 -T 16");
    std::thread::sleep(LOAD_DURATION);
    guest.kill_primary();
    let output = client.wait_with_output().expect("wait for pgbench");
    let report = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "every connection survives: {report}{}", String::from_utf8_lossy(&output.stderr));
    let line = report.lines().find_map(|line| line.strip_prefix("number of transactions actually processed: "));
    let confirmed: u64 = line.and_then(|n| n.parse().ok()).unwrap_or_else(|| panic!("{report}"));
    assert!(report.contains("number of failed transactions: 0"), "{report}");
    let totals_query = "select count(*), sum(delta) = (select sum(abalance) from pgbench_accounts), \
        sum(delta) = (select sum(tbalance) from pgbench_tellers), \
        sum(delta) = (select sum(bbalance) from pgbench_branches) from pgbench_history";
    let totals = guest.run(&sql(totals_query));
    println!("postgresql: {report}");
    assert_eq!(totals.trim(), format!("{confirmed}|t|t|t"), "no transaction is lost or duplicated, and the sums agree");
}

/// A client process in the guest. Each request is a line, and each response is a number.
struct Session {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    client: String,
}

impl Session {
    fn increment(&mut self, request: &str) -> u64 {
        writeln!(self.input, "{request}").and_then(|()| self.input.flush()).expect("the ssh session is open");
        let mut line = String::new();
        self.output.read_line(&mut line).expect("the ssh session is open");
        let response = line.trim().parse();
        response.unwrap_or_else(|_| panic!("{}: invalid response {line:?} to {request}", self.client))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A service that can keep a counter.
struct Service {
    packages: &'static str,
    units: &'static str,
    /// A script that sets the service up.
    prepare: &'static str,
    /// A command that reads requests and prints a number for each.
    client: &'static str,
    request: &'static str,
    /// Whether a new client sees the counter's value.
    is_persistent: bool,
}

/// Boots the service in a protected VM, and increments its counter before and after the primary is killed.
fn check_counter_through_failover(service: &Service) {
    let built = build(service.packages);
    let start = Instant::now();
    let mut guest = Guest::start(&built, &[], true);
    guest.wait_for_ssh();
    guest.assert_units_active(service.units);
    println!("{}: up after {:.1} s", service.units, start.elapsed().as_secs_f64());
    guest.run(service.prepare);
    let mut session = guest.session(service.client);
    let mut last = session.increment(service.request);
    let mut counts = [0; 2];
    let mut longest = Duration::ZERO;
    for (phase, count) in counts.iter_mut().enumerate() {
        if phase == 1 {
            guest.kill_primary();
        }
        let start = Instant::now();
        while start.elapsed() < LOAD_DURATION {
            let sent_at = Instant::now();
            let response = session.increment(service.request);
            longest = longest.max(sent_at.elapsed());
            assert_eq!(response, last + 1, "{}: a response was lost or repeated", service.units);
            last = response;
            *count += 1;
        }
    }
    println!(
        "{}: {} responses, kill -9, {} more, none lost or contradicted; the longest took {longest:?}",
        service.units, counts[0], counts[1]
    );
    assert!(counts.iter().all(|count| *count >= MIN_RESPONSES), "too few responses: {counts:?}");
    drop(session);
    if service.is_persistent {
        assert_eq!(
            guest.session(service.client).increment(service.request),
            last + 1,
            "a new client sees the same counter"
        );
    }
    guest.assert_units_active(service.units);
}

#[test]
#[ignore = "needs Debian images and ssh"]
fn soak_redis_survives_a_failover() {
    check_counter_through_failover(&Service {
        packages: COMMON_PACKAGES,
        units: "redis-server",
        prepare: "redis-cli config set appendonly yes",
        client: "redis-cli",
        request: "INCR count",
        is_persistent: true,
    });
}

#[test]
#[ignore = "needs Debian images and ssh"]
fn soak_memcached_survives_a_failover() {
    check_counter_through_failover(&Service {
        packages: COMMON_PACKAGES,
        units: "memcached",
        prepare: "exec 3<>/dev/tcp/127.0.0.1/11211; printf 'set count 0 0 1\r\n0\r\n' >&3; read -r x <&3; echo $x",
        client: "exec 3<>/dev/tcp/127.0.0.1/11211; while read -r line; do printf '%s\r\n' \"$line\" >&3; \
            read -r answer <&3; echo ${answer%%[!0-9]*}; done",
        request: "incr count 1",
        is_persistent: true,
    });
}

#[test]
#[ignore = "needs Debian images and ssh"]
fn soak_postgresql_survives_a_failover() {
    check_counter_through_failover(&Service {
        packages: COMMON_PACKAGES,
        units: "postgresql@17-main",
        prepare: "cd /; runuser -u postgres -- psql -qc 'create table counter as select 0 as n'",
        client: "cd /; runuser -u postgres -- psql -qAt",
        request: "update counter set n = n + 1 returning n;",
        is_persistent: true,
    });
}

#[test]
#[ignore = "needs Debian images and ssh"]
fn soak_mariadb_survives_a_failover() {
    check_counter_through_failover(&Service {
        packages: "mariadb-server",
        units: "mariadb",
        prepare: "mariadb -e 'create database d; create table d.counter as select 0 as n'",
        client: "mariadb --skip-column-names --batch --unbuffered d",
        request: "update counter set n = n + 1; select n from counter;",
        is_persistent: true,
    });
}

#[test]
#[ignore = "needs Debian images and ssh"]
fn soak_etcd_survives_a_failover() {
    check_counter_through_failover(&Service {
        packages: "etcd-server,etcd-client,nodejs",
        units: "etcd",
        prepare: "etcdctl put count 0",
        // Every write increments the store's revision.
        client: "while read -r line; do etcdctl put count \"$line\" -w json | \
            sed 's/.*\"revision\":\\([0-9]*\\).*/\\1/'; done",
        request: "x",
        is_persistent: true,
    });
}

#[test]
#[ignore = "needs Debian images and ssh"]
fn soak_nodejs_survives_a_failover() {
    check_counter_through_failover(&Service {
        packages: "etcd-server,etcd-client,nodejs",
        units: "ssh",
        prepare: "node --version",
        client: "node -e 'let n = 0; require(\"readline\").createInterface({input: process.stdin})\
            .on(\"line\", () => console.log(++n))'",
        request: "x",
        is_persistent: false,
    });
}

#[test]
#[ignore = "needs Debian images and ssh"]
fn soak_zookeeper_survives_a_failover() {
    check_counter_through_failover(&Service {
        packages: "zookeeperd",
        units: "zookeeper",
        prepare: "/usr/share/zookeeper/bin/zkCli.sh create /counts x",
        // The server numbers sequential znodes, and the client prints the name on standard error.
        client: "/usr/share/zookeeper/bin/zkCli.sh 2>&1 | \
            sed -u -n 's|^.*Created /counts/n0*\\([0-9]*\\).*|0\\1|p'",
        request: "create -s /counts/n x",
        is_persistent: true,
    });
}

#[test]
#[ignore = "needs Debian images and ssh"]
fn soak_podman_container_survives_a_failover() {
    check_counter_through_failover(&Service {
        packages: "podman,busybox-static,netavark,aardvark-dns,nftables",
        units: "ssh",
        // No registry: the container's file system is a static busybox.
        prepare: "mkdir -p /srv/c/bin && cp /usr/bin/busybox /srv/c/bin/ && ln -sf busybox /srv/c/bin/sh && \
            tar -C /srv/c -c . | podman import -q - counter",
        client: "podman run --rm -i counter /bin/sh -c 'n=0; while read -r line; do n=$((n+1)); echo $n; done'",
        request: "x",
        is_persistent: false,
    });
}

#[test]
#[ignore = "needs Debian images and ssh"]
fn soak_docker_container_survives_a_failover() {
    check_counter_through_failover(&Service {
        packages: "docker.io,docker-cli,busybox-static",
        units: "docker",
        prepare: "mkdir -p /srv/c/bin && cp /usr/bin/busybox /srv/c/bin/ && ln -sf busybox /srv/c/bin/sh && \
            tar -C /srv/c -c . | docker import - counter",
        client: "docker run --rm -i counter /bin/sh -c 'n=0; while read -r line; do n=$((n+1)); echo $n; done'",
        request: "x",
        is_persistent: false,
    });
}
