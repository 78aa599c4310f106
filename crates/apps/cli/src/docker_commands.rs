//! The commands of Docker that Pollux spells differently or lacks. docs/how-to/docker-commands.md has the same list.

use clap::error::{ContextKind, ContextValue};
use std::ffi::OsString;

/// Commands, separated by commas, and what to do instead.
const EQUIVALENTS: &[(&str, &str)] = &[
    ("attach", "`pollux console NAME` attaches to a workload"),
    (
        "build,builder,buildx",
        "build with Docker or Podman, and pass the result of `docker save` to `pollux image import`; `pollux compose` does that for `build:`",
    ),
    ("commit", "`pollux snapshot create` copies a running workload"),
    ("config,secret", "`pollux run --secret FILE` provides a file, and `-v FILE:PATH:ro` a configuration"),
    ("context", "`pollux api token --output FILE` writes a context for --context"),
    ("create", "`pollux run --dry-run` prints a specification, and `pollux run -d FILE.toml` starts it"),
    ("diff", "Pollux does not list changes; `pollux cp NAME:/ -` writes all files as an archive"),
    ("export", "`pollux cp NAME:/ -` writes the files of a workload as an archive"),
    (
        "history,image history,image inspect",
        "use Docker or skopeo; `pollux run --dry-run IMAGE` shows what Pollux would run",
    ),
    ("import", "`pollux run --rootfs FILE.tar` runs a root file system"),
    (
        "info,system",
        "`pollux doctor` checks the host, `pollux cluster hosts` lists the hosts, and `pollux image rm --all` frees space",
    ),
    ("load,image load", "`pollux image import FILE` reads the archive of `docker save`"),
    ("login,logout", "Pollux uses the logins of `docker login` and `podman login`"),
    (
        "network",
        "all workloads are on the cluster network; `pollux run --network-alias NAME.GROUP --isolate` forms groups",
    ),
    ("node,swarm", "`pollux cluster` sets up a cluster and manages its hosts"),
    ("prune", "`pollux rm $(pollux ps -q --filter status=exited)` removes the stopped workloads"),
    ("image prune", "`pollux image rm` removes the images that were not used recently"),
    ("push,save,search,image push,image save", "use Docker, Podman or skopeo; Pollux only pulls and imports images"),
    ("rename", "a name is fixed: remove the workload, and run it under another name with the same named volumes"),
    ("service,stack", "`pollux run -d` runs a service in the cluster, and `pollux compose up -d` several"),
    ("tag,image tag", "`pollux image import --tag NAME` names an image"),
    ("update", "`pollux apply --name NAME` changes a workload, such as its --memory or --restart"),
    ("version", "`pollux --version` prints it"),
];

fn unknown_command(error: &clap::Error) -> Option<&str> {
    match error.get(ContextKind::InvalidSubcommand)? {
        ContextValue::String(name) => Some(name),
        _ => None,
    }
}

/// Returns the hint for an unknown command that Docker has.
pub fn equivalent(error: &clap::Error) -> Option<&'static str> {
    // The usage is that of the parent: `Usage: pollux image [OPTIONS] <COMMAND>`.
    let usage = error.get(ContextKind::Usage)?.to_string();
    let parents = usage.split_whitespace().skip(2).take_while(|word| !word.starts_with(['[', '<']));
    let path = Vec::from_iter(parents.chain([unknown_command(error)?])).join(" ");
    EQUIVALENTS.iter().find(|(names, _)| names.split(',').any(|name| name == path)).map(|(_, hint)| *hint)
}

/// Rewrites `container COMMAND` to the command that it is another name for.
pub fn remove_container_prefix(parser: &clap::Command, mut args: Vec<OsString>) -> Vec<OsString> {
    let is_command = |index: &usize| {
        let error = || parser.clone().try_get_matches_from(&args[..=*index]).err();
        args[*index] == "container" && error().is_some_and(|error| unknown_command(&error) == Some("container"))
    };
    if let Some(index) = (1..args.len()).find(is_command) {
        args.remove(index);
        if let Some(command) = args.get_mut(index).filter(|command| *command == "ls" || *command == "list") {
            *command = "ps".into();
        }
    }
    args
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_missing_command_names_its_equivalent() {
        for (names, hint) in EQUIVALENTS {
            for name in names.split(',') {
                let error =
                    crate::command().try_get_matches_from(format!("pollux {name} -t x").split(' ')).unwrap_err();
                assert_eq!(crate::errors::from_usage(&error).hint.as_deref(), Some(*hint), "{name}");
            }
        }
    }

    #[test]
    fn container_prefix_is_removed_only_from_the_command() {
        for (given, expected) in [
            ("--host-dir container container ls -a", "--host-dir container ps -a"),
            ("container rm container", "rm container"),
            ("exec container ls", "exec container ls"),
        ] {
            let split = |text: &str| Vec::from_iter(format!("pollux {text}").split(' ').map(OsString::from));
            assert_eq!(remove_container_prefix(&crate::command(), split(given)), split(expected));
        }
    }
}
