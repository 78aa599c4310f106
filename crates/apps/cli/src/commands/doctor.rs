//! `pollux doctor`: prints the checks of this host and its cluster.

use super::status::EXIT_PROBLEM;
use crate::global::GlobalArgs;
use crate::output::sanitize;
use anyhow::Result;
use pollux_api::{Check, CheckResult};
use pollux_daemon::doctor::{check_host, failed, passed};
use pollux_registry::{ImageName, RegistrySettings};
use std::process::Stdio;

#[derive(clap::Args, Debug)]
pub struct DoctorArgs {
    /// Also check that this image's registry and login work from here. No layer is downloaded
    #[arg(long, value_name = "IMAGE", value_parser = parse_image)]
    image: Vec<ImageName>,
}

fn parse_image(text: &str) -> Result<ImageName, String> {
    text.parse::<ImageName>().map_err(|error| crate::errors::flatten(&error).to_line())
}

fn check_image(name: &ImageName) -> Check {
    match RegistrySettings::from_env().and_then(|settings| pollux_registry::fetch_config(name, &settings)) {
        Ok(_) => passed("image", format!("{name} can be pulled")),
        Err(error) => {
            let pollux_api::Error { message, hint, .. } = crate::errors::flatten(&error);
            Check { name: "image".into(), result: CheckResult::Error, detail: message, hint }
        }
    }
}

/// Runs a native workload, which needs seccomp and an x86-64 CPU.
fn check_native() -> Check {
    let name = format!("doctor-{}", std::process::id());
    let args = ["run", "--name", &name, "--memory", "64M", "--", "true"];
    let output = crate::program::command().args(args).stdin(Stdio::null()).output();
    let cause = match output {
        Ok(output) if output.status.success() => return passed("native", "seccomp works, and a native workload runs"),
        Ok(output) => {
            String::from_utf8_lossy(&output.stderr).lines().next().map_or_else(|| output.status.to_string(), Into::into)
        }
        Err(error) => error.to_string(),
    };
    let hint = "native workloads need an x86-64 CPU, Linux 5.9 or later, and seccomp";
    failed("native", CheckResult::Error, format!("a native workload does not run: {cause}"), hint)
}

pub fn run(args: &DoctorArgs, global: &GlobalArgs) -> Result<u8> {
    let mut checks = Vec::new();
    if global.remote.is_none() {
        checks.extend(check_host(&global.host_state_dir()).into_iter().chain([check_native()]));
    }
    checks.extend(args.image.iter().map(check_image));
    let is_in_cluster = global.remote.is_some() || global.find_config()?.is_some();
    match is_in_cluster.then(|| global.client().daemon().checks()) {
        None => checks.push(passed("cluster", "this host is in no cluster")),
        Some(Ok(mut cluster)) => {
            cluster.retain(|check| check.name != "confinement" || !checks.contains(check));
            checks.extend(cluster);
        }
        Some(Err(error)) => checks.push(Check {
            name: "daemon".into(),
            result: CheckResult::Error,
            detail: error.message,
            hint: error.hint,
        }),
    }
    for check in &checks {
        let hint = check.hint.as_ref().map(|hint| format!("\n{:24}hint: {}", "", sanitize(hint))).unwrap_or_default();
        let result = crate::colour::state(format_args!("{:8}", check.result));
        global.print(check, format_args!("{result}{:16}{}{hint}", check.name, sanitize(&check.detail)))?;
    }
    Ok(if checks.iter().any(|check| check.result == CheckResult::Error) { EXIT_PROBLEM } else { 0 })
}
