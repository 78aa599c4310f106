//! Parses `project/compose.yaml` and invalid files.

use pollux_api::spec::Machine;
use pollux_api::{Error, ErrorCode};
use pollux_compose::{Condition, Context, Project, Variables};
use std::path::Path;
use std::process::Command;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/project/compose.yaml");
const VARIABLES: [(&str, &str); 3] = [("MODE", "test"), ("PASSED", "on"), ("TAG", "")];

fn parse(text: &str) -> Result<Project, Error> {
    let variables = Variables(VARIABLES.map(|(name, value)| (name.into(), value.into())).into());
    Project::parse(text, &Context { file: Path::new(FILE), name: None, variables: &variables })
}

#[test]
fn every_key_reaches_the_specification() {
    let project = parse(include_str!("project/compose.yaml")).unwrap();
    let [db, migrate, web] = &project.services[..] else { panic!("{project:?}") };
    assert_eq!([db, migrate, web].map(|service| &*service.spec.name), ["project-db", "project-migrate", "front"]);
    assert_eq!(
        Vec::from_iter(web.depends_on.values().copied()),
        [Condition::Healthy, Condition::CompletedSuccessfully]
    );
    let Machine::Native(native) = &web.spec.machine else { panic!("{web:?}") };
    assert_eq!(native.image.as_deref(), Some("registry.example/app:1"));
    assert_eq!(
        [&native.entrypoint[..], &native.command].concat(),
        ["/bin/sh", "-c", "exec app --colour #fff \"$1\"", "sh", "two words"]
    );
    assert_eq!(native.env, ["EMPTY=", "FROM_FILE=quoted value", "FROM_FILE_AND_HERE=here", "MODE=test", "PASSED=on"]);
    let ports = Vec::from_iter(web.spec.ports.iter().map(ToString::to_string)).join(" ");
    assert_eq!(ports, "0.0.0.0:2222:22 0.0.0.0:8080:80 0.0.0.0:0:443 127.0.0.1:9000:9100/udp 127.0.0.1:9001:9101/udp");
    assert_eq!(
        web.spec.aliases,
        ["shop.project_back", "web.project_back", "web.project_front", "www.project_back", "www.project_front"]
    );
    assert_eq!(web.copies, [(Path::new(FILE).with_file_name("web.env"), "/etc/app.env".into())]);
    assert_eq!((native.volumes.len(), native.secrets.len(), web.spec.labels.len()), (2, 2, 4));
    assert!(web.spec.shares_interface() && web.spec.protection.backups == 2 && web.spec.memory_bytes() == 512 << 20);
    let health = db.spec.health_check().unwrap();
    assert_eq!((health.command.join("|"), health.interval.0.as_secs()), ("/bin/sh|-c|pg_isready -q".into(), 90));
    assert!(migrate.spec.health_check().is_none() && project.notes.len() == 2 && migrate.spec.isolate, "{project:?}");
}

/// Docker resolves the variables, aliases, files and short forms. Its output must mean the same as its input.
#[test]
#[ignore = "needs docker-compose"]
fn file_means_the_same_as_after_docker_compose_config() {
    pollux_testing::require!("docker-compose");
    let output = Command::new("docker-compose").args(["-f", FILE, "config"]).envs(VARIABLES).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let normalized = String::from_utf8(output.stdout).unwrap();
    assert!(!normalized.contains("${") && !normalized.contains("env_file"), "{normalized}");
    let [ours, theirs] = [include_str!("project/compose.yaml"), &normalized].map(|text| parse(text).unwrap().services);
    assert_eq!(ours.len(), theirs.len());
    for (ours, theirs) in ours.iter().zip(&theirs) {
        assert_eq!(ours, theirs, "{normalized}");
    }
}

#[test]
fn invalid_file_is_refused_with_the_line_and_the_key() {
    let laughs: String = (1..30).map(|n| format!("\nx-{n}: &a{n} [*a{0}, *a{0}, *a{0}]", n - 1)).collect();
    for (service, expected) in [
        ("build: .\n    cap_add: [ALL]", ":4: services.a.build: the key is not supported, nor is `cap_add` in line 5"),
        ("x-other: 1", ":4: services.a.x-other"),
        ("healthcheck:\n      start_interval: 1s", ":5: services.a.healthcheck.start_interval"),
        ("healthcheck: { test: [sh] }", ":4: services.a.healthcheck.test"),
        ("ports:\n      - 80\n      - 1-2:3", ":6: services.a.ports"),
        ("ports: [80:1, 80:2]", ":4: services.a.ports: ports: a host port is published twice"),
        ("ports: [1-65535]", ":4: services.a.ports"),
        ("volumes: [data:/data]", "\"data\" is not defined"),
        ("volumes: ['./a:/a:z']", ":4: services.a.volumes"),
        ("volumes: ['/dev/null:/a']", "a socket or a device"),
        ("volumes: [/a/../b]", "not an absolute path"),
        ("volumes: [/a, /a/b]", "overlaps"),
        ("volumes: [{ type: tmpfs, target: /a }]", "services.a.volumes.type"),
        (
            "volumes: [v:/a]\n  b: { image: i, volumes: [v:/b] }\nvolumes: { v: }",
            ":5: services.b.volumes: v is also a volume of a",
        ),
        ("volumes: [v:/a]\nvolumes:\n  v: { external: true }", ":6: volumes.v.external"),
        ("networks: { default: { ipv4_address: 10.0.0.1 } }", "services.a.networks.default.ipv4_address"),
        ("restart: on-failure:3", ":4: services.a.restart"),
        ("depends_on: [b]", "\"b\" is not defined"),
        ("depends_on: [a]", ":4: services.a.depends_on: the dependencies form a cycle"),
        ("user: ${NAME:?is needed}", ":4: services.a.user: the variable NAME has no value: is needed"),
        ("env_file: missing.env", ":4: services.a.env_file"),
        ("command: \"'open\"", ":4: services.a.command"),
        ("container_name: a/b", ":4: services.a.container_name"),
        ("x-pollux: { protection: { colour: 1 } }", "services.a.x-pollux.protection.colour"),
        ("x-pollux: { memory: 1M }", ":4: services.a.x-pollux: memory"),
        ("user: a\nconfigs: {}", ":5: configs"),
        ("image: twice", ":4: invalid YAML"),
        ("ports: !reset []", ":4: invalid YAML"),
        ("user: [", "invalid YAML"),
        (&format!("user: {}", "[".repeat(10_000)), "invalid YAML"),
        (&format!("user: a\nx-0: &a0 a{laughs}"), "invalid YAML"),
    ] {
        let error = parse(&format!("services:\n  a:\n    image: i\n    {service}\n")).expect_err(expected);
        assert!(error.code == ErrorCode::InvalidSpec && error.message.contains(expected), "{expected}: {error}");
    }
}
