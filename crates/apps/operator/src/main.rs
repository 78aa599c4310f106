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
//! | [`conflicts`] | refuses a set that other objects would treat differently from a StatefulSet |
//! | [`objects`] | the StatefulSet of a set, and what its pods need |
//! | [`endpoints`] | leads the Services that select a set to the gateways |
//! | [`ports`] | gives each port of each set a port of the gateways |
//! | [`pods`] | explains why a set's pods are not ready |
//! | [`workload`] | maps a set onto a specification, or refuses it |
//! | [`fields`] | the fields of a set that Pollux can honour |
//! | [`resource`] | the definition of the custom resource |
#![forbid(unsafe_code)]

mod conflicts;
mod controller;
mod endpoints;
mod fields;
mod gateway;
mod objects;
mod pods;
mod ports;
mod resource;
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
}

async fn run(command: Command) -> Result<()> {
    let client = kube::Client::try_default().await.context("cannot find the API server")?;
    match command {
        Command::Run(settings) => controller::run(client, settings).await,
        Command::Gateway(settings) => gateway::run(client, settings).await,
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let command = Command::parse();
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    match run(command).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
