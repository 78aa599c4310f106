//! Resumes a snapshot in a cluster of three hosts, and runs commands on it while one connection stays open.

use super::client::Client;
use super::{TIMEOUT, print_logs, step};
use anyhow::{Context, Result, ensure};
use pollux_testbed::{LocalCluster, Testbed};
use std::net::SocketAddr;
use std::path::Path;

/// Each line is `ARGUMENTS => TEXT`. The command must print the text, and must succeed unless that is an error. The
/// support table is generated from this file too.
const COMMANDS: &str = include_str!("commands.txt");
/// After these commands, the guest does not respond.
const STOPPING: [&str; 3] = ["pause", "stop", "rm"];
/// After these commands, another host has the primary.
const MOVING: [&str; 4] = ["cluster drain PRIMARY", "switchover", "migrate", "test-failover"];

pub fn check(snapshot: &Path) -> Result<()> {
    let cluster = step("form a cluster", || Testbed::start(&pollux_demo::processes::binary()?, 3))?;
    run_commands(&cluster, snapshot).inspect_err(|_| print_logs(cluster.directory()))
}

fn run_commands(cluster: &Testbed, snapshot: &Path) -> Result<()> {
    let published: SocketAddr = pollux_demo::processes::free_address()?.parse()?;
    let mut client = None;
    let mut primary = 0;
    let mut spare = 0;
    for (line, expected) in COMMANDS.lines().filter_map(|line| line.split_once(" =>")) {
        let expand = |arg: &str| {
            let arg = arg.replace("SPARE", &LocalCluster::host_name(spare).0);
            let arg = arg.replace("PRIMARY", &LocalCluster::host_name(primary).0);
            arg.replace("PORT", &published.port().to_string()).replace("SNAPSHOT", &snapshot.to_string_lossy())
        };
        let args: Vec<_> = line.split(' ').map(expand).collect();
        let is_in = |list: &[&str]| list.iter().any(|command| line.starts_with(command));
        step(&format!("pollux {line}"), || {
            let output = cluster.command(spare).args(args).output().context("cannot start pollux")?;
            let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success() != expected.contains("error[") && text.contains(expected.trim()), "{text}");
            if client.is_none() || is_in(&MOVING) {
                let info = super::launcher::wait_until(TIMEOUT, || Ok(cluster.check_protected("vm").ok()))?;
                let previous = std::mem::replace(&mut primary, cluster.host_index(info.primary.as_ref())?);
                ensure!(client.is_none() || primary != previous, "the primary has not moved");
                spare = 3 - primary - cluster.host_index(info.backups.first())?;
            }
            match &mut client {
                _ if is_in(&STOPPING) => Ok(()),
                None => client.insert(Client::new(published, || Ok(()))?).write(),
                Some(client) => client.write(),
            }
        })?;
    }
    Ok(())
}
