//! Reads the keys of one service. Those about mounts, networks, privileges and resources have their own modules.

use crate::draft::{Draft, Reference, Scope, host_access};
use crate::project::{Dependency, PullPolicy};
use crate::variables::{parse_env_file, read_text};
use crate::yaml::{Findings, Node, Parsed};
use crate::{build, files, mounts, networks, privileges, resources, settings};
use pollux_api::spec::{Condition, HealthCheck, Restart};
use std::collections::BTreeMap;

/// Reads all keys of the service `name`. A key with an error is left out.
pub(crate) fn read<'a>(scope: Scope<'a>, name: &str, node: &'a Node, findings: &mut Findings) -> Draft<'a> {
    let mut draft = Draft::new(name, node);
    draft.service.volume_size = findings.check(settings::volume_size(scope, node)).flatten();
    let mut keys = Vec::from_iter(findings.check(node.entries()).unwrap_or_default());
    // `deploy` overrides the keys that it repeats. The order of the others in the file has no meaning.
    keys.sort_by_key(|(key, _)| (key == "deploy", key));
    for (key, value) in keys.into_iter().filter(|(key, value)| !value.is_null() && !key.starts_with("x-")) {
        let read_item = match &**key {
            "volumes" => mounts::read_volume,
            "tmpfs" => mounts::read_tmpfs,
            "volumes_from" => mounts::read_volumes_from,
            "configs" => files::read_config,
            "secrets" => files::read_secret,
            "ports" => networks::read_port,
            _ => {
                findings.check(read_key(scope, &mut draft, key, value));
                continue;
            }
        };
        for item in value.items_or_self() {
            findings.check(read_item(scope, &mut draft, item));
        }
    }
    findings.check(networks::read_networks(scope, &mut draft));
    draft.container.env = findings.check(environment(node)).unwrap_or_default();
    if node.get("image").is_none() {
        draft.service.image = format!("{}-{name}", scope.project).to_lowercase();
        if node.get("build").is_none() {
            findings.errors.push(node.invalid("it has neither `image` nor `build`", "add one of them"));
        }
    }
    draft.container.image = Some(draft.service.image.clone());
    let restarts = draft.container.restart.is_some_and(|restart| restart != Restart::No);
    if restarts && draft.container.health.as_ref().is_some_and(|health| !health.disable) {
        draft.note("a failed health check restarts the service, while Docker only reports it");
    }
    draft
}

fn read_key<'a>(scope: Scope<'a>, draft: &mut Draft<'a>, key: &str, node: &'a Node) -> Parsed<()> {
    let container = &mut draft.container;
    match key {
        "image" => draft.service.image = node.text()?,
        "build" => draft.service.build = Some(build::read(scope, node)?),
        "pull_policy" => draft.service.pull_policy = Some(pull_policy(draft, node)?),
        "platform" => check_platform(node)?,
        "runtime" => check_runtime(node)?,
        "container_name" => draft.container_name = Some(node.text()?),
        "hostname" => draft.hostname = Some(node.text()?).filter(|name| !name.is_empty()),
        "entrypoint" => container.entrypoint = entrypoint(node)?,
        "command" => container.command = arguments(node, draft.node)?,
        "user" => container.user = Some(node.text()?).filter(|user| !user.is_empty()),
        "working_dir" => container.workdir = Some(node.text()?),
        "tty" => container.runtime.tty = node.flag()?,
        "init" => container.runtime.init = node.flag()?,
        "stop_signal" => container.stop_signal = Some(node.parse()?),
        "stop_grace_period" => draft.stop_timeout = Some(node.parse()?),
        "restart" => read_restart(draft, node)?,
        "healthcheck" => draft.container.health = Some(health_check(draft, node)?),
        "depends_on" => read_dependencies(draft, node)?,
        "labels" | "annotations" => {
            draft.labels.extend(node.assignments()?.into_iter().map(|(name, value)| (name, value.unwrap_or_default())));
        }
        "label_file" => draft.labels.extend(read_env_files(node)?),
        "stdin_open" => container.runtime.stdin_open = node.flag()?,
        "attach" if !node.flag()? => draft.note("`attach: false` has no effect; `up` without -d shows all output"),
        "profiles" => _ = node.texts()?,
        // `develop` is only for `docker compose watch`. The others are read with related keys.
        "attach" | "develop" | "environment" | "env_file" | "networks" | "extends" => {}
        "post_start" | "pre_stop" => {
            return Err(
                node.invalid("hooks are not supported", "run the commands in the entry point, or with `compose exec`")
            );
        }
        _ => {
            let is_known = networks::read_key(draft, key, node)?
                || privileges::read_key(draft, key, node)?
                || resources::read_key(draft, key, node)?;
            if !is_known {
                return Err(node.unknown_key());
            }
        }
    }
    Ok(())
}

fn pull_policy(draft: &mut Draft<'_>, node: &Node) -> Parsed<PullPolicy> {
    match &*node.text()? {
        "always" => Ok(PullPolicy::Always),
        "missing" | "if_not_present" => Ok(PullPolicy::Missing),
        "never" => Ok(PullPolicy::Never),
        "build" => Ok(PullPolicy::Build),
        interval if interval == "daily" || interval == "weekly" || interval.starts_with("every_") => {
            draft.note(format_args!("`pull_policy: {interval}` pulls at each `up`"));
            Ok(PullPolicy::Always)
        }
        other => Err(node.invalid(format!("{other:?} is no policy"), "use always, missing, never or build")),
    }
}

fn check_platform(node: &Node) -> Parsed<()> {
    let platform = node.text()?;
    let is_native = match platform.split('/').collect::<Vec<_>>()[..] {
        ["linux" | "amd64" | "x86_64" | ""] => true,
        ["linux", architecture, ..] => ["amd64", "x86_64"].contains(&architecture),
        _ => false,
    };
    if is_native {
        Ok(())
    } else {
        Err(node.invalid("only linux/amd64 is supported", "use an image for that platform"))
    }
}

fn check_runtime(node: &Node) -> Parsed<()> {
    match &*node.text()? {
        // The library OS isolates a container at least as well as these.
        "runc" | "crun" | "runsc" | "io.containerd.runc.v2" => Ok(()),
        other => Err(host_access(node, &format!("{other} is a runtime of the host"), "run this service with Docker")),
    }
}

/// Reads the files of `env_file` or `label_file`. A later file overrides an earlier one.
fn read_env_files(files: &Node) -> Parsed<BTreeMap<String, String>> {
    let mut variables = BTreeMap::new();
    for file in files.items_or_self() {
        if file.is_map() {
            file.check_keys(&["path", "required", "format"])?;
        }
        let path = if file.is_map() { file.require("path")? } else { file }.host_path()?;
        if !path.exists() && file.get("required").map(Node::flag).transpose()? == Some(false) {
            continue;
        }
        let text =
            read_text(&path).map_err(|error| file.invalid(format!("{}: {error}", path.display()), "check the path"))?;
        match file.parse_key::<String>("format")?.as_deref() {
            None => {
                let invalid =
                    |(line, cause)| file.invalid(format!("{}:{line}: {cause}", path.display()), "correct that line");
                let mut visible = file.origin.variables.clone();
                visible.0 = variables.clone().into_iter().chain(visible.0).collect();
                variables.extend(parse_env_file(&text, &visible).map_err(invalid)?.0);
            }
            Some("raw") => {
                let lines = text.lines().map(str::trim_start).filter(|line| !line.starts_with('#'));
                variables.extend(
                    lines.filter_map(|line| line.split_once('=')).map(|(name, value)| (name.into(), value.into())),
                );
            }
            Some(other) => return Err(file.invalid(format!("{other:?} is no format"), "use raw, or leave it out")),
        }
    }
    Ok(variables)
}

/// Returns the variables of `env_file`, overridden by those of `environment`.
fn environment(service: &Node) -> Parsed<Vec<String>> {
    let mut variables = service.get("env_file").map(read_env_files).transpose()?.unwrap_or_default();
    for (name, value) in service.get("environment").map(Node::assignments).transpose()?.unwrap_or_default() {
        match value.or_else(|| service.origin.variables.get(&name).map(Into::into)) {
            Some(value) => variables.insert(name, value),
            None => variables.remove(&name),
        };
    }
    Ok(variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect())
}

fn read_dependencies<'a>(draft: &mut Draft<'a>, dependencies: &'a Node) -> Parsed<()> {
    for (service, node) in dependencies.named_entries()? {
        if node.is_map() {
            node.check_keys(&["condition", "required", "restart"])?;
        }
        let condition = match node.parse_key::<String>("condition")?.as_deref() {
            None | Some("service_started") => Condition::Started,
            Some("service_healthy") => Condition::Healthy,
            Some("service_completed_successfully") => Condition::CompletedSuccessfully,
            Some(other) => {
                let hint = "use service_started, service_healthy or service_completed_successfully";
                return Err(node.require("condition")?.invalid(format!("{other:?} is no condition"), hint));
            }
        };
        let is_required = node.get("required").map_or(Ok(true), Node::flag)?;
        let dependency = Dependency { condition, is_required, restarts: node.is_set("restart")? };
        draft.depends_on.push((Reference { service, node }, dependency));
    }
    Ok(())
}

/// A list, or a string that is split as Docker Compose does: like a shell, but with the escapes `\n` and `\t`.
fn words(node: &Node) -> Parsed<Vec<String>> {
    if node.is_list() {
        return node.items()?.iter().map(Node::text).collect();
    }
    let text = node.text()?;
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match (character, quote) {
            ('\\', None | Some('"')) => word.get_or_insert_default().push(match characters.next() {
                Some('n') => '\n',
                Some('t') => '\t',
                Some(other) => other,
                None => return Err(node.invalid("it ends with a backslash", "remove that")),
            }),
            (_, Some(open)) if character == open => quote = None,
            ('"' | '\'', None) => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (' ' | '\t' | '\r' | '\n', None) => words.extend(word.take()),
            // No shell runs the command. Docker Compose drops all from here on.
            (';' | '&' | '|' | '<' | '>', None) => break,
            _ => word.get_or_insert_default().push(character),
        }
    }
    if quote.is_some() {
        return Err(node.invalid("a quote is not closed", "close it"));
    }
    words.extend(word);
    Ok(words)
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

fn read_restart(draft: &mut Draft<'_>, node: &Node) -> Parsed<()> {
    let text = node.text()?;
    draft.container.restart = Some(match text.split_once(':').unwrap_or((&text, "")) {
        ("no" | "false" | "none" | "", "") => Restart::No,
        ("on-failure", "" | "0") => Restart::OnFailure,
        ("on-failure", limit) if limit.parse::<u32>().is_ok() => {
            draft.note(format_args!("the restarts do not end after {limit} failures; their delay grows instead"));
            Restart::OnFailure
        }
        // A stopped workload stays stopped in both cases.
        ("always" | "unless-stopped", "") => Restart::Always,
        _ => return Err(node.invalid(format!("{text:?} is no policy"), "use no, on-failure, always or unless-stopped")),
    });
    Ok(())
}

fn health_check(draft: &mut Draft<'_>, node: &Node) -> Parsed<HealthCheck> {
    node.check_keys(&["test", "interval", "timeout", "retries", "start_period", "start_interval", "disable"])?;
    let test = match node.get("test") {
        Some(test) if test.is_list() => words(test)?,
        Some(script) => vec!["CMD-SHELL".into(), script.text()?],
        None => Vec::new(),
    };
    let command = match test.split_first().map(|(kind, rest)| (&**kind, rest)) {
        _ if node.is_set("disable")? => return Ok(HealthCheck::disabled()),
        Some(("NONE", _)) => return Ok(HealthCheck::disabled()),
        None => Vec::new(),
        Some(("CMD", command @ [_, ..])) => command.into(),
        Some(("CMD-SHELL", script @ [_, ..])) => [&["/bin/sh".into(), "-c".into()], script].concat(),
        Some(_) => {
            return Err(node
                .require("test")?
                .invalid("it has no command", "start the list with CMD, CMD-SHELL or NONE"));
        }
    };
    if node.parse_key::<pollux_api::Interval>("start_interval")?.is_some() {
        draft.note("`start_interval` has no effect; the first checks follow each other closely anyway");
    }
    // As in Docker, zero stands for the default.
    let default = HealthCheck::default();
    let duration = |key| Ok(node.parse_key::<pollux_api::Interval>(key)?.filter(|interval| !interval.0.is_zero()));
    Ok(HealthCheck {
        command,
        interval: duration("interval")?.unwrap_or(default.interval),
        timeout: duration("timeout")?.unwrap_or(default.timeout),
        retries: node.parse_key("retries")?.filter(|retries| *retries > 0).unwrap_or(default.retries),
        start_period: duration("start_period")?.unwrap_or(default.start_period),
        ..default
    })
}
