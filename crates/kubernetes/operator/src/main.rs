//! `pollux-operator`: turns each `ProtectedSet` into the objects that run it, and is the gateway on every node.
//!
//! ```text
//!  ProtectedSet ──► operator ──► StatefulSet: primary, backup and spare ──► status of the set
//!                      │                              ▲ TLS links                  │ members
//!                      └─► EndpointSlices ──► gateway on the client's node ◄───────┘
//! ```
//!
//! Invariant: the operator takes no part in a failover, and a gateway needs neither it nor the API server to follow one.
//!
//! | Module | Job |
//! |---|---|
//! | [`controller`] | watches the cluster, and reconciles one set at a time |
//! | [`gateway`] | carries the connections of one node's clients to the sets |
//! | [`convert`] | turns the plain workloads of manifests into sets, with the operator's checks |
//! | [`convert_notes`] | what a conversion costs, and which data it loses |
//! | [`conflicts`] | finds the objects that would treat a set differently from a StatefulSet |
//! | [`policies`] | applies NetworkPolicies to a set |
//! | [`data`] | decides when data moves between plain claims and a set |
//! | [`objects`], [`pod_template`] | the StatefulSet of a set, its pods, and what they need |
//! | [`endpoints`] | leads the Services that select a set to the gateways |
//! | [`ports`] | gives each port of each set a port of the gateways |
//! | [`pods`] | explains why a set's pods are not ready |
//! | [`workload`] | maps a set onto a specification, or refuses it |
//! | [`fields`] | the fields of a set that Pollux can honour |
//! | [`resource`] | the definition of the custom resource |
#![forbid(unsafe_code)]

mod conflicts;
mod controller;
mod convert;
mod convert_notes;
mod data;
mod endpoints;
mod fields;
mod gateway;
mod objects;
mod pod_template;
mod pods;
mod policies;
mod ports;
mod resource;
#[cfg(test)]
mod schema;
#[cfg(test)]
mod tests;
mod watch;
mod workload;

use anyhow::{Context, Result};
use clap::Parser;
use std::process::ExitCode;

/// Runs Pollux on Kubernetes
#[derive(Parser, Debug)]
#[command(version)]
enum Command {
    /// Reconcile all ProtectedSets of the cluster
    Run(controller::Settings),
    /// Run the gateway of one node
    Gateway(gateway::Settings),
    /// Turn the StatefulSets and Deployments in rendered manifests into ProtectedSets, or fail with all refusals
    Convert(convert::Settings),
}

async fn run(command: Command) -> Result<()> {
    let connect = async { kube::Client::try_default().await.context("cannot find the API server") };
    match command {
        Command::Run(settings) => controller::run(connect.await?, settings).await,
        Command::Gateway(settings) => gateway::run(connect.await?, settings).await,
        Command::Convert(settings) => convert::run(&settings),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let command = Command::parse();
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    match run(command).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            if let Some(pollux_api::Error { hint: Some(hint), .. }) = error.downcast_ref() {
                eprintln!("hint: {hint}");
            }
            ExitCode::FAILURE
        }
    }
}
