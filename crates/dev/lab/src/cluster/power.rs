//! Experiments that power off the hosts of redis's replicas, while one client keeps its connection.

use super::client::Service;
use super::testbed::{Layout, Testbed, run_tool};
use super::{sleep_up_to, summarize};
use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use pollux_api::Role;
use pollux_demo::processes::wait_until;
use pollux_sim::Rng;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// How long redis may take to serve again, or to get a backup, before the round counts as an outage.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);
const REDIS: Layout =
    Layout { hosts: 3, has_tmpfs: false, services: &[Service::Redis], flags: &[], pause: Duration::from_millis(5) };

#[derive(Args, Debug)]
pub struct GapArgs {
    /// What else the power-off hits
    #[arg(value_enum)]
    case: Case,
    #[arg(long, default_value_t = 100)]
    rounds: usize,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Case {
    /// A follower of etcd
    Follower,
    /// The leader of etcd
    Leader,
    /// The first target of the clone, which is limited to 32 MiB/s. There are four hosts, and etcd runs on none
    CloneTarget,
}

/// The measurements of one experiment.
#[derive(Default)]
struct Samples {
    gaps: Vec<Duration>,
    until_backup: Vec<Duration>,
    interruptions: Vec<String>,
}

impl Samples {
    /// Runs `fault`, and waits until redis serves and has a backup.
    fn measure(&mut self, testbed: &mut Testbed, fault: impl FnOnce(&mut Testbed) -> Result<()>) -> Result<()> {
        let (round, disconnects, started) = (self.gaps.len() + 1, testbed.disconnects()?, Instant::now());
        testbed.clients[0].take_gap();
        fault(testbed)?;
        let has_backup = || {
            let replicas: Vec<_> = testbed.replicas(Service::Redis).map(|(_, status)| status).collect();
            let is_counted = |address: &String| replicas.iter().any(|primary| primary.backups.contains(address));
            let mut backups = replicas.iter().filter(|status| status.role == Role::Backup);
            Ok(backups.any(|backup| backup.listen.iter().any(is_counted)).then(|| started.elapsed()))
        };
        let until_backup = wait_until(OUTAGE_TIMEOUT, has_backup).ok();
        if until_backup.is_none() || !testbed.is_serving(OUTAGE_TIMEOUT)? || testbed.disconnects()? > disconnects {
            tracing::warn!("  unexpected: an outage or a lost connection");
            self.interruptions.push(format!("round {round}: an outage or a lost connection"));
        }
        let gap = testbed.clients[0].take_gap();
        tracing::info!("round {round}: gap {gap:.1?}, a backup after {until_backup:.1?}");
        self.gaps.push(gap);
        self.until_backup.extend(until_backup);
        Ok(())
    }

    fn finish(self, testbed: &mut Testbed) -> Result<(Value, Vec<String>)> {
        testbed.recover()?;
        let seen = testbed.clients[0].observations()?;
        let results = json!({
            "gap": summarize(self.gaps),
            "until_backup": summarize(self.until_backup),
            "responses": seen.responses,
            "disconnects": seen.disconnects,
        });
        Ok((results, self.interruptions))
    }
}

/// Waits until redis is protected and then for a random time. Returns the hosts of its replicas, the primary's first.
fn prepare(testbed: &mut Testbed, random: &mut Rng) -> Result<Vec<usize>> {
    testbed.recover()?;
    sleep_up_to(random, 500);
    let workloads = testbed.recover()?;
    testbed.placement(&workloads[0])
}

fn move_leader(testbed: &Testbed, to: usize) -> Result<()> {
    let status = std::process::Command::new("etcdctl")
        .args(["--endpoints", &testbed.etcd.endpoint(to), "endpoint", "status"])
        .output()?;
    let status = String::from_utf8_lossy(&status.stdout).into_owned();
    let id = status.split(", ").nth(1).context("cannot read the ID of an etcd member")?;
    wait_until(OUTAGE_TIMEOUT, || {
        let leader = testbed.etcd.leader();
        if let Some(leader) = leader.filter(|leader| *leader != to) {
            _ = run_tool("etcdctl", &["--endpoints", &testbed.etcd.endpoint(leader), "move-leader", id]);
        }
        Ok((leader == Some(to)).then_some(()))
    })
}

/// Returns the results, and the rounds in which the client was interrupted.
pub fn measure_gap(args: &GapArgs, mut random: Rng) -> Result<(Value, Vec<String>)> {
    let layout = match args.case {
        Case::CloneTarget => Layout { hosts: 4, flags: &["--clone-bandwidth", "32M"], ..REDIS },
        Case::Follower | Case::Leader => REDIS,
    };
    Testbed::run(layout, |testbed| {
        let mut samples = Samples::default();
        while samples.gaps.len() < args.rounds {
            let workloads = testbed.recover()?;
            let primary = testbed.placement(&workloads[0])?[0];
            match args.case {
                Case::Follower => move_leader(testbed, (primary + 1 + random.below(2) as usize) % 3)?,
                Case::Leader => move_leader(testbed, primary)?,
                Case::CloneTarget => {}
            }
            if prepare(testbed, &mut random)?[0] != primary {
                continue;
            }
            samples.measure(testbed, |testbed| {
                testbed.power_off(&[primary])?;
                if args.case == Case::CloneTarget {
                    let target = testbed.wait_for_clone(Service::Redis, 1, OUTAGE_TIMEOUT)?;
                    testbed.power_off(&[target])?;
                }
                Ok(())
            })?;
        }
        samples.finish(testbed)
    })
}

/// Powers off each pair of the three replicas' hosts in turn. Returns the same as [`measure_gap`].
pub fn fail_two_hosts(rounds: usize, mut random: Rng) -> Result<(Value, Vec<String>)> {
    Testbed::run(Layout { hosts: 4, flags: &["--backups", "2"], ..REDIS }, |testbed| {
        let mut samples = Samples::default();
        for round in 0..rounds {
            let mut hosts = prepare(testbed, &mut random)?;
            hosts.remove(2 - round % 3);
            samples.measure(testbed, |testbed| testbed.power_off(&hosts))?;
        }
        samples.finish(testbed)
    })
}
