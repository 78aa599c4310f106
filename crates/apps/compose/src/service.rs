//! Converts the keys of one service, except its mounts, its networks and `x-pollux`.

use crate::variables::parse_env_file;
use crate::yaml::{Node, Parsed};
use crate::{Condition, PROJECT_LABEL, SERVICE_LABEL, Scope, Service, networks, read_text, settings};
use pollux_api::Spec;
use pollux_api::spec::{HealthCheck, Machine, Native, Restart, SpecError};
use std::collections::BTreeMap;

/// The supported keys of a service, each with the key of the specification that it sets.
const KEYS: [(&str, &str); 19] = [
    ("image", "machine.native.image"),
    ("container_name", "name"),
    ("hostname", "machine.native.hostname"),
    ("entrypoint", "machine.native.entrypoint"),
    ("command", "machine.native.command"),
    ("user", "machine.native.user"),
    ("working_dir", "machine.native.workdir"),
    ("environment", "machine.native.env"),
    ("env_file", "machine.native.env"),
    ("secrets", "machine.native.secret"),
    ("volumes", "machine.native.volume"),
    ("ports", "ports"),
    ("expose", "ports"),
    ("networks", "aliases"),
    ("restart", "restart"),
    ("healthcheck", "health"),
    ("labels", "labels"),
    ("depends_on", "none"),
    ("x-pollux", ""),
];

impl Scope<'_> {
    pub(crate) fn service(&mut self, name: &str, node: &Node) -> Parsed<Service> {
        node.check_keys(|key| KEYS.iter().any(|(own, _)| *own == key))?;
        let mut native = Native {
            image: Some(node.require("image")?.text()?),
            entrypoint: node.get("entrypoint").map(entrypoint).transpose()?.unwrap_or_default(),
            command: node.get("command").map(|command| arguments(command, node)).transpose()?.unwrap_or_default(),
            env: self.environment(node)?,
            user: node.parse_key("user")?,
            workdir: node.parse_key("working_dir")?,
            hostname: node.parse_key("hostname")?,
            ..Native::default()
        };
        let labels = node.get("labels").map(Node::assignments).transpose()?.into_iter().flatten();
        let mut labels = labels.map(|(name, value)| (name, value.unwrap_or_default())).collect();
        let copies = self.add_mounts(name, node, &mut native, &mut labels)?;
        let mut spec = Spec {
            name: node.parse_key("container_name")?.unwrap_or_else(|| format!("{}-{name}", self.project)),
            labels,
            ports: networks::ports(node)?,
            aliases: self.aliases(name, node)?,
            isolate: true,
            restart: Some(node.get("restart").map_or(Ok(Restart::No), restart)?),
            health: node.get("healthcheck").map(health_check).transpose()?,
            machine: Machine::Native(native),
            ..Spec::default()
        };
        spec.labels.extend([(PROJECT_LABEL.into(), self.project.clone()), (SERVICE_LABEL.into(), name.into())]);
        for own_settings in [self.top, node].into_iter().filter_map(|node| node.get("x-pollux")) {
            settings::apply(own_settings, &mut spec)?;
        }
        validate(&spec).map_err(|SpecError { key, cause, hint }| {
            let source = KEYS.iter().filter(|(_, own)| key.starts_with(own)).find_map(|(own, _)| node.get(own));
            source.unwrap_or(node).invalid(format!("{key}: {cause}"), hint)
        })?;
        let volume_size = self.default_volume_size(node)?;
        Ok(Service { name: name.into(), depends_on: self.dependencies(node)?, copies, volume_size, spec })
    }

    /// Returns the variables of `env_file`, overridden by those of `environment`.
    fn environment(&self, service: &Node) -> Parsed<Vec<String>> {
        let mut variables = BTreeMap::new();
        let outer = self.context.variables;
        for file in service.get("env_file").map_or(&[][..], Node::items_or_self) {
            if file.is_map() {
                file.check_keys(|key| ["path", "required"].contains(&key))?;
            }
            let path = self.host_path(&if file.is_map() { file.require("path")? } else { file }.text()?);
            if !path.exists() && file.parse_key("required")? == Some(false) {
                continue;
            }
            let text = read_text(&path)
                .map_err(|error| file.invalid(format!("{}: {error}", path.display()), "check the path"))?;
            let invalid =
                |(line, cause)| file.invalid(format!("{}:{line}: {cause}", path.display()), "correct that line");
            variables.extend(parse_env_file(&text, outer).map_err(invalid)?.0);
        }
        for (name, value) in service.get("environment").map(Node::assignments).transpose()?.unwrap_or_default() {
            match value.or_else(|| outer.get(&name).map(Into::into)) {
                Some(value) => variables.insert(name, value),
                None => variables.remove(&name),
            };
        }
        Ok(variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect())
    }

    fn dependencies(&self, service: &Node) -> Parsed<BTreeMap<String, Condition>> {
        let dependency = |(name, node): (String, &Node)| {
            Self::definition(self.top, "services", &name, node)?;
            if node.is_map() {
                node.check_keys(|key| ["condition", "required", "restart"].contains(&key))?;
            }
            node.require_default("required", "true").and_then(|()| node.require_default("restart", "false"))?;
            let hint = "use service_started, service_healthy or service_completed_successfully";
            match node.parse_key::<String>("condition")?.as_deref() {
                None | Some("service_started") => Ok((name, Condition::Started)),
                Some("service_healthy") => Ok((name, Condition::Healthy)),
                Some("service_completed_successfully") => Ok((name, Condition::CompletedSuccessfully)),
                Some(other) => Err(node.require("condition")?.invalid(format!("{other:?} is no condition"), hint)),
            }
        };
        service.get("depends_on").map(Node::named_entries).transpose()?.into_iter().flatten().map(dependency).collect()
    }
}

/// Checks a specification as it will be once its image has been pulled.
fn validate(spec: &Spec) -> Result<(), SpecError> {
    let mut spec = spec.clone();
    if let Machine::Native(native) = &mut spec.machine {
        native.rootfs = Some("rootfs.tar".into());
    }
    for health in spec.health.iter_mut().filter(|health| !health.disable) {
        health.command.push("true".into());
    }
    spec.validate_managed()
}

/// A list, or a string that is split as a shell would.
fn words(node: &Node) -> Parsed<Vec<String>> {
    if node.is_list() {
        return node.items()?.iter().map(Node::text).collect();
    }
    // In Compose, `#` starts no comment.
    const PLACEHOLDER: &str = "\0";
    let words = shlex::split(&node.text()?.replace('#', PLACEHOLDER))
        .ok_or_else(|| node.invalid("a quote is not closed", "close it"))?;
    Ok(words.iter().map(|word| word.replace(PLACEHOLDER, "#")).collect())
}

/// An empty entry point replaces the image's, which the specification writes as one empty string.
fn entrypoint(node: &Node) -> Parsed<Vec<String>> {
    words(node).map(|words| if words.is_empty() { vec![String::new()] } else { words })
}

fn arguments(node: &Node, service: &Node) -> Parsed<Vec<String>> {
    match words(node)? {
        words if words.is_empty() && service.get("entrypoint").is_none() => {
            Err(node.invalid("an empty command needs `entrypoint`", "repeat the image's entry point there"))
        }
        words => Ok(words),
    }
}

fn restart(node: &Node) -> Parsed<Restart> {
    match &*node.text()? {
        "no" | "false" => Ok(Restart::No),
        "on-failure" => Ok(Restart::OnFailure),
        // A stopped workload stays stopped in both cases.
        "always" | "unless-stopped" => Ok(Restart::Always),
        other => {
            Err(node.invalid(format!("{other:?} is not supported"), "use no, on-failure, always or unless-stopped"))
        }
    }
}

fn health_check(node: &Node) -> Parsed<HealthCheck> {
    node.check_keys(|key| ["test", "interval", "timeout", "retries", "start_period", "disable"].contains(&key))?;
    let test = match node.get("test") {
        Some(test) if test.is_list() => words(test)?,
        Some(script) => vec!["CMD-SHELL".into(), script.text()?],
        None => Vec::new(),
    };
    let command = match test.split_first().map(|(kind, rest)| (&**kind, rest)) {
        _ if node.parse_key("disable")? == Some(true) => return Ok(HealthCheck::disabled()),
        Some(("NONE", [])) => return Ok(HealthCheck::disabled()),
        None => Vec::new(),
        Some(("CMD", command @ [_, ..])) => command.into(),
        Some(("CMD-SHELL", script @ [_, ..])) => [&["/bin/sh".into(), "-c".into()], script].concat(),
        Some(_) => {
            return Err(node
                .require("test")?
                .invalid("it has no command", "start the list with CMD, CMD-SHELL or NONE"));
        }
    };
    let default = HealthCheck::default();
    Ok(HealthCheck {
        command,
        interval: node.parse_key("interval")?.unwrap_or(default.interval),
        timeout: node.parse_key("timeout")?.unwrap_or(default.timeout),
        retries: node.parse_key("retries")?.unwrap_or(default.retries),
        start_period: node.parse_key("start_period")?.unwrap_or(default.start_period),
        ..default
    })
}
