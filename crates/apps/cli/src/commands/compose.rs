//! `pollux compose`: reads the files of a project, and runs one of its commands.

pub mod images;
pub mod list;
pub mod logs;
pub mod services;
pub mod up;
pub mod volumes;

use super::session;
use crate::commands::image::cache;
use crate::container::{PullPolicy, find_or_pull, open_store};
use crate::global::GlobalArgs;
use crate::host_files::{describe_bind, describe_volume};
use crate::output::sanitize;
use anyhow::Result;
use clap::{Args, Subcommand};
use list::PsArgs;
use logs::{ServiceLogOptions, print_logs};
use pollux_api::spec::Machine;
use pollux_api::{Error, ErrorCode, Interval};
use pollux_compose::{Document, Project, Service, Sources, Variables, Workload};
use services::{DownArgs, select};
use std::io::IsTerminal;
use std::path::PathBuf;
use up::UpArgs;

#[derive(Args, Debug)]
pub struct ComposeArgs {
    /// A Compose file; each further one overrides the earlier ones [default: compose.yaml or docker-compose.yml, with its .override file]
    #[arg(short, long)]
    file: Vec<PathBuf>,
    /// The project's name, which starts the names of its workloads and volumes [default: the name of its directory]
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    /// Where the relative paths in the files start [default: the directory of the first file]
    #[arg(long, value_name = "DIR")]
    project_directory: Option<PathBuf>,
    /// A file with the variables for interpolation [default: .env in the project's directory]
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Also use the services with this profile
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    #[command(subcommand)]
    command: ComposeCommand,
}

#[derive(Args, Debug)]
struct ServiceArgs {
    /// Only these services
    services: Vec<String>,
}

#[derive(Args, Debug)]
struct StopArgs {
    /// How long each service may take to shut down [default: its stop_grace_period]
    #[arg(short, long, value_name = "DURATION|SECONDS", value_parser = crate::time_args::parse_timeout)]
    timeout: Option<Interval>,
    /// Only these services
    services: Vec<String>,
}

#[derive(Args, Debug)]
struct ExecArgs {
    /// The service
    service: String,
    /// Give the program no terminal
    #[arg(short = 'T', long, alias = "no-TTY")]
    no_tty: bool,
    /// Pass the standard input on, as is the default
    #[arg(short, long, hide = true)]
    interactive: bool,
    /// Give the program a terminal, even if this command has none
    #[arg(short, long, conflicts_with = "no_tty")]
    tty: bool,
    /// Return once the program has started, and discard its output
    #[arg(short, long)]
    detach: bool,
    /// Add an environment variable; without a value, copy it from the current environment
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// The user, by name or number [default: the service's]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// The working directory [default: the service's]
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// The number of the replica, if the service has several
    #[arg(long, default_value = "1")]
    index: std::num::NonZeroUsize,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

#[derive(Args, Debug)]
struct BuildArgs {
    /// Do not use the builder's cache
    #[arg(long)]
    no_cache: bool,
    /// Pull the base images again
    #[arg(long)]
    pull: bool,
    /// Set a variable of the Dockerfile
    #[arg(long, value_name = "NAME=VALUE")]
    build_arg: Vec<String>,
    /// Only these services
    services: Vec<String>,
}

#[derive(Args, Debug)]
struct ConfigArgs {
    /// Only check the files
    #[arg(short, long)]
    quiet: bool,
    /// Print only the names of the services
    #[arg(long, conflicts_with = "quiet")]
    services: bool,
}

#[derive(Subcommand, Debug)]
enum ComposeCommand {
    /// Create or change the services, start them in the order of their dependencies, and show their output
    Up(UpArgs),
    /// Stop and remove the services; their volumes stay
    Down(DownArgs),
    /// List the services
    Ps(PsArgs),
    /// Run a program in a service, with a terminal if this command has one
    Exec(ExecArgs),
    /// Show the output of the services
    Logs {
        #[command(flatten)]
        options: ServiceLogOptions,
        /// Only these services
        services: Vec<String>,
    },
    /// Start services that exist
    Start(ServiceArgs),
    /// Stop services without removing them
    Stop(StopArgs),
    /// Restart services, with the current content of their mounted files; only `up` applies changes of the Compose file
    Restart(StopArgs),
    /// Pull the images of the services that are not built
    Pull(ServiceArgs),
    /// Build the images of the services with Docker, Podman or Buildah
    Build(BuildArgs),
    /// Check the files, and print the specification of each workload
    Config(ConfigArgs),
}

impl ComposeArgs {
    fn load(&self) -> Result<Document> {
        let environment =
            std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        Ok(Document::load(&Sources {
            working_directory: std::env::current_dir()?,
            files: self.file.clone(),
            project_directory: self.project_directory.clone(),
            project_name: self.project_name.clone(),
            env_files: self.env_file.clone(),
            profiles: self.profile.clone(),
            environment: Variables(environment.collect()),
        })?)
    }

    /// Returns the project, with the profiles of the services in `names`. Fails if it lacks one of those.
    fn project(&self, names: &[String]) -> Result<Project> {
        let project = self.load()?.convert(names)?;
        for name in &project.unset_variables {
            tracing::warn!("the variable {name} is not set, and counts as empty");
        }
        if let Some(name) = names.iter().find(|name| project.workloads_of(name).next().is_none()) {
            let error =
                Error::new(ErrorCode::NotFound, format!("cannot find the service {name:?} in the Compose file"));
            return Err(error.hint("`pollux compose config --services` lists them").into());
        }
        Ok(project)
    }

    /// Returns the project for a command that acts on what the cluster has. A mistake in a file must not keep an operator
    /// from that, so the result may have only the name.
    fn running_project(&self, global: &GlobalArgs) -> Result<Project> {
        let is_missing = |error: &anyhow::Error| {
            error.downcast_ref::<Error>().is_some_and(|error| error.code == ErrorCode::NotFound)
        };
        let document = match (self.load(), &self.project_name) {
            (Err(error), Some(name)) if self.file.is_empty() && is_missing(&error) => {
                return Ok(Project { name: name.clone(), ..Project::default() });
            }
            (document, _) => document?,
        };
        let name = document.name.clone();
        let mut project = match document.convert(&[]) {
            // Only the files say which volumes are external.
            Err(error) if matches!(&self.command, ComposeCommand::Down(down) if down.volumes) => {
                return Err(error.into());
            }
            result => result.unwrap_or(Project { name, ..Project::default() }),
        };
        services::keep_names(&mut project, global)?;
        Ok(project)
    }
}

/// Runs a command and returns the exit status.
pub fn run(args: &ComposeArgs, global: &GlobalArgs) -> Result<u8> {
    match &args.command {
        ComposeCommand::Up(up) => {
            let mut project = args.project(&up.services)?;
            services::keep_names(&mut project, global)?;
            let started = up::up(&project, up, global)?;
            if up.detach || up.wait { Ok(()) } else { attach(project, &started, global) }
        }
        ComposeCommand::Down(down) => services::down(&args.running_project(global)?, down, global),
        ComposeCommand::Ps(ps) => list::ps(&args.running_project(global)?, ps, global),
        ComposeCommand::Exec(exec_args) => return exec(&args.running_project(global)?, exec_args, global),
        ComposeCommand::Logs { options, services } => {
            print_logs(&select(&args.running_project(global)?, services, global)?, options, global)
        }
        ComposeCommand::Start(start) => services::start(&args.running_project(global)?, &start.services, global),
        ComposeCommand::Stop(stop) => {
            services::stop(&args.running_project(global)?, &stop.services, stop.timeout, global)
        }
        ComposeCommand::Restart(restart) => {
            services::restart(&args.running_project(global)?, &restart.services, restart.timeout, global)
        }
        ComposeCommand::Pull(ServiceArgs { services }) => pull(&args.project(services)?, services, global),
        ComposeCommand::Build(build_args) => build(&args.project(&build_args.services)?, build_args, global),
        ComposeCommand::Config(config) => print_config(&args.project(&[])?, config, global),
    }
    .map(|()| 0)
}

fn exec(project: &Project, args: &ExecArgs, global: &GlobalArgs) -> Result<u8> {
    let selections = select(project, std::slice::from_ref(&args.service), global)?;
    let missing = || Error::new(ErrorCode::NotFound, format!("cannot find replica {} of {}", args.index, args.service));
    let service =
        selections.iter().flat_map(|selection| selection.services()).nth(args.index.get() - 1).ok_or_else(missing)?;
    let has_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    let exec_args = session::ExecArgs {
        name: service.workload.name.clone(),
        container: service.container(),
        interactive: true,
        tty: args.tty || (has_terminal && !args.no_tty && !args.detach),
        detach: args.detach,
        env: args.env.clone(),
        env_file: Vec::new(),
        user: args.user.clone(),
        workdir: args.workdir.clone(),
        command: args.command.clone(),
    };
    session::exec(exec_args, global)
}

/// Returns each service in `names` once, or all if there is no name.
fn named_services<'a>(project: &'a Project, names: &[String]) -> Vec<&'a Service> {
    let mut services = Vec::from_iter(project.workloads.iter().flat_map(|workload| &workload.services));
    services.retain(|service| names.is_empty() || names.contains(&service.name));
    services.dedup();
    services
}

fn pull(project: &Project, names: &[String], global: &GlobalArgs) -> Result<()> {
    let store = open_store()?;
    for service in named_services(project, names) {
        if service.build.is_some() || service.pull_policy == Some(pollux_compose::PullPolicy::Never) {
            tracing::info!("the image of {} is not pulled, because of `build` or `pull_policy`", service.name);
        } else {
            cache::print_container(&store, &find_or_pull(&store, &service.image, PullPolicy::Always)?, global)?;
        }
    }
    Ok(())
}

fn build(project: &Project, args: &BuildArgs, global: &GlobalArgs) -> Result<()> {
    let mut options = Vec::from_iter(args.build_arg.iter().map(|argument| format!("--build-arg={argument}")));
    options.extend(args.no_cache.then(|| "--no-cache".into()));
    options.extend(args.pull.then(|| "--pull=true".into()));
    for service in named_services(project, &args.services) {
        if let Some(build) = &service.build {
            cache::print_container(&open_store()?, &images::build(service, build, &options)?, global)?;
        }
    }
    Ok(())
}

/// Returns how the workload differs from what Docker would run, including what becomes of the files of this machine.
fn all_notes(workload: &Workload) -> Vec<String> {
    let mut notes = workload.notes.clone();
    let Machine::Native(native) = &workload.spec.machine else { return notes };
    for volume in &native.volumes {
        notes.extend(volume.host.as_ref().map(|host| describe_volume(volume, host)));
    }
    for bind in native.all_containers().iter().flat_map(|container| &container.binds) {
        if !workload.generated_files.contains_key(&bind.host.path) {
            notes.push(describe_bind(&bind.host));
        }
    }
    notes
}

fn print_config(project: &Project, args: &ConfigArgs, global: &GlobalArgs) -> Result<()> {
    if args.services {
        return named_services(project, &[]).iter().try_for_each(|service| global.print(&service.name, &service.name));
    }
    if !args.quiet {
        for workload in project.workloads.iter() {
            let workload = Workload { notes: all_notes(workload), ..workload.clone() };
            for note in &workload.notes {
                tracing::warn!("{}", sanitize(note));
            }
            let mut comments =
                String::from_iter(workload.services.iter().map(|service| format!("# service {}\n", service.name)));
            for (name, dependency) in &workload.depends_on {
                comments += &format!("# after {name}: {}\n", serde_json::json!(dependency.condition));
            }
            global.print(&workload, format_args!("{comments}{}", workload.spec.to_toml()?))?;
        }
    }
    Ok(())
}

/// Prints the output of the workloads in `names` until all have stopped. A termination signal stops them.
fn attach(project: Project, names: &[String], global: &GlobalArgs) -> Result<()> {
    let mut workloads = select(&project, &[], global)?;
    workloads.retain(|workload| names.contains(&workload.info.name));
    let services = Vec::from_iter(
        workloads.iter().flat_map(|workload| workload.services()).map(|service| service.name.to_owned()),
    );
    let mut signals = pollux_io::signals::termination_signals()?;
    let own_global = global.clone();
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        let mut received = signals.forever();
        received.next();
        tracing::info!("stopping the services; another signal ends this command");
        let stop = move || {
            if let Err(error) = services::stop(&project, &services, None, &own_global) {
                tracing::error!("{}", pollux_api::describe(&error));
            }
        };
        let _ = std::thread::Builder::new().name("stop".into()).spawn(stop);
        std::process::exit(128 + received.next().unwrap_or_default());
    })?;
    print_logs(&workloads, &ServiceLogOptions::following(), global)
}
