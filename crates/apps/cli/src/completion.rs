//! Completion in shells. The script of `pollux completion` runs `pollux` with [`VARIABLE`] set, which prints the candidates.

use crate::global::GlobalArgs;
use anyhow::{Context, Result};
use clap::{Arg, Command, FromArgMatches};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate, Shell};
use std::io::Write;
use std::time::Duration;

const VARIABLE: &str = "POLLUX_COMPLETE";
/// How long a shell waits for the daemon's response.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Zsh runs a file in `$fpath` for the first completion. Without this, that one would only define the function.
const ZSH_AUTOLOAD: &str = "if [[ $funcstack[1] == _pollux ]]; then _clap_dynamic_completer_pollux; fi\n";

/// What an argument names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Workload,
    Host,
    Volume,
}

/// The commands whose first positional argument is a name, separated by commas.
const POSITIONALS: [(Kind, &str); 3] = [
    (
        Kind::Workload,
        "rollback,status,inspect,stats,port,start,stop,restart,pause,unpause,kill,wait,rm,logs,exec,console,top,protect,\
         unprotect,switchover,migrate,test-failover,snapshot create,runner upgrade,vm ssh,cluster recover,\
         cluster store show,cluster store forget,observe",
    ),
    (Kind::Host, "cluster drain,cluster remove"),
    (Kind::Volume, "volume ls,volume inspect,volume rm,volume cp,volume resize,volume export,volume verify"),
];

/// The options whose value is a name, each after its command.
const OPTIONS: [(Kind, &str); 2] = [
    (Kind::Workload, "apply --name,snapshot ls --workload,snapshot restore --workload"),
    (Kind::Host, "run --prefer,apply --prefer,migrate --to,cluster recover --from"),
];

/// Prints the script for `shell`.
pub fn print_script(shell: Shell) -> Result<()> {
    let shells = Shells::builtins();
    let completer = shells.completer(&shell.to_string()).with_context(|| format!("{shell} is not supported"))?;
    let mut stdout = std::io::stdout();
    completer.write_registration(VARIABLE, "pollux", "pollux", "pollux", &mut stdout)?;
    if shell == Shell::Zsh {
        stdout.write_all(ZSH_AUTOLOAD.as_bytes())?;
    }
    Ok(())
}

/// If a shell's script has started this process, prints the candidates and exits.
pub fn run_if_requested() {
    CompleteEnv::with_factory(command).var(VARIABLE).complete();
}

fn command() -> Command {
    crate::command().mut_subcommands(|sub| add_candidates(sub, ""))
}

fn find_kind(table: &[(Kind, &str)], name: &str) -> Option<Kind> {
    table.iter().find(|(_, names)| names.split(',').any(|other| other == name)).map(|(kind, _)| *kind)
}

/// `parent` is the path of the command's parent, followed by a space unless it is empty.
fn add_candidates(command: Command, parent: &str) -> Command {
    let path = format!("{parent}{}", command.get_name());
    let first = command.get_positionals().next().map(|arg| arg.get_id().clone());
    let kind_of = |arg: &Arg| match arg.get_long() {
        Some(long) => find_kind(&OPTIONS, &format!("{path} --{long}")),
        // `Several` calls the further names `others`.
        None if Some(arg.get_id()) == first.as_ref() || arg.get_id() == "others" => find_kind(&POSITIONALS, &path),
        None => None,
    };
    let command = command.mut_args(|arg| match kind_of(&arg) {
        Some(kind) => arg.add(ArgValueCandidates::new(move || candidates(kind))),
        None => arg,
    });
    command.mut_subcommands(|sub| add_candidates(sub, &format!("{path} ")))
}

fn candidates(kind: Kind) -> Vec<CompletionCandidate> {
    // An error would garble the line that the user is typing.
    to_candidates(list_names(kind).unwrap_or_default())
}

/// Bash inserts a candidate without quotes, so a name from a daemon must be neither shell syntax nor a flag.
fn to_candidates(mut names: Vec<String>) -> Vec<CompletionCandidate> {
    names.retain(|name| pollux_arbiter::validate_name(name).is_ok() && !name.starts_with('-'));
    names.into_iter().map(CompletionCandidate::new).collect()
}

/// Asks the cluster that the unfinished command line and the environment select.
fn list_names(kind: Kind) -> Result<Vec<String>> {
    let line = std::env::args_os().skip_while(|arg| arg != "--").skip(1);
    let matches = crate::command().ignore_errors(true).try_get_matches_from(line)?;
    let mut global = GlobalArgs::from_arg_matches(&matches)?;
    global.load_remote()?;
    let daemon = || anyhow::Ok(global.daemon()?.with_timeout(Some(TIMEOUT)));
    Ok(match kind {
        Kind::Workload => {
            let mut names =
                Vec::from_iter(global.client().foreground_workloads()?.into_iter().map(|workload| workload.name));
            // A host without a cluster still has its workloads in the foreground.
            if let Ok(daemon) = daemon() {
                names.extend(daemon.list()?.into_iter().map(|workload| workload.name));
            }
            names
        }
        Kind::Host => daemon()?.hosts()?.hosts.into_iter().map(|host| host.name.0).collect(),
        Kind::Volume => daemon()?.volumes(false)?.into_iter().map(|volume| volume.name).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_from_a_daemon_is_no_shell_syntax() {
        let names = ["web$(id)", "web;id", "web >file", "/root/*", "--force", "web-1.a_b"].map(String::from);
        assert_eq!(to_candidates(names.into()), [CompletionCandidate::new("web-1.a_b")]);
    }

    #[test]
    fn every_listed_argument_exists() {
        let root = command();
        for name in POSITIONALS.iter().chain(&OPTIONS).flat_map(|(_, names)| names.split(',')) {
            let (path, long) = name.split_once(" --").map_or((name, None), |(path, long)| (path, Some(long)));
            let command = path.split(' ').try_fold(&root, Command::find_subcommand).expect(name);
            let arg = command.get_arguments().find(|arg| arg.get_long() == long).expect(name);
            assert!(arg.get::<ArgValueCandidates>().is_some(), "{name}");
        }
    }
}
