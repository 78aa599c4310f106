//! `pollux inspect` and `port`, and the description of a workload with the field names of Docker.
//!
//! Source: Docker Engine API, "Inspect a container".

use super::workload::for_each_name;
use crate::global::GlobalArgs;
use crate::output::{format_age, or_dash, sanitize};
use crate::template::Format;
use crate::time_args::Timestamp;
use anyhow::Result;
use clap::Args;
use pollux_api::spec::{Container, Machine, Port, Protocol, VolumeMount};
use pollux_api::{DesiredState, Error, ErrorCode, EventKind, Health, LoggedEvent, ReplicaStatus, State, WorkloadInfo};
use serde_json::{Value, json};
use std::time::Duration;

/// How long the primary may take to report. Without its report, a description has fewer details.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// What Docker shows for a time that has not come.
const NEVER: &str = "0001-01-01T00:00:00Z";

#[derive(Args, Debug)]
pub struct InspectArgs {
    /// The workloads
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
    /// Print with a Go template, such as '{{.State.Status}}', or as a JSON array with `json`
    #[arg(short, long, value_name = "TEMPLATE")]
    format: Option<String>,
}

#[derive(Args, Debug)]
pub struct PortArgs {
    /// The workload
    name: String,
    /// Show only where this port of the workload is published
    #[arg(value_name = "PORT[/udp]")]
    port: Option<String>,
}

/// A workload with the details that only its primary and the events have.
pub struct Description {
    pub info: WorkloadInfo,
    pub primary: Option<ReplicaStatus>,
    /// When its last run has started, in milliseconds since 1970.
    pub started_ms: Option<u64>,
}

/// Returns `PORT/tcp` or `PORT/udp`.
pub fn guest_port(port: &Port) -> String {
    format!("{}/{}", port.guest_port, if port.protocol == Protocol::Udp { "udp" } else { "tcp" })
}

/// Adds `/tcp` to a port without a protocol.
pub fn with_protocol(port: &str) -> String {
    if port.contains('/') { port.into() } else { format!("{port}/tcp") }
}

fn has_primary(info: &WorkloadInfo) -> bool {
    let is_foreground = info.created_ms.is_none();
    info.primary.is_some() || is_foreground
}

/// Asks the primaries of all workloads for their status at the same time.
pub fn primary_statuses(workloads: &[WorkloadInfo], global: &GlobalArgs) -> Vec<Option<ReplicaStatus>> {
    const MAX_THREADS: usize = 16;
    let status = |info: &WorkloadInfo| {
        if !has_primary(info) {
            return None;
        }
        let workload = global.workload(&info.name).ok()?;
        workload.with_timeout(Some(STATUS_TIMEOUT)).status().ok()
    };
    let mut statuses = Vec::new();
    for batch in workloads.chunks(MAX_THREADS) {
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(batch.iter().map(|info| scope.spawn(|| status(info))));
            statuses.extend(threads.into_iter().map(|thread| thread.join().ok().flatten()));
        });
    }
    statuses
}

impl Description {
    pub fn of_all(workloads: Vec<WorkloadInfo>, global: &GlobalArgs) -> Vec<Self> {
        let statuses = primary_statuses(&workloads, global);
        // Without a daemon there are no events.
        let events = global.client().daemon().with_timeout(Some(STATUS_TIMEOUT)).events(0).unwrap_or_default();
        let describe = |(info, primary): (WorkloadInfo, _)| {
            let is_start = |event: &&LoggedEvent| {
                event.subject == info.name
                    && event.event.kind == EventKind::Started
                    && Some(event.at_ms) >= info.created_ms
            };
            // The cluster keeps only the recent events.
            let estimate = info.runs.last().map_or(info.created_ms, |run| Some(run.exit?.at_ms));
            let started_ms = events.iter().rfind(is_start).map(|event| event.at_ms);
            let estimate = if has_primary(&info) { estimate } else { None };
            Self { started_ms: started_ms.or(estimate), info, primary }
        };
        workloads.into_iter().zip(statuses).map(describe).collect()
    }

    fn of(name: &str, global: &GlobalArgs) -> Result<Self> {
        Ok(Self::of_all(vec![global.workload(name)?.info()?], global).remove(0))
    }

    /// Returns the state by Docker's name.
    pub fn status(&self) -> &'static str {
        let info = &self.info;
        match info.desired {
            _ if self.primary.as_ref().is_some_and(|status| status.paused) => "paused",
            _ if info.diagnosis.state == State::Blocked => "created",
            _ if has_primary(info) => "running",
            DesiredState::Running => "restarting",
            DesiredState::Deleted => "removing",
            DesiredState::Stopped if info.runs.is_empty() => "created",
            DesiredState::Stopped => "exited",
        }
    }

    /// Whether `docker ps` would list it.
    pub fn is_running(&self) -> bool {
        matches!(self.status(), "running" | "paused" | "restarting")
    }

    pub fn health(&self) -> Option<&'static str> {
        let has_check = self.info.spec.health_check().is_some();
        has_check.then_some(match self.info.health {
            Some(Health::Healthy) => "healthy",
            Some(Health::Unhealthy(_)) => "unhealthy",
            _ if self.is_running() => "starting",
            _ => "unhealthy",
        })
    }

    /// The exit status of the last run, or 0 while the workload runs.
    pub fn exit_code(&self) -> u8 {
        if has_primary(&self.info) { 0 } else { self.info.runs.last().map_or(0, super::workload::exit_status) }
    }

    pub fn finished_ms(&self) -> Option<u64> {
        Some(self.info.runs.last()?.exit?.at_ms)
    }

    /// A VM has none.
    pub fn containers(&self) -> Vec<Container> {
        match &self.info.spec.machine {
            Machine::Native(native) => native.all_containers(),
            _ => Vec::new(),
        }
    }

    /// Returns the first container. That of a VM is empty.
    pub fn container(&self) -> Container {
        self.containers().into_iter().next().unwrap_or_default()
    }

    pub fn ports(&self) -> Vec<Port> {
        let mut ports = self.info.spec.ports.clone();
        // A foreground workload chooses its free ports itself.
        for (port, bound) in ports.iter_mut().zip(self.primary.iter().flat_map(|status| &status.ports)) {
            port.host = *bound;
        }
        ports
    }

    pub fn mounts(&self) -> Vec<Value> {
        let Machine::Native(native) = &self.info.spec.machine else { return Vec::new() };
        let mut mounts = Vec::new();
        for volume in &native.volumes {
            let source = volume.host.as_ref().map_or(&volume.source, |host| &host.path);
            let name = volume.name.as_deref().unwrap_or_default();
            for VolumeMount { target, read_only, .. } in volume.all_mounts() {
                mounts.push(json!({ "Type": "volume", "Name": name, "Source": source, "Destination": target, "RW": !read_only }));
            }
        }
        for container in native.all_containers() {
            for bind in container.binds {
                mounts.push(json!({ "Type": "bind", "Name": "", "Source": bind.host.path, "Destination": bind.target, "RW": false }));
            }
            for tmpfs in container.tmpfs {
                mounts.push(json!({ "Type": "tmpfs", "Name": "", "Source": "", "Destination": tmpfs.target, "RW": !tmpfs.read_only }));
            }
        }
        mounts
    }

    /// Returns Docker's column `STATUS`, such as `Up 5m (healthy)`.
    pub fn status_text(&self) -> String {
        let ago = self.finished_ms().map(|ms| format!(" {} ago", format_age(ms))).unwrap_or_default();
        let up = self.started_ms.map_or_else(|| "Up".into(), |ms| format!("Up {}", format_age(ms)));
        match (self.status(), self.health()) {
            ("paused", _) => format!("{up} (Paused)"),
            ("running", None) => up,
            ("running", Some("starting")) => format!("{up} (health: starting)"),
            ("running", Some(health)) => format!("{up} ({health})"),
            ("restarting", _) => format!("Restarting ({}){ago}", self.exit_code()),
            ("exited", _) => format!("Exited ({}){ago}", self.exit_code()),
            ("removing", _) => "Removal In Progress".into(),
            _ => "Created".into(),
        }
    }

    fn state_json(&self) -> Value {
        let time = |ms: Option<u64>| ms.map_or_else(|| NEVER.into(), |ms| Timestamp::from_ms(ms).to_string());
        let status = self.status();
        json!({
            "Status": status,
            "Running": self.is_running(),
            "Paused": status == "paused",
            "Restarting": status == "restarting",
            "Dead": false,
            "Pid": self.primary.as_ref().map_or(0, |primary| primary.pid),
            "ExitCode": self.exit_code(),
            "Error": if self.info.diagnosis.state == State::Down { &*self.info.diagnosis.cause } else { "" },
            "StartedAt": time(self.started_ms),
            "FinishedAt": time(self.finished_ms()),
            // Templates test for a health check with `if .State.Health`.
            "Health": self.health().map(|health| json!({ "Status": health })),
        })
    }

    /// Returns the keys of the specification, which start with a small letter, and Docker's fields.
    fn to_json(&self) -> Result<Value> {
        let WorkloadInfo { name, spec, diagnosis, .. } = &self.info;
        let container = self.container();
        let mut ports = json!({});
        for port in self.ports() {
            let bindings = &mut ports[guest_port(&port)];
            let binding = json!({ "HostIp": port.host.ip(), "HostPort": port.host.port().to_string() });
            *bindings = bindings.as_array().into_iter().flatten().cloned().chain([binding]).collect();
        }
        let address = self.info.address.map(|address| address.to_string()).unwrap_or_default();
        let hostname = if let Machine::Native(native) = &spec.machine { native.hostname.as_ref() } else { None };
        let mut object = serde_json::to_value(spec.clone().without_image_copy())?;
        let fields = json!({
            "Id": name,
            "Name": format!("/{name}"),
            "Created": self.info.created_ms.map_or_else(|| NEVER.into(), |ms| Timestamp::from_ms(ms).to_string()),
            "Image": container.image.as_deref().and_then(|image| image.rsplit('@').next()).unwrap_or_default(),
            "State": self.state_json(),
            "RestartCount": self.info.restarts,
            "Config": {
                "Hostname": hostname.unwrap_or(name),
                "Image": container.image.as_deref().unwrap_or_default(),
                "Entrypoint": container.entrypoint,
                "Cmd": container.command,
                "Env": container.env,
                "User": container.user.unwrap_or_default(),
                "WorkingDir": container.workdir.unwrap_or_default(),
                "Tty": container.runtime.tty,
                "Labels": spec.labels,
            },
            "HostConfig": {
                "Memory": spec.memory_bytes(),
                "PortBindings": ports,
                "RestartPolicy": { "Name": spec.restart.map_or_else(|| json!("on-failure"), |policy| json!(policy)) },
            },
            "Mounts": self.mounts(),
            "NetworkSettings": {
                "IPAddress": address,
                "Ports": ports,
                "Networks": { "cluster": { "IPAddress": address, "Aliases": spec.aliases } },
            },
            "Cluster": {
                "State": diagnosis.state,
                "Cause": diagnosis.cause,
                "Primary": self.info.primary,
                "Backups": self.info.backups,
                "Failovers": self.info.failovers,
            },
        });
        for (key, value) in fields.as_object().into_iter().flatten() {
            object[key] = value.clone();
        }
        Ok(object)
    }

    /// Returns the specification after the state, which is in comments so that `pollux apply` accepts the text.
    fn to_toml(&self) -> Result<String> {
        let info = &self.info;
        let list = |items: Vec<String>| or_dash(items.into_iter().reduce(|list, item| format!("{list}, {item}")));
        let ports = self.ports().into_iter().map(|port| format!("{}->{}", port.host, guest_port(&port)));
        let mut text = String::new();
        for (label, value) in [
            ("status", self.status_text()),
            ("state", format!("{}: {}", info.diagnosis.state, info.diagnosis.cause)),
            ("primary", or_dash(info.primary.as_ref())),
            ("backups", list(info.backups.iter().map(ToString::to_string).collect())),
            ("address", or_dash(info.address)),
            ("ports", list(ports.collect())),
            ("restarts", info.restarts.to_string()),
            ("failovers", info.failovers.to_string()),
        ] {
            text += &format!("# {label}: {}\n", sanitize(&value));
        }
        Ok(format!("{text}\n{}", info.spec.clone().without_image_copy().to_toml()?.trim_end()))
    }
}

pub fn inspect(args: &InspectArgs, global: &GlobalArgs) -> Result<u8> {
    if args.format.as_deref() == Some("json") {
        let mut objects = Vec::new();
        let status = for_each_name(&args.names, "inspect", global, |name| {
            objects.push(Description::of(name, global)?.to_json()?);
            Ok(())
        })?;
        println!("{}", Value::Array(objects));
        return Ok(status);
    }
    let format = args.format.as_deref().map(Format::parse).transpose()?;
    for_each_name(&args.names, "inspect", global, |name| {
        let description = Description::of(name, global)?;
        match &format {
            Some(format) => println!("{}", format.render(&description.to_json()?)?),
            None if args.names.len() > 1 => global.print(&description.to_json()?, description.to_toml()? + "\n")?,
            None => global.print(&description.to_json()?, description.to_toml()?)?,
        }
        Ok(())
    })
}

pub fn port(args: &PortArgs, global: &GlobalArgs) -> Result<()> {
    let mut ports = Description::of(&args.name, global)?.ports();
    if let Some(wanted) = args.port.as_deref().map(with_protocol) {
        ports.retain(|port| guest_port(port) == wanted);
        let message = format!("cannot find the port {wanted} of {}: it is not published", args.name);
        anyhow::ensure!(!ports.is_empty(), Error::new(ErrorCode::NotFound, message).hint("publish it with -p"));
    }
    for port in ports {
        let prefix = if args.port.is_some() { String::new() } else { format!("{} -> ", guest_port(&port)) };
        global
            .print(&json!({ "port": guest_port(&port), "host": port.host }), format_args!("{prefix}{}", port.host))?;
    }
    Ok(())
}
