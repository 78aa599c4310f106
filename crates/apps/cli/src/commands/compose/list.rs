//! `pollux compose ps`: one row for each service.

use super::services::{SelectedService, select};
use crate::commands::inspect::{Description, guest_port};
use crate::global::GlobalArgs;
use crate::output::or_dash;
use anyhow::Result;
use clap::Args;
use pollux_api::{ContainerState, HostName, State};
use pollux_compose::Project;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct PsArgs {
    /// Also list the services that do not run
    #[arg(short, long)]
    all: bool,
    /// Print only the names of their workloads
    #[arg(short, long)]
    quiet: bool,
    /// Print only the names of the services
    #[arg(long = "services", conflicts_with = "quiet")]
    prints_services: bool,
    /// Only these services
    services: Vec<String>,
}

#[derive(Serialize)]
struct Row {
    service: String,
    workload: String,
    status: String,
    is_running: bool,
    state: State,
    primary: Option<HostName>,
    ports: Vec<String>,
}

fn to_row(service: &SelectedService<'_>, workload: &Description) -> Row {
    let info = &workload.info;
    let mut containers = workload.primary.iter().flat_map(|primary| &primary.containers);
    let container = containers.find(|container| container.name == service.name);
    let has_ended =
        container.is_some_and(|container| matches!(container.state, ContainerState::Exited | ContainerState::Stopped));
    Row {
        service: service.name.into(),
        workload: info.name.clone(),
        status: container.map_or_else(|| workload.status_text(), ToString::to_string),
        is_running: workload.is_running() && !has_ended,
        state: info.diagnosis.state,
        primary: info.primary.clone(),
        ports: workload.ports().iter().map(|port| format!("{}->{}", port.host, guest_port(port))).collect(),
    }
}

pub fn ps(project: &Project, args: &PsArgs, global: &GlobalArgs) -> Result<()> {
    let selections = select(project, &args.services, global)?;
    let workloads = Description::of_all(selections.iter().map(|selection| selection.info.clone()).collect(), global);
    let mut rows = Vec::new();
    for (selection, workload) in selections.iter().zip(&workloads) {
        rows.extend(selection.services().iter().map(|service| to_row(service, workload)));
    }
    rows.retain(|row| args.all || row.is_running);
    if args.quiet || args.prints_services {
        let mut names = Vec::from_iter(rows.iter().map(|row| if args.quiet { &row.workload } else { &row.service }));
        names.dedup();
        return names.into_iter().try_for_each(|name| global.print(name, name));
    }
    global.warn_if_in_no_cluster();
    global.print_table(&rows, ["SERVICE", "WORKLOAD", "STATUS", "PROTECTION", "PRIMARY", "PORTS"], |row| {
        let primary = or_dash(row.primary.as_ref());
        [
            row.service.clone(),
            row.workload.clone(),
            row.status.clone(),
            row.state.to_string(),
            primary,
            row.ports.join(", "),
        ]
    })
}
