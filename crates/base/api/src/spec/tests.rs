//! Tests for the parsing, validation and error locations of workload specifications.

use super::*;
use crate::{Error, ErrorCode};

fn load(text: &str) -> Result<Spec, Error> {
    let file = SpecFile::new("/etc/pollux/db.toml".into(), text.into());
    let spec = file.parse()?;
    spec.validate().map_err(|error| file.locate(error))?;
    Ok(spec)
}

const NATIVE_TABLE: &str = "[machine.native]\nrootfs = 'root.tar'\n";
const RISCV_TABLE: &str = "[machine.riscv]\nkernel = 'Image'\n";

#[test]
fn paths_are_relative_to_the_file_and_the_name_defaults_to_its_stem() {
    let volume = "[[machine.native.volume]]\nsource = 'data'\ntarget = '/var//lib/./db/'\n";
    let spec = load(&format!("console = 'file=out'\n{NATIVE_TABLE}{volume}")).unwrap();
    assert_eq!(spec.name, "db");
    assert_eq!(spec.machine.boot_files(), [Path::new("/etc/pollux/root.tar")]);
    assert_eq!(spec.machine.disks()[0].path, Path::new("/etc/pollux/data"));
    assert_eq!(spec.console, Some(Console::File("/etc/pollux/out".into())));
    let Machine::Native(native) = &spec.machine else { panic!("{spec:?}") };
    assert_eq!(native.volumes[0].mount_point(), "/var/lib/db");
}

#[test]
fn toml_and_json_round_trip() {
    let extra_tables =
        "[[machine.riscv.disk]]\npath = 'a,b.img'\n[history]\ndir = 'h'\n[protection]\nstrategy = 'epoch'\n";
    let seed = "ab".repeat(32);
    let text = format!("rng-seed = '{seed}'\nports = ['[::1]:1:2/udp']\n{RISCV_TABLE}{extra_tables}");
    for spec in [load(&text).unwrap(), load(NATIVE_TABLE).unwrap()] {
        assert_eq!(load(&spec.to_toml().unwrap()).unwrap(), spec);
        assert_eq!(serde_json::from_value::<Spec>(serde_json::to_value(&spec).unwrap()).unwrap(), spec);
    }
}

#[test]
fn an_error_names_key_and_line_and_has_a_hint() {
    let container =
        |name: &str, keys: &str| format!("[[machine.native.container]]\nname = '{name}'\ncommand = ['x']\n{keys}\n");
    let volume = |target| format!("[[machine.native.volume]]\nsource = 'a'\ntarget = '{target}'\n");
    for (text, expected) in [
        (format!("memroy = '1G'\n{RISCV_TABLE}"), ":1: memroy:"),
        (format!("\nmemory = 512\n{RISCV_TABLE}"), ":2: memory:"),
        (format!("memory = '17M'\n{RISCV_TABLE}"), ":1: memory:"),
        (format!("version = 2\n{RISCV_TABLE}"), ":1: version:"),
        (format!("new-key = 1\nversion = 2\n{RISCV_TABLE}"), ":2: version:"),
        (format!("{RISCV_TABLE}rootfs = 'x'"), ":3: machine.riscv.rootfs:"),
        (format!("{RISCV_TABLE}cpus = 9"), ":3: machine.riscv.cpus:"),
        (format!("{RISCV_TABLE}[[machine.riscv.disk]]\npath = 'a'\nmode = 'x'"), ":5: machine.riscv.disk.mode:"),
        (format!("{RISCV_TABLE}[protection]\nfailure-timeout = '300'"), ":4: protection.failure-timeout:"),
        (format!("{RISCV_TABLE}[protection]\nfailure-timeout = '60ms'"), ":4: protection.failure-timeout:"),
        (format!("{RISCV_TABLE}[protection]\nepoch-length = 5000"), ":4: protection.epoch-length:"),
        (format!("{NATIVE_TABLE}[watch]\npressure = 50"), ":4: watch.pressure:"),
        (format!("{NATIVE_TABLE}[watch]\nignore = ['hnag']"), ":4: watch.ignore:"),
        (format!("{NATIVE_TABLE}env = ['A']"), ":3: machine.native.env:"),
        (format!("{NATIVE_TABLE}{}", volume("/proc/x")), ":5: machine.native.volume.target:"),
        (format!("{NATIVE_TABLE}{}", volume("/a/../b")), ":5: machine.native.volume.target:"),
        (format!("{NATIVE_TABLE}{}{}", volume("/a/."), volume("/a")), "/a has two mounts"),
        (format!("{NATIVE_TABLE}tmpfs = [{{ target = '/dev/x' }}]"), ":3: machine.native.tmpfs.target:"),
        (format!("{NATIVE_TABLE}runtime.cap-add = ['NET']"), ":3: machine.native.runtime.cap-add:"),
        (format!("{NATIVE_TABLE}runtime.ulimits.files = {{ soft = 1, hard = 1 }}"), "\"files\" is no resource"),
        (format!("{NATIVE_TABLE}runtime.ulimits.core = {{ soft = -1, hard = 1 }}"), "core is not from 0"),
        (format!("{NATIVE_TABLE}sysctls = {{ 'vm.swappiness' = '1' }}"), ":3: machine.native.sysctls:"),
        (format!("{NATIVE_TABLE}sysctls = {{ 'kernel.sem' = '1 2' }}"), ":3: machine.native.sysctls:"),
        (format!("{NATIVE_TABLE}resolver.hosts = ['db']"), ":3: machine.native.resolver.hosts:"),
        (format!("{NATIVE_TABLE}{}", container("a", "")), ":2: machine.native.rootfs: each"),
        (container("a", "") + &container("a", ""), "machine.native.container.name:"),
        (container("a", "env = ['A']"), ":4: machine.native.container.env:"),
        (container("a", "post-start = {}"), "machine.native.container.post-start:"),
        (container("a", "pre-stop = { command = ['x'], sleep = '1s' }"), "machine.native.container.pre-stop:"),
        (container("a", "health = { tcp = 1, tls = true }"), "health.tls:"),
        (container("a", "health = { tcp = 1, headers = ['A: b'] }"), "health.headers:"),
        (container("a", "health = { http = '1', headers = ['A b: c'] }"), "health.headers:"),
        (container("a", r#"health = { http = '1', headers = ["A: b\r\nC: d"] }"#), "health.headers:"),
        (container("a", "health = { http = '1', headers = ['Host: a', 'host: b'] }"), "only one `Host`"),
        (format!("{NATIVE_TABLE}{}ephemeral = true\nhost.path = 'a'", volume("/a")), "volume.ephemeral:"),
        (container("a", "depends-on.b = 'started'"), "which is no container"),
        (container("a", "depends-on.b = 'healthy'") + &container("b", ""), "has no health check"),
        (container("a", "depends-on.b = 'started'") + &container("b", "depends-on.a = 'started'"), "starting: a, b"),
        (container("a", "") + &volume("/a"), "it names no container"),
        (format!("{NATIVE_TABLE}volume = [{{ mount = [{{ target = '/a', container = 'a' }}] }}]"), "mount.container:"),
        (format!("{NATIVE_TABLE}volume = [{{ mount = [{{ target = '/a', subpath = '../b' }}] }}]"), "mount.subpath:"),
        (format!("ports = ['1:2', '127.0.0.1:1:3/proxy-v2']\n{NATIVE_TABLE}"), ":1: ports:"),
        (format!("[[net]]\nip = '10.1.0.0/24'\n{NATIVE_TABLE}"), ":2: net.ip:"),
        (format!("[[net]]\nip = '10.1.0.5/24'\ngateway = '10.1.1.1'\n{NATIVE_TABLE}"), ":3: net.gateway:"),
        (format!("[[net]]\ndns = ['10.1.1.1']\n{NATIVE_TABLE}"), ":2: net.dns:"),
        (format!("{NATIVE_TABLE}{RISCV_TABLE}"), "machine"),
        (format!("{NATIVE_TABLE}cpus = nan"), "nan or inf"),
        (container("a", "user = 'a'") + &container("b", "user = 1"), ":8: machine.native.container.user:"),
        ("name = \n".into(), "db.toml:1:"),
        (String::new(), "machine.native.command:"),
    ] {
        let error = load(&text).expect_err(&text);
        assert_eq!(error.code, ErrorCode::InvalidSpec);
        assert!(error.message.contains(expected) && error.hint.is_some(), "{text}\n{error}");
    }
}

#[test]
fn ports_need_the_cluster_network_or_in_the_foreground_one_unattached_interface() {
    for (net, in_foreground, under_daemon) in [
        ("", true, true),
        ("net = [{}]", true, false),
        ("net = [{ ip = '10.1.0.5/24' }]", true, false),
        ("net = [{ ip = '10.1.0.5/24', gateway = '10.1.0.1' }]", false, false),
        ("net = [{ tap = 'tap0' }]", false, false),
        ("net = [{}, {}]", false, false),
        ("net = [{ cluster = true }]", false, true),
    ] {
        let spec = load(&format!("ports = ['1:2']\n{net}\n{RISCV_TABLE}")).unwrap();
        assert_eq!(spec.validate_foreground().is_ok(), in_foreground, "{net}");
        assert_eq!(spec.validate_managed().is_ok(), under_daemon, "{net}");
    }
}

#[test]
fn ports_use_the_syntax_of_docker() {
    for (text, canonical) in [
        ("6379:6379", "0.0.0.0:6379:6379"),
        ("8080:80/tcp", "0.0.0.0:8080:80"),
        ("127.0.0.1:53:5353/udp", "127.0.0.1:53:5353/udp"),
        ("[::1]:1:2", "[::1]:1:2"),
        ("80", "0.0.0.0:0:80"),
        ("8080:80/proxy-v2", "0.0.0.0:8080:80/proxy-v2"),
    ] {
        let port: Port = text.parse().unwrap();
        assert_eq!((port.to_string().as_str(), canonical.parse()), (canonical, Ok(port)));
    }
    for text in ["", "x", "1:0", "1:2/sctp", "host:1:2", "1:2:3:4", "1:10.0.2.16:2", "70000:1", "1:", "tcp::1-:2"] {
        assert!(text.parse::<Port>().is_err(), "{text}");
    }
}

#[test]
fn malformed_device_flags_are_rejected() {
    for text in ["", "a,mode=x", "a,ro"] {
        assert!(text.parse::<Disk>().is_err(), "{text}");
    }
    for text in ["", "tap=", "none,mac=1:2:3:4:5:6", "none,mac=+2:2:3:4:5:6", "none,mac=2:2"] {
        assert!(text.parse::<Net>().is_err(), "{text}");
    }
    assert!("é".repeat(32).parse::<Seed>().is_err());
}

#[test]
fn a_backup_takes_every_setting_from_the_primary_and_keeps_its_own_resources() {
    let primary = load(&format!("clock = 'virtual'\n{RISCV_TABLE}[protection]\non-term = 'stop'")).unwrap();
    let local_spec = load("console = 'none'\n[machine.riscv]\nkernel = 'other'\n").unwrap();
    let backup = local_spec.clone().with_settings_of(primary.clone());
    assert_eq!((backup.clock, &backup.protection), (primary.clock, &primary.protection));
    assert_eq!((backup.console, backup.machine), (local_spec.console, local_spec.machine));
}

#[test]
fn ephemeral_volume_inherits_no_persistent_one() {
    let native = |name: Option<&str>, ephemeral| {
        let volume = Volume { name: name.map(Into::into), target: "/a".into(), ephemeral, ..Volume::default() };
        Native { volumes: vec![volume], ..Native::default() }
    };
    for was_ephemeral in [false, true] {
        let mut new = native(None, true);
        new.inherit_volume_names(&native(Some("old"), was_ephemeral));
        assert_eq!(new.volumes[0].name.is_some(), was_ephemeral);
    }
}
