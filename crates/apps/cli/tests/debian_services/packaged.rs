//! `pollux image build --native` installs packages completely: each service starts as its systemd unit would start it,
//! with Debian's configuration and user, and responds to a request.

use crate::common::{POLLUX, build_root, json_error, pollux, run_ok};
use pollux_api::ErrorCode;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// Small applications for the servers that need one, and files that exercise the builder.
const OVERLAY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/debian_services/packaged/overlay");
const UNPRIVILEGED_ID: u32 = 65534;

/// The packages, the start command, a request, and the service's user. The commands use `packaged/functions.sh`, and
/// the overlay is applied if the request expects its `answer`.
type Service = [&'static str; 4];

const HAPROXY: Service = ["haproxy", "unit haproxy", "get 8000 / | grep 'answer 42'", "haproxy"];
const OPENLDAP: Service =
    ["slapd,ldap-utils", "unit slapd", "ldapsearch -x -b '' -s base namingContexts | grep dc=", "openldap"];
const RESOLVE_LOCALHOST: &str = "dig +short @127.0.0.1 localhost | grep -x 127.0.0.1";
const SERVICES: &[Service] = &[
    ["mariadb-server", "unit mariadb", "mariadb -Ne 'select 6 * 7' | grep -x 42", "mysql"],
    [
        "rabbitmq-server,amqp-tools",
        "unit rabbitmq-server",
        "amqp-declare-queue -q q && amqp-publish -r q -b hello && amqp-get -q q | grep hello",
        "rabbitmq",
    ],
    OPENLDAP,
    ["prometheus", "unit prometheus", "get 9090 '/api/v1/query?query=6*7' | grep '\"42\"'", "prometheus"],
    ["caddy", "unit caddy", "get 80 / | grep 'Caddy works'", "caddy"],
    HAPROXY,
    [
        "mosquitto,mosquitto-clients",
        "unit mosquitto",
        "mosquitto_pub -r -t t -m hello && mosquitto_sub -C 1 -t t | grep hello",
        "mosquitto",
    ],
    ["bind9,bind9-dnsutils", "unit named", "dig +short @127.0.0.1 version.bind chaos txt | grep Debian", "bind"],
    ["unbound,dns-root-data,bind9-dnsutils", "unit unbound", RESOLVE_LOCALHOST, "unbound"],
    ["dnsmasq,bind9-dnsutils", "unit dnsmasq", RESOLVE_LOCALHOST, "dnsmasq"],
    ["apache2,libapache2-mod-php", "unit apache2", "get 80 /answer.php | grep 'answer 42'", "www-data"],
    // These two packages have no unit.
    ["gunicorn", "as www-data gunicorn -w 3 --chdir /srv answer", "get 8000 / | grep 'answer 42'", "www-data"],
    ["puma", "as www-data puma -w 2 /srv/config.ru", "get 9292 / | grep 'answer 42'", "www-data"],
    [
        "openssh-server",
        "ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519; cp /root/.ssh/{id_ed25519.pub,authorized_keys}; unit ssh",
        "ssh -o BatchMode=yes -o StrictHostKeyChecking=no localhost id -nu | grep -x root",
        "root",
    ],
    // The command of this unit checks that systemd is running.
    [
        "postfix",
        "postfix check; postfix start-fg",
        "echo 'Subject: hello' | sendmail root; grep 'Subject: hello' /var/mail/root",
        "postfix",
    ],
    ["redis-server", "unit redis-server", "redis-cli ping | grep PONG", "redis"],
    ["postgresql", "pg_ctlcluster 17 main start", "as postgres psql -XAtc 'select 6 * 7' | grep -x 42", "postgres"],
];

/// Returns the workload's output if the service does not respond.
fn check(dir: &Path, root: &Path, [_, start, request, user]: Service) -> Result<(), String> {
    let script = concat!(include_str!("packaged/functions.sh"), "check \"$@\"");
    let root = root.display().to_string();
    match pollux(dir, &["run", "--rootfs", &root, "--", "bash", "-c", script, "bash", start, request, user]) {
        (Some(0), _) => Ok(()),
        (_, output) => Err(output),
    }
}

/// `POLLUX_SERVICE=PACKAGE` skips the other services.
#[test]
#[ignore = "needs Debian packages"]
fn soak_packaged_services_start_and_respond() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let only = std::env::var("POLLUX_SERVICE").unwrap_or_default();
    let mut failed = Vec::new();
    for &service @ [packages, _, request, _] in SERVICES.iter().filter(|service| service[0].starts_with(&only)) {
        let root = build_root(packages, if request.contains("answer") { &["--overlay", OVERLAY] } else { &[] });
        let megabytes = root.metadata().expect("the archive exists").len() / 1_000_000;
        let result = check(dir.path(), &root, service);
        println!("| {packages} | {megabytes} MB | {} |", result.as_ref().err().map_or("responds", |output| output));
        failed.extend(result.err().map(|_| packages));
    }
    assert!(failed.is_empty(), "{failed:?}");
}

/// A user without root, with an empty cache.
struct User(tempfile::TempDir);

impl User {
    fn new() -> Self {
        let user = Self(tempfile::tempdir().expect("create a temporary directory"));
        // The user may be unable to enter the repository.
        shell(user.dir(), r#"chmod 777 .; cp "$1" pollux; cp -r "$2" overlay; chmod -R a+rX *"#, &[POLLUX, OVERLAY]);
        user
    }

    fn dir(&self) -> &Path {
        self.0.path()
    }

    /// Runs `image build`. The programs in the directory `bin` replace the host's.
    fn build(&self, args: &[&str]) -> Output {
        let program = self.dir().join("running");
        fs::hard_link(self.dir().join("pollux"), &program).expect("link the program");
        let mut command = Command::new(&program);
        if rustix::process::geteuid().is_root() {
            command.uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID);
        }
        command.env("PATH", format!("{}/bin:/usr/bin:/bin", self.dir().display())).env("HOME", self.dir());
        command.args(["image", "build", "--native", "--json", "--cache", "cache"]).args(args).current_dir(self.dir());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn().expect("run pollux");
        // An upgrade of Pollux during a build does this too.
        fs::remove_file(program).expect("remove the program");
        child.wait_with_output().expect("wait for pollux")
    }

    fn build_ok(&self, args: &[&str]) -> PathBuf {
        let output = self.build(args);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let result: serde_json::Value = serde_json::from_slice(&output.stdout).expect("parse the result");
        result["root"].as_str().expect("the result names the archive").into()
    }

    /// Checks that the build fails with all of `texts` in its message, and adds nothing to the cache but a log.
    fn assert_build_fails(&self, args: &[&str], texts: &[&str]) {
        let list = || shell(self.dir(), "ls -A cache/roots | grep -v '[.]log$'", &[]);
        let before = list();
        let output = self.build(args);
        let error = json_error(&output.stderr).unwrap_or_else(|| panic!("{output:?}"));
        assert_eq!(error.code, ErrorCode::ImageError);
        assert!(texts.iter().all(|text| error.message.contains(text)), "{}", error.message);
        assert_eq!(list(), before);
    }
}

fn shell(dir: &Path, script: &str, args: &[&str]) -> String {
    let output = Command::new("sh").args(["-ec", script, "sh"]).args(args).current_dir(dir).output();
    let output = output.expect("run the shell");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Creates a package whose script fails, and an `apt-get` that offers it.
const BROKEN_PACKAGE: &str = r#"umask 022; mkdir -p bin broken/DEBIAN
printf 'Package: broken\nVersion: 1\nArchitecture: all\nMaintainer: a\nDescription: b\n' > broken/DEBIAN/control
printf '#!/bin/sh\necho the script fails; exit 3\n' > broken/DEBIAN/postinst
printf '#!/bin/sh\necho "Inst broken (1 x)"; echo "Conf broken (1 x)"\n' > bin/apt-get
chmod 755 broken/DEBIAN/postinst bin/apt-get
dpkg-deb --root-owner-group --build broken cache/apt-amd64/cache/archives/broken_1_all.deb"#;

#[test]
#[ignore = "needs Debian packages"]
fn soak_user_without_root_installs_services_with_an_overlay() {
    pollux_testing::require!("apt-get", "dpkg-deb");
    let user = User::new();
    let run_dir = tempfile::tempdir().expect("create a temporary directory");
    let dir = run_dir.path();
    let args = ["--packages", "haproxy,slapd,ldap-utils", "--overlay", "overlay"];
    let run = |root: &Path, args: &[&str]| run_ok(dir, &[&["run", "--rootfs", &root.to_string_lossy()], args].concat());
    let root = user.build_ok(&args);
    for service in [HAPROXY, OPENLDAP] {
        check(dir, &root, service).unwrap_or_else(|output| panic!("{}: {output}", service[0]));
    }
    let script = "stat -c '%n %U:%G %a' /run/app* /var/lib/app /var/lib/ldap /srv/config.ru /etc/shadow /usr/bin/chage
        stat -c '%n %h' /usr/bin/perl; readlink /bin
        find /var/lib/dropped /usr/sbin/policy-rc.d /.pollux* /usr/share/man /usr/share/doc -type f ! -name copyright \
            2> /dev/null; test ! -e /var/lib/dropped";
    let expected = "/run/app app:app 750\n/var/lib/app app:app 755\n/var/lib/ldap openldap:openldap 755\n\
        /srv/config.ru app:app 644\n/etc/shadow root:shadow 640\n/usr/bin/chage root:shadow 2755\n\
        /usr/bin/perl 2\nusr/bin\n";
    assert_eq!(run(&root, &["--", "sh", "-c", script]), expected);

    // `--only` follows the link from `sh` to `dash`, and keeps the overlay, which has changed.
    let app = "#!/bin/sh\necho changed; id -nu; test ! -e /usr/bin/perl";
    fs::write(user.dir().join("overlay/bin/app"), app).expect("change the overlay");
    let subset = user.build_ok(&[&args[..], &["--only", "/bin/sh,/usr/bin/id"]].concat());
    assert_eq!(run(&subset, &["--user", "app", "--", "app"]), "changed\napp\n");

    user.assert_build_fails(&["--only", "/usr/bin/missing"], &["do not contain /usr/bin/missing"]);
    shell(user.dir(), BROKEN_PACKAGE, &[]);
    user.assert_build_fails(&["--packages", "broken"], &["failed to install broken", "the script fails"]);
}
