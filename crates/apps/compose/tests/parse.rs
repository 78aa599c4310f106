//! Converts the project in `project`, variations of it, and invalid files.

use pollux_api::spec::{Condition, Machine, Native, StrategyKind};
use pollux_api::{Error, ErrorCode};
use pollux_compose::{Document, Project, Sources, Variables, Workload, read_text};
use std::path::Path;
use std::process::Command;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/project");
const VARIABLES: [(&str, &str); 3] = [("MODE", "test"), ("PASSED", "on"), ("TAG", "")];

fn sources() -> Sources {
    let environment = Variables(VARIABLES.map(|(name, value)| (name.into(), value.into())).into());
    Sources { working_directory: DIRECTORY.into(), environment, ..Sources::default() }
}

fn load() -> Project {
    Document::load(&sources()).unwrap().convert(&[]).unwrap()
}

/// Converts `texts` as if they were the files `0.yaml`, `1.yaml` and so on, of which the first `count` are named.
fn parse_files(texts: &[&str], count: usize) -> Result<Project, Error> {
    let read = |path: &Path| match path.file_stem().and_then(|stem| stem.to_str()?.parse::<usize>().ok()) {
        Some(index) => Ok(texts[index].to_owned()),
        None => read_text(path),
    };
    let files = (0..count).map(|index| format!("{index}.yaml").into()).collect();
    Document::load_with(&Sources { files, ..sources() }, &read)?.convert(&[])
}

fn parse(text: &str) -> Result<Project, Error> {
    parse_files(&[text], 1)
}

fn native(workload: &Workload) -> &Native {
    let Machine::Native(native) = &workload.spec.machine else { panic!("{workload:?}") };
    native
}

#[test]
fn every_key_reaches_the_specification() {
    let project = load();
    let [db, migrate, web] = &project.workloads[..] else { panic!("{project:?}") };
    assert_eq!([db, migrate, web].map(|workload| &*workload.spec.name), ["project-db", "project-migrate", "front"]);
    let conditions = Vec::from_iter(web.depends_on.values().map(|dependency| dependency.condition));
    assert_eq!(conditions, [Condition::Healthy, Condition::CompletedSuccessfully]);
    let own = native(web);
    assert_eq!(own.image.as_deref(), Some("registry.example/app:1"));
    assert_eq!(
        [&own.entrypoint[..], &own.command].concat(),
        ["/bin/sh", "-c", "exec app --colour #fff \"$1\"", "sh", "two words"]
    );
    assert_eq!(own.env, ["EMPTY=", "FROM_FILE=quoted value", "FROM_FILE_AND_HERE=here", "MODE=test", "PASSED=on"]);
    let ports = Vec::from_iter(web.spec.ports.iter().map(ToString::to_string)).join(" ");
    assert_eq!(ports, "0.0.0.0:2222:22 0.0.0.0:8080:80 0.0.0.0:0:443 127.0.0.1:9000:9100/udp 127.0.0.1:9001:9101/udp");
    assert_eq!(
        web.spec.aliases,
        ["shop.project_back", "web.project_back", "web.project_front", "www.project_back", "www.project_front"]
    );
    assert_eq!(own.binds[0].host.path, Path::new(DIRECTORY).join("web.env"));
    assert_eq!([own.binds.len(), own.volumes.len(), own.secrets.len(), web.spec.labels.len()], [3, 2, 0, 4]);
    assert_eq!(web.spec.memory_bytes(), 512 << 20);
    let health = db.spec.health_check().unwrap();
    assert_eq!((health.command.join("|"), health.interval.0.as_secs()), ("/bin/sh|-c|pg_isready -q".into(), 90));
    assert_eq!(db.spec.memory_bytes(), 1 << 30);
    assert_eq!(native(db).volumes[0].name.as_deref(), Some("project_rows"));
    assert!(migrate.spec.health_check().is_none() && migrate.spec.isolate, "{migrate:?}");
    assert!(db.spec.aliases.iter().any(|alias| alias.starts_with("database.")), "{db:?}");

    // These come from `extends` and from the override file.
    let toml = migrate.spec.to_toml().unwrap();
    let toml = toml.split_whitespace().collect::<String>().replace(",]", "]");
    for setting in [
        r#"command=["migrate","--to","8"]"#,
        r#"env=["KEPT=base","LEVEL=override"]"#,
        r#"cap-add=["CHOWN","SETUID"]"#,
        r#"cap-drop=["ALL"]"#,
        "init=true",
        "read-only=true",
        "tty=true",
        "stdin-open=true",
        "no-new-privileges=true",
        "pids-limit=50",
        "soft=200hard=300",
        r#""net.core.somaxconn"="1024""#,
        r#"servers=["192.0.2.53"]"#,
        r#"search=["example.org"]"#,
        r#"hosts=["mail=192.0.2.25"]"#,
        r#"stop-signal="SIGINT""#,
        r#"stop-timeout="1m""#,
        r#"log-size="2M""#,
        r#"memory="64M""#,
        "cpus=0.5",
        r#"target="/dev/shm"size="8M""#,
        r#"target="/run"size="1M"mode=448"#,
        "/project/base/common.yaml",
    ] {
        assert!(toml.contains(setting), "{setting}: {toml}");
    }
}

/// Docker resolves the variables, aliases, files and short forms. Its output must mean the same as its input.
#[test]
#[ignore = "needs docker-compose"]
fn file_means_the_same_as_after_docker_compose_config() {
    pollux_testing::require!("docker-compose");
    let output = Command::new("docker-compose").current_dir(DIRECTORY).arg("config").envs(VARIABLES).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let normalized = String::from_utf8(output.stdout).unwrap();
    assert!(!normalized.contains("${") && !normalized.contains("env_file"), "{normalized}");
    let ours = load().workloads;
    let theirs = parse(&normalized).unwrap().workloads;
    assert_eq!(ours.len(), theirs.len());
    for (ours, theirs) in ours.iter().zip(&theirs) {
        assert_eq!(ours, theirs, "{normalized}");
    }
}

#[test]
fn parallel_threads_select_the_strategy_and_a_cpu_limit_does_not() {
    for (keys, cpu_count, strategy) in [
        ("cpus: 2", 1, StrategyKind::Lockstep),
        ("deploy: { resources: { limits: { cpus: '2' } } }", 1, StrategyKind::Lockstep),
        ("cpus: 2, x-pollux: { parallel-threads: 4 }", 4, StrategyKind::Remus),
    ] {
        let workload = parse(&format!("services: {{ a: {{ image: i, {keys} }} }}")).unwrap().workloads.remove(0);
        assert_eq!(native(&workload).cpus, "2".parse().ok(), "{keys}");
        assert_eq!(native(&workload).cpu_count(), cpu_count, "{keys}");
        assert_eq!(workload.spec.protection.strategy, strategy, "{keys}");
    }
}

#[test]
fn own_settings_of_a_service_extend_those_of_the_project() {
    let text =
        "x-pollux: { protection: { backups: 2 } }\nservices: { a: { image: i, x-pollux: { ip: 10.1.0.50/24 } } }";
    let spec = parse(text).unwrap().workloads.remove(0).spec;
    assert!(spec.shares_interface() && spec.protection.backups == 2, "{spec:?}");
}

#[test]
fn later_files_reset_and_override_and_included_ones_add_services() {
    let base = "include: [2.yaml]\nservices: { a: { image: i, ports: [1:1], dns: [192.0.2.1], volumes: [/a, x:/b], user: u } }";
    let other = "services: { a: { ports: !override [2:2], dns: 192.0.2.2, volumes: ['y:/b'], user: !reset null } }\nvolumes: { x: , y: }";
    let included = "services: { b: { build: base, configs: [c] } }\nconfigs: { c: { content: 'mode ${MODE}' } }";
    let project = parse_files(&[base, other, included], 2).unwrap();
    let [a, b] = &project.workloads[..] else { panic!("{project:?}") };
    assert_eq!(Vec::from_iter(a.spec.ports.iter().map(|port| port.guest_port)), [2]);
    assert_eq!(native(a).resolver.servers.len(), 2);
    assert_eq!(
        Vec::from_iter(native(a).volumes.iter().map(|volume| volume.name.as_deref())),
        [None, Some("project_y")]
    );
    assert_eq!(native(a).user, None);
    assert_eq!(b.services[0].build.as_ref().unwrap().context, format!("{DIRECTORY}/base"));
    assert_eq!(b.generated_files[&native(b).binds[0].host.path].content, "mode test");
}

#[test]
fn services_that_share_files_or_a_network_stack_become_one_workload() {
    for (a, b, expected) in [
        ("volumes: [v:/a]", "volumes: [v:/b]", 1),
        ("volumes: ['./share:/a']", "volumes: ['./share:/b:ro']", 1),
        ("volumes: ['./share:/a']", "volumes: ['./share/inner:/b']", 1),
        ("volumes: ['./share/inner:/a']", "volumes: ['./share:/b:ro']", 1),
        ("volumes: [/a]", "volumes_from: [a]", 1),
        ("user: u", "network_mode: 'service:a'", 1),
        ("volumes: ['./share:/a:ro']", "volumes: ['./share:/b:ro']", 2),
        ("volumes: ['/etc/localtime:/a']", "volumes: ['/etc/localtime:/b']", 2),
        ("volumes: ['./share:/a']", "volumes: ['./shared:/b']", 2),
    ] {
        let text = format!("services:\n  a: {{ image: i, {a} }}\n  b: {{ image: i, {b} }}\nvolumes: {{ v: }}");
        let project = parse(&text).unwrap();
        assert_eq!(project.workloads.len(), expected, "{text}");
        if let [workload] = &project.workloads[..] {
            assert!(native(workload).containers.len() == 2 && native(workload).volumes.len() <= 1, "{workload:?}");
        }
    }
    // `b` must start between the two others.
    let text = "services:\n  a: { image: i, volumes: [v:/a] }\n  b: { image: i, depends_on: [a] }\n  \
                c: { image: i, volumes: [v:/a], depends_on: [b] }\nvolumes: { v: }";
    assert_eq!(parse(text).unwrap().workloads[0].services.len(), 3);
}

/// The expected words are those of Docker Compose 5.5.
#[test]
fn command_is_split_as_by_docker_compose() {
    for (command, expected) in [
        ("echo one && echo two > /x", &["echo", "one"][..]),
        (r"e\f; g", &["ef"]),
        (r#"a "b\n;" '\n' "" #"#, &["a", "b\n;", r"\n", "", "#"]),
    ] {
        let project = parse(&format!("services:\n  a:\n    image: i\n    command: |-\n      {command}")).unwrap();
        assert_eq!(native(&project.workloads[0]).command, expected);
    }
}

#[test]
fn all_refusals_come_at_once() {
    let text = "services:\n  a:\n    image: i\n    network_mode: host\n    devices: [/dev/dri]\n  b:\n    image: i\n    \
                volumes: ['/var/run/docker.sock:/s', '/proc:/p:ro']\n    colour: red\n";
    let message = parse(text).unwrap_err().message;
    for part in ["5 errors", ":4: services.a.network_mode", ":5: services.a.devices", "docker.sock", "/proc", "colour"]
    {
        assert!(message.contains(part), "{part}: {message}");
    }
}

#[test]
fn invalid_file_is_refused_with_the_line_and_the_key() {
    let laughs: String = (1..30).map(|n| format!("\nx-{n}: &a{n} [*a{0}, *a{0}, *a{0}]", n - 1)).collect();
    for (service, expected) in [
        ("build: { colour: 1 }", ":4: services.a.build.colour: the key is not supported"),
        ("cap_add: [MAGIC]", ":4: services.a.cap_add"),
        ("platform: linux/arm64", ":4: services.a.platform"),
        ("pid: host", ":4: services.a.pid"),
        ("extends: a", "extend each other"),
        ("user: a\ninclude: [0.yaml]", "include each other"),
        ("healthcheck: { test: [sh] }", ":4: services.a.healthcheck.test"),
        ("ports:\n      - 80\n      - 1-2:3-5", ":6: services.a.ports"),
        ("ports: [80:1, 80:2]", ":4: services.a.ports: ports: a host port is published twice"),
        ("ports: [1-65535]", ":4: services.a.ports"),
        ("volumes: [data:/data]", "\"data\" is not defined"),
        ("volumes: ['./a:/a:x']", ":4: services.a.volumes"),
        ("volumes: ['/dev/null:/a']", "/dev/null"),
        ("volumes: [/a/../b]", "not an absolute path"),
        ("volumes: [{ type: npipe, target: /a }]", "services.a.volumes.type"),
        (
            "volumes: [v:/a]\n    expose: [80]\n  b: { image: i, volumes: [v:/b], ports: [80] }\nvolumes: { v: }",
            "both listen on 80/tcp",
        ),
        ("volumes: [v:/a]\n    scale: 2\nvolumes: { v: }", "cannot share a volume"),
        ("volumes: [v:/a]\nvolumes:\n  v: { driver: nfs }", ":6: volumes.v.driver"),
        ("restart: sometimes", ":4: services.a.restart"),
        ("depends_on: [b]", "\"b\" is not defined"),
        ("depends_on: [a]", ":4: services.a.depends_on: the dependencies form a cycle"),
        ("user: ${NAME:?is needed}", ":4: services.a.user: the variable NAME has no value: is needed"),
        ("env_file: missing.env", ":4: services.a.env_file"),
        ("command: \"'open\"", ":4: services.a.command"),
        ("container_name: a/b", ":4: services.a.container_name"),
        ("x-pollux: { protection: { colour: 1 } }", "services.a.x-pollux.protection.colour"),
        ("x-pollux: { memory: 1M }", ":4: services.a.x-pollux.memory"),
        ("user: a\nmodels: {}", ":5: models"),
        ("image: twice", ":4: invalid YAML"),
        ("ports: !other []", "unknown tag !other"),
        ("user: [", "invalid YAML"),
        (&format!("user: {}", "[".repeat(10_000)), "invalid YAML"),
        (&format!("user: a\nx-0: &a0 a{laughs}"), "invalid YAML"),
    ] {
        let error = parse(&format!("services:\n  a:\n    image: i\n    {service}\n")).expect_err(expected);
        assert!(error.code == ErrorCode::InvalidSpec && error.message.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn later_file_sets_a_key_again_that_was_reset() {
    let first = "services: { a: { image: i, volumes: [/old] } }";
    let reset = "services: { a: { volumes: !reset [] } }";
    let project = parse_files(&[first, reset, "services: { a: { volumes: [/new] } }"], 3).unwrap();
    let [volume] = &native(&project.workloads[0]).volumes[..] else { panic!("{project:?}") };
    assert_eq!(volume.all_mounts()[0].target, "/new");
}

/// Writes `files` to a new directory, which has the subdirectory `deploy`.
fn directory_with(files: &[(&str, &str)]) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir(directory.path().join("deploy")).unwrap();
    for (name, text) in files {
        std::fs::write(directory.path().join(name), text).unwrap();
    }
    directory
}

fn load_in(directory: &Path, files: &[&str]) -> Result<Project, Error> {
    let files = files.iter().map(Into::into).collect();
    Document::load(&Sources { working_directory: directory.into(), files, ..Sources::default() })?.convert(&[])
}

#[test]
fn variables_that_choose_the_file_override_those_beside_it() {
    let directory = directory_with(&[
        (".env", "COMPOSE_FILE=deploy/c.yaml\nCOMPOSE_PROJECT_NAME=staging\nA=first"),
        ("deploy/.env", "A=second\nB=second"),
        ("deploy/c.yaml", "services: { a: { image: i, command: $A $B } }"),
    ]);
    let project = load_in(directory.path(), &[]).unwrap();
    assert_eq!(project.name, "staging");
    assert_eq!(native(&project.workloads[0]).command, ["first", "second"]);
}

#[test]
fn volumes_do_not_depend_on_the_path_to_the_file() {
    let directory = directory_with(&[("compose.yaml", "services: { a: { image: i, volumes: ['./data:/data'] } }")]);
    let from_below = load_in(&directory.path().join("deploy"), &["../compose.yaml"]).unwrap();
    assert_eq!(from_below.workloads[0].spec, load_in(directory.path(), &[]).unwrap().workloads[0].spec);
}

#[test]
fn variables_cannot_expand_without_limit() {
    let variable = format!("A={}\n", "x".repeat(100_000));
    for (in_variables, in_file) in [(50, 0), (0, 50)] {
        let variables = variable.clone() + &"B=$A\n".repeat(in_variables);
        let file = format!("services: {{ a: {{ image: i }} }}\nx-a: [{}]", "$A, ".repeat(in_file));
        let directory = directory_with(&[(".env", &variables), ("compose.yaml", &file)]);
        let error = load_in(directory.path(), &[]).unwrap_err();
        assert!(error.message.contains("4 MiB in all"), "{error}");
    }
}
