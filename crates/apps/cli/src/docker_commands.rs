//! The commands and flags of Docker that Pollux spells differently or lacks. docs/how-to/docker-commands.md lists them.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use std::ffi::OsString;

/// Commands, separated by commas, and what to do instead.
const EQUIVALENTS: &[(&str, &str)] = &[
    ("attach", "`pollux console NAME` attaches to a workload"),
    (
        "build,builder,buildx",
        "build with Docker or Podman, whose images `pollux run` finds; `pollux compose` builds those with `build:`",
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
    (
        "compose cp,compose top,compose stats,compose port,compose kill,compose events,compose wait,compose pause,compose unpause",
        "leave `compose` out, and name the workload that `pollux compose ps` shows, with --container if it has several services",
    ),
    ("compose run", "`pollux compose exec` runs a program in a service, and `compose up SERVICE` runs a service once"),
    ("compose rm,compose create", "`pollux compose down SERVICE` removes a service, and `compose up` creates it"),
    (
        "compose ls,compose images",
        "`pollux ps --filter label=pollux.compose.project` lists the workloads of all projects",
    ),
    ("image prune", "`pollux image rm` removes the images that were not used recently"),
    ("push,save,search,image push,image save", "use Docker, Podman or skopeo; Pollux only pulls and imports images"),
    ("rename", "a name is fixed: remove the workload, and run it under another name with the same named volumes"),
    ("service,stack", "`pollux run -d` runs a service in the cluster, and `pollux compose up -d` several"),
    ("tag,image tag", "`pollux image import --tag NAME` names an image"),
    ("update", "`pollux apply --name NAME` changes a workload, such as its --memory or --restart"),
    ("version", "`pollux --version` prints it"),
];

/// Flags of `docker run`, separated by commas, and what to do instead.
const RUN_FLAGS: &[(&str, &str)] = &[
    (
        "--attach,-a,--sig-proxy,--detach-keys",
        "leave it out: without -d, the input, the output and signals are passed on",
    ),
    ("--annotation,--label-file", "use --label"),
    ("--cidfile", "a workload has no ID besides its name; use --name"),
    (
        "--cpu-shares,-c,--cpu-period,--cpu-quota,--cpuset-cpus,--cpuset-mems,--cgroup-parent",
        "leave it out: the daemon sets up the control group, and --cpus limits the CPU time",
    ),
    (
        "--memory-swap,--memory-swappiness,--memory-reservation,--kernel-memory,--oom-kill-disable,--oom-score-adj",
        "leave it out: --memory is both the limit and the reservation",
    ),
    (
        "--blkio-weight,--device-read-bps,--device-write-bps,--device-read-iops,--device-write-iops,--storage-opt",
        "leave it out: Pollux does not limit the rate of I/O, and `-v NAME:/PATH,size=SIZE` limits a volume",
    ),
    (
        "--device,--device-cgroup-rule,--gpus",
        "a workload can move to another host, so it gets no device of one; run this container with Docker",
    ),
    ("--domainname", "give --hostname the full name"),
    ("--expose", "leave it out: other workloads reach every port, and -p publishes one"),
    ("--health-start-interval", "leave it out: --health-interval and --health-start-period set the times"),
    ("--link", "leave it out: workloads reach each other by name, and --network-alias adds names"),
    ("--log-driver,--log-opt", "leave it out: `pollux logs` reads the output, and --log-size sets how much is kept"),
    ("--mac-address", "use `--net cluster,mac=ADDRESS`"),
    (
        "--network,--net,--ip6,--link-local-ip",
        "workloads reach each other by name on the cluster network, and never use a host's; -p publishes a port, and \
         `--network-alias NAME.GROUP --isolate` forms a group",
    ),
    (
        "--pid,--ipc,--uts,--userns,--cgroupns",
        "leave it out: a workload has its own library OS, and shares no namespace with a host or another workload",
    ),
    (
        "--privileged",
        "a workload gets no access to its host; `--cap-add ALL` gives it all capabilities in its library OS",
    ),
    ("--quiet,-q", "leave it out: progress goes to standard error"),
    ("--runtime,--isolation", "leave it out: Pollux is the runtime"),
    (
        "--volumes-from,--volume-driver",
        "name each volume with -v; services of a Compose file can share one, and `pollux volume ls` lists them",
    ),
];

fn find_hint(table: &[(&str, &'static str)], name: &str) -> Option<&'static str> {
    table.iter().find(|(names, _)| names.split(',').any(|other| other == name)).map(|(_, hint)| *hint)
}

fn unknown_command(error: &clap::Error) -> Option<&str> {
    match error.get(ContextKind::InvalidSubcommand)? {
        ContextValue::String(name) => Some(name),
        _ => None,
    }
}

/// Returns the hint for an unknown command or flag that Docker has.
pub fn equivalent(error: &clap::Error) -> Option<&'static str> {
    let path = crate::errors::command_path(error);
    let mut path = Vec::from_iter(path.iter().map(String::as_str));
    if let Some(name) = unknown_command(error) {
        path.push(name);
        return find_hint(EQUIVALENTS, &path.join(" "));
    }
    let flag = error.get(ContextKind::InvalidArg)?.to_string();
    if error.kind() == ErrorKind::UnknownArgument && matches!(path[..], ["run" | "apply"]) {
        return find_hint(RUN_FLAGS, &flag);
    }
    // Pollux has a flag `--net` too, whose values are lists of keys.
    let value = error.get(ContextKind::InvalidValue)?.to_string();
    let is_docker_network = flag.starts_with("--net ") && !value.contains(['=', ',']);
    if is_docker_network { find_hint(RUN_FLAGS, "--net") } else { None }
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

    const GUIDE: &str = include_str!("../../../../docs/how-to/docker-commands.md");

    fn hint_for(args: &str) -> String {
        let error = crate::command().try_get_matches_from(format!("pollux {args}").split(' ')).unwrap_err();
        crate::errors::from_usage(&error).hint.unwrap_or_default()
    }

    #[test]
    fn every_missing_command_names_its_equivalent() {
        for (names, hint) in EQUIVALENTS {
            for name in names.split(',') {
                assert_eq!(hint_for(&format!("{name} -t x")), *hint, "{name}");
                assert!(GUIDE.contains(&format!("`{}`", name.trim_start_matches("image "))), "the guide lacks {name}");
            }
        }
    }

    #[test]
    fn every_missing_flag_of_run_names_its_equivalent() {
        for (flags, hint) in RUN_FLAGS {
            for flag in flags.split(',') {
                assert_eq!(hint_for(&format!("run -d {flag} host redis")), *hint, "{flag}");
                assert_eq!(hint_for(&format!("run --name x {flag}=host redis")), *hint, "{flag}");
                assert!(GUIDE.contains(&format!("`{flag}`")), "the guide lacks {flag}");
            }
        }
        assert!(hint_for("stop -a x").contains("--help"));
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
