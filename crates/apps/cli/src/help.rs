//! The parts of `--help` that clap does not derive: the groups of commands, the examples, and which options are
//! common.

use clap::{Arg, ArgAction, ArgMatches, Command};

/// The headings of `pollux --help`, and the commands under each.
const GROUPS: [(&str, &str); 6] = [
    (
        "Workloads",
        "run apply rollback ls ps status inspect stats port start stop restart pause unpause kill wait rm logs \
         exec console cp top",
    ),
    ("Protection", "protect unprotect switchover migrate test-failover"),
    ("Resources", "image images pull rmi volume snapshot runner vm compose"),
    ("Cluster", "cluster dashboard events webhook api doctor"),
    ("Diagnosis", "observe debug"),
    ("Services", "serve demo completion"),
];

/// The commands that take the flags of a specification.
const SPECIFICATION_COMMANDS: [&str; 2] = ["run", "apply"];

/// The flag that shows every option of such a command.
pub const HELP_ALL: &str = "help-all";

/// The options that `--help` shows for such a command.
const COMMON_OPTIONS: &str = "detach dry-run no-wait name memory publish ip restart health-cmd rootfs volume env \
    env-file secret user kernel append disk no-protect backups strategy";

const FOOTER: &str = "Example:
  pollux run -- /bin/echo hello

Exit status: 0 success; 1 failure; 2 invalid usage; 3 `status` or `doctor` has found a problem; 70 another replica holds the workload; 71 divergence; \
72 disk failure; 73 guest reset. A foreground workload exits with its guest's status.";

/// For each command: its path, the `VERB OBJECT` of its errors, and its examples without the leading `pollux`.
#[rustfmt::skip]
const COMMANDS: &[(&str, &str, &[&str])] = &[
    ("run", "run the workload", &[
        "run -p 127.0.0.1:6379:6379 redis:7",
        "run -d --name db -p 5432:5432 --env-file db.env postgres:17",
        "run --rootfs root.tar -- redis-server --protected-mode no",
        "run --kernel Image --disk root.img --append root=/dev/vda",
        "run --record date.rec -- /bin/date",
    ]),
    ("apply", "change the workload", &["apply db.toml --dry-run", "apply --name db --memory 4G postgres:17.2"]),
    ("rollback", "roll the workload back", &["rollback db"]),
    ("ls", "list the workloads", &["ls --json", "ls -q --filter host=host2"]),
    ("ps", "list the workloads", &["ps -a", "ps --filter label=tier=db --format {{.Names}}"]),
    ("status", "get the status", &["status db", "status"]),
    ("inspect", "inspect the workload", &["inspect db", "inspect -f {{.NetworkSettings.IPAddress}} db"]),
    ("stats", "read the resource use", &["stats", "stats --no-stream db"]),
    ("port", "list the ports", &["port db", "port db 5432"]),
    ("start", "start the workload", &["start db"]),
    ("stop", "stop the workload", &["stop db", "stop -t 10 web db"]),
    ("restart", "restart the workload", &["restart db"]),
    ("pause", "pause the guest", &["pause web"]),
    ("unpause", "resume the guest", &["unpause web"]),
    ("kill", "kill the workload", &["kill db", "kill -s HUP web"]),
    ("wait", "wait for the workload", &["wait migration"]),
    ("rm", "remove the workload", &["rm db", "rm --force --volumes db"]),
    ("logs", "read the output", &["logs -f --tail 20 db", "logs -t --since 10m db", "logs --previous db"]),
    ("exec", "run the program", &["exec db redis-cli ping", "exec -it db sh"]),
    ("console", "attach to the console", &["console web"]),
    ("cp", "copy the files", &["cp site.conf web:/etc/nginx/conf.d/", "cp web:/var/log/. logs"]),
    ("top", "show the processes", &["top web --backup"]),
    ("protect", "protect the workload", &["protect db", "protect web --strategy checkpoint"]),
    ("unprotect", "unprotect the workload", &["unprotect db"]),
    ("switchover", "switch over the workload", &["switchover db"]),
    ("migrate", "migrate the workload", &["migrate db --to host3"]),
    ("test-failover", "test a failover", &["test-failover db"]),
    ("image pull", "pull the image", &["image pull redis:7"]),
    ("image build", "build the image", &[
        "image build --native --packages redis-server",
        "image build --packages nginx --copy web.img",
    ]),
    ("image import", "import the image", &["image import app.tar --tag app:1", "image import debian.qcow2 --size 8G"]),
    ("image resize", "resize the image", &["image resize web.img 8G"]),
    ("image ls", "list the images", &["image ls"]),
    ("image rm", "remove the images", &["image rm redis:7", "image rm --older-than 30days --dry-run"]),
    ("image print-boot-files", "read the image", &["image print-boot-files debian.new/disk.img debian.qcow2"]),
    ("images", "list the images", &["images", "images -q redis"]),
    ("pull", "pull the image", &["pull redis:7"]),
    ("rmi", "remove the images", &["rmi redis:7"]),
    ("volume create", "create the volume", &["volume create data", "volume create ./data.img --size 4G --from /srv/data"]),
    ("volume ls", "list the volume", &["volume ls", "volume ls data", "volume ls @db:/data/pg", "volume ls ./data.img:/pg"]),
    ("volume inspect", "inspect the volume", &["volume inspect data"]),
    ("volume rm", "remove the volume", &["volume rm data", "volume rm ./data.img", "volume rm db@1767225600000"]),
    ("volume prune", "remove the unused volumes", &["volume prune", "volume prune --all --force"]),
    ("volume cp", "copy from the volume", &["volume cp @db:/data/pg copy", "volume cp ./data.img:/ rescued"]),
    ("volume resize", "resize the volume", &["volume resize data 20G", "volume resize @db:/data 20G"]),
    ("volume export", "export the volume", &["volume export data -o data.tar"]),
    ("volume import", "import the volume", &["volume import ./data.img data.tar --size 4G", "volume import @db:/data data.tar"]),
    ("volume verify", "check the disks", &["volume verify data", "volume verify @db", "volume verify ./data.img"]),
    ("snapshot create", "create the snapshot", &["snapshot create web /backups/monday"]),
    ("snapshot ls", "list the snapshots", &["snapshot ls --workload db", "snapshot ls history /backups"]),
    ("snapshot restore", "restore the workload", &[
        "snapshot restore restored --workload db --at 2026-01-01T12:00:00Z",
        "snapshot restore restored --snapshot monday --history history --at @1767225600",
    ]),
    ("runner ls", "list the runners", &["runner ls"]),
    ("runner import", "import the runner", &["runner import crash.rec"]),
    ("runner upgrade", "change the runner", &["runner upgrade db", "runner upgrade db --to 3f2a9c41d07e"]),
    ("runner rm", "remove the runner", &["runner rm 3f2a9c41d07e"]),
    ("vm ssh", "log in to the VM", &["vm ssh web systemctl status nginx"]),
    ("compose up", "start the services", &["compose up -d", "compose up -d --copy-volumes", "compose -f shop.yaml -p shop up -d web"]),
    ("compose down", "stop the services", &["compose down", "compose down --volumes"]),
    ("compose ps", "list the services", &["compose ps"]),
    ("compose exec", "run the program", &["compose exec web sh"]),
    ("compose logs", "read the output", &["compose logs -f web"]),
    ("compose start", "start the services", &["compose start web"]),
    ("compose stop", "stop the services", &["compose stop", "compose stop -t 5 web"]),
    ("compose restart", "restart the services", &["compose restart web"]),
    ("compose pull", "pull the images", &["compose pull"]),
    ("compose build", "build the images", &["compose build web"]),
    ("compose config", "read the Compose file", &["compose config"]),
    ("cluster init", "create the cluster", &["cluster init", "cluster init --name host1 --store etcd:a:2379,b:2379,c:2379"]),
    ("cluster token", "create a token", &["cluster token host2"]),
    ("cluster join", "join the cluster", &["cluster join TOKEN --rack b"]),
    ("cluster leave", "leave the cluster", &["cluster leave"]),
    ("cluster set", "change the settings", &["cluster set --interface eth0", "cluster set --memory 8G --unset rack"]),
    ("cluster hosts", "list the hosts", &["cluster hosts"]),
    ("cluster drain", "drain the host", &["cluster drain host2", "cluster drain host2 --wait-for-connections 10m", "cluster drain host2 --undo"]),
    ("cluster remove", "remove the host", &["cluster remove host2"]),
    ("cluster jobs", "list the jobs", &["cluster jobs"]),
    ("cluster cancel", "cancel the job", &["cluster cancel 1798300000000"]),
    ("cluster recover", "recover the workload", &["cluster recover db", "cluster recover db --from host2"]),
    ("cluster trust show", "read the trust directory", &["cluster trust show"]),
    ("cluster trust token", "create a token", &["cluster trust token 10.0.0.9:7879"]),
    ("cluster trust forget", "remove the peer", &["cluster trust forget host2"]),
    ("cluster trust name", "name this host", &["cluster trust name gateway"]),
    ("cluster trust rotate", "rotate the key", &["cluster trust rotate"]),
    ("cluster store move", "move the store", &["cluster store move host3", "cluster store move etcd:a:2379,b:2379,c:2379", "cluster store move --force"]),
    ("cluster store init", "initialise the store", &["cluster store init /srv/shared/pollux"]),
    ("cluster store show", "read the claim", &["cluster store show db"]),
    ("cluster store forget", "release the claim", &["cluster store forget db"]),
    ("dashboard", "create a link", &["dashboard", "dashboard --role read --expires 30d"]),
    ("events", "read the events", &["events", "events --since 1h --until 0s --filter workload=db"]),
    ("webhook set", "set the webhook", &["webhook set https://alerts.example.com/pollux", "webhook set -"]),
    ("webhook show", "show the webhook", &["webhook show"]),
    ("webhook rm", "remove the webhook", &["webhook rm"]),
    ("api listen", "serve the API", &["api listen 0.0.0.0:7878 --name host1.example.com"]),
    ("api close", "stop serving the API", &["api close"]),
    ("api token", "create a token", &["api token prometheus --role read", "api token alice --role admin -o context.toml"]),
    ("api tokens", "list the tokens", &["api tokens"]),
    ("api revoke", "revoke the token", &["api revoke alice"]),
    ("api ca", "read the certificate", &["api ca"]),
    ("doctor", "check the host", &["doctor", "doctor --image redis:7"]),
    ("observe ps", "list the processes", &["observe web ps", "observe boot.rec --at 1500000000 ps"]),
    ("observe load", "show the load", &["observe web --backup load"]),
    ("observe dmesg", "read the kernel log", &["observe web dmesg"]),
    ("observe modules", "list the modules", &["observe web modules"]),
    ("observe sockets", "list the sockets", &["observe web sockets"]),
    ("observe mounts", "list the mounts", &["observe web mounts"]),
    ("observe threads", "list the threads", &["observe web threads 1"]),
    ("observe files", "list the open files", &["observe web files 1"]),
    ("observe maps", "list the mappings", &["observe web maps 1"]),
    ("observe cat-proc", "read the file", &["observe web cat-proc meminfo"]),
    ("observe check", "check the guest", &["observe web --backup check"]),
    ("observe symbols", "write the symbols", &["observe boot.rec symbols kernel.sym"]),
    ("observe read", "read the values", &["observe db read redis-server server+52:i32 '[server+24]:str'"]),
    ("observe core", "write the core file", &["observe web core web.core"]),
    ("observe stack", "read the stacks", &["observe web stack 440"]),
    ("observe watch", "watch the guest", &["observe web --backup watch --on hang=record:/var/lib/findings"]),
    ("debug replay", "replay the recording", &["debug replay boot.rec --quiet"]),
    ("debug gdb", "start the debugger", &["debug gdb boot.rec --at 1500000000"]),
    ("debug last-write", "find the write", &["debug last-write boot.rec jiffies"]),
    ("debug last-call", "find the call", &["debug last-call boot.rec do_exit --count 3"]),
    ("debug last-exec", "find the program's start", &["debug last-exec boot.rec redis-server"]),
    ("debug last-exit", "find the exit", &["debug last-exit boot.rec 151"]),
    ("serve daemon", "run the daemon", &["serve daemon --detach"]),
    ("serve gateway", "run the gateway", &["serve gateway"]),
    ("serve pod", "run the pod", &["serve pod -- redis-server"]),
    ("serve init-pod", "prepare the pod", &["serve init-pod"]),
    ("serve pod-container", "describe the container", &["serve pod-container metrics -- redis_exporter"]),
    ("serve claims", "serve the claims", &["serve claims --writable"]),
    ("serve check-boot", "check the specification", &["serve check-boot spec.json"]),
    ("serve witness", "run the witness", &["serve witness --detach", "serve witness --listen 0.0.0.0:7879 --dir /srv/witness"]),
    ("demo", "run the demo", &["demo", "demo --dashboard", "demo --vm --failovers 2"]),
    ("completion", "print the script", &["completion bash"]),
    ("manual", "write the manual pages", &["manual man1"]),
    ("history-writer", "write the history", &["history-writer"]),
    ("broker", "run the broker", &["broker db"]),
    ("detector", "run the detector", &["detector"]),
    ("replica", "run the replica", &["replica launch.json"]),
];

/// Adds the groups and the examples to the top-level command.
pub fn add_groups_and_examples(command: Command) -> Command {
    // clap cannot put subcommands under headings, so the list is part of the help template.
    let style = command.get_styles().get_header();
    let mut list = String::new();
    for (heading, names) in GROUPS {
        list += &format!("{style}{heading}:{style:#}\n");
        for sub in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            list += &format!("  {:<15}{}\n", sub.get_name(), sub.get_about().unwrap_or_default());
        }
        list += "\n";
    }
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{list}{style}Options:{style:#}\n{{options}}{{after-help}}"
    );
    command.help_template(template).after_help(FOOTER).mut_subcommands(|sub| add_examples(sub, ""))
}

/// Adds examples to `command` and its subcommands. A command with subcommands shows the examples of its first one.
fn add_examples(command: Command, parent: &str) -> Command {
    let prefix = format!("{parent}{} ", command.get_name());
    let row = COMMANDS.iter().find(|(path, ..)| format!("{path} ").starts_with(&prefix));
    let examples = row.map_or(&[][..], |(.., examples)| examples);
    let lines: String = examples.iter().map(|example| format!("\n  pollux {example}")).collect();
    let plural = if examples.len() > 1 { "s" } else { "" };
    let examples = format!("Example{plural}:{lines}");
    if SPECIFICATION_COMMANDS.contains(&prefix.trim_end()) {
        return show_only_common_options(command, &prefix, &examples);
    }
    command.after_help(examples).mut_subcommands(|sub| add_examples(sub, &prefix))
}

/// Makes `--help` show the [`COMMON_OPTIONS`], and adds [`HELP_ALL`]. `prefix` is the command's path and a space.
fn show_only_common_options(command: Command, prefix: &str, examples: &str) -> Command {
    let is_common = |arg: &Arg| arg.get_long().is_none_or(|long| COMMON_OPTIONS.split(' ').any(|name| name == long));
    let help = Arg::new("help").short('h').long("help").action(ArgAction::HelpShort).help("Print the common options");
    let help_all = Arg::new(HELP_ALL).long(HELP_ALL).action(ArgAction::HelpLong).help("Print all options");
    command
        .mut_args(|arg| if is_common(&arg) { arg } else { arg.hide_short_help(true) })
        .disable_help_flag(true)
        .next_help_heading(None::<&str>)
        .args([help, help_all])
        .after_help(format!("{examples}\n\nThese are the common options. `pollux {prefix}--{HELP_ALL}` shows all."))
        .after_long_help(examples.to_owned())
}

/// The names of the selected command and its parents, such as `cluster trust show`.
pub fn path(matches: &ArgMatches) -> String {
    let commands = std::iter::successors(matches.subcommand(), |(_, matches)| matches.subcommand());
    commands.map(|(name, _)| name).collect::<Vec<_>>().join(" ")
}

/// What the command at `path` does, as the `VERB OBJECT` of an error message.
pub fn action(path: &str) -> &'static str {
    COMMANDS.iter().find(|row| row.0 == path).map_or("run the command", |row| row.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaf_commands(command: &Command, parent: &str) -> Vec<String> {
        let expand = |sub: &Command| match format!("{parent}{}", sub.get_name()) {
            path if sub.has_subcommands() => leaf_commands(sub, &format!("{path} ")),
            path => vec![path],
        };
        command.get_subcommands().flat_map(expand).collect()
    }

    #[test]
    fn every_visible_command_is_in_one_group() {
        let command = crate::command();
        let visible = command.get_subcommands().filter(|sub| !sub.is_hide_set()).map(Command::get_name);
        assert_eq!(visible.collect::<Vec<_>>().join(" "), GROUPS.map(|(_, names)| names).join(" "));
        command.debug_assert();
    }

    fn help_text(path: &str, flag: &str) -> String {
        let error = crate::command().try_get_matches_from(format!("pollux {path} {flag}").split(' ')).unwrap_err();
        assert_eq!(error.kind(), clap::error::ErrorKind::DisplayHelp);
        error.to_string()
    }

    /// Returns the long options that `help` describes, without the global ones.
    fn listed_options(help: &str) -> Vec<&str> {
        let mut options = Vec::new();
        for section in help.split("\n\n").filter(|section| !section.starts_with("Global options:")) {
            for line in section.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --")) {
                options.extend(line.split(' ').find_map(|word| word.strip_prefix("--")));
            }
        }
        options.retain(|option| !option.starts_with("help"));
        options
    }

    #[test]
    fn help_shows_the_common_options_and_names_the_way_to_all() {
        let mut shown = Vec::new();
        for path in SPECIFICATION_COMMANDS {
            let help = help_text(path, "--help");
            let options = listed_options(&help);
            assert!((15..=20).contains(&options.len()), "{path}: {options:?}");
            assert!(help.trim_end().ends_with(&format!("`pollux {path} --help-all` shows all.")), "{help}");
            assert!(!help.contains("epoch"), "{help}");
            shown.extend(options.into_iter().map(str::to_owned));

            let all = help_text(path, "--help-all");
            let root = crate::command();
            let command = path.split(' ').fold(&root, |parent, name| parent.find_subcommand(name).unwrap());
            for long in command.get_arguments().filter_map(Arg::get_long) {
                assert!(all.contains(&format!("--{long}")), "{path} --{long}");
            }
        }
        for option in COMMON_OPTIONS.split(' ') {
            assert!(shown.iter().any(|name| name == option), "no command has --{option}");
        }
    }

    #[test]
    fn every_command_has_examples_that_parse() {
        assert_eq!(leaf_commands(&crate::command(), ""), COMMANDS.iter().map(|row| row.0).collect::<Vec<_>>());
        for (expected, _, examples) in COMMANDS {
            assert!(!examples.is_empty(), "{expected}");
            for example in *examples {
                let matches = crate::command().try_get_matches_from(format!("pollux {example}").split(' '));
                assert_eq!(path(&matches.unwrap_or_else(|error| panic!("{example}: {error}"))), *expected);
            }
        }
    }
}
