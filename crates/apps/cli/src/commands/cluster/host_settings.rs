//! `pollux cluster set`: shows and changes the settings with which this host has joined its cluster.

use super::network::NetworkArgs;
use crate::commands::serve::daemon;
use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use anyhow::Result;
use clap::{Args, ValueEnum};
use pollux_api::{ByteSize, Interval};
use pollux_daemon::Config;
use std::time::Duration;

#[derive(Args, Debug)]
pub struct SetArgs {
    /// The failure domain; new replicas of a workload never share one
    #[arg(long, value_name = "NAME")]
    rack: Option<String>,
    /// Memory for workloads
    #[arg(long, value_name = "SIZE")]
    memory: Option<ByteSize>,
    /// How often the daemon checks its disk with a synced write; 0s lets the disk sleep
    #[arg(long, value_name = "DURATION")]
    disk_probe_interval: Option<Interval>,
    /// Return these settings to their defaults
    #[arg(long, value_name = "SETTING,...", value_delimiter = ',')]
    unset: Vec<Setting>,
    #[command(flatten)]
    network: NetworkArgs,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Setting {
    Rack,
    Memory,
    DiskProbeInterval,
    PublishAddress,
    /// --bridge, --interface or --routed
    Uplink,
    AddressHook,
}

impl Setting {
    fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().into()).unwrap_or_default()
    }

    /// Returns its value in `config` as text; `None` for the default.
    fn value(self, config: &Config) -> Option<String> {
        match self {
            Self::Rack => config.rack.clone(),
            Self::Memory => config.memory_bytes.map(|bytes| ByteSize(bytes).to_string()),
            Self::DiskProbeInterval => {
                config.disk_probe_interval_ms.map(|ms| Interval(Duration::from_millis(ms)).to_string())
            }
            Self::PublishAddress => config.network.publish_address.map(|ip| ip.to_string()),
            Self::Uplink => config.network.uplink.clone(),
            Self::AddressHook => config.network.address_hook.as_ref().map(|path| path.display().to_string()),
        }
    }

    fn copy(self, from: &Config, to: &mut Config) {
        match self {
            Self::Rack => to.rack.clone_from(&from.rack),
            Self::Memory => to.memory_bytes = from.memory_bytes,
            Self::DiskProbeInterval => to.disk_probe_interval_ms = from.disk_probe_interval_ms,
            Self::PublishAddress => to.network.publish_address = from.network.publish_address,
            Self::Uplink => to.network.uplink.clone_from(&from.network.uplink),
            Self::AddressHook => to.network.address_hook.clone_from(&from.network.address_hook),
        }
    }
}

impl SetArgs {
    /// Returns `current` with the changes. Fails if a value cannot be used, or if a setting is both set and unset.
    fn applied_to(&self, current: &Config) -> Result<Config> {
        let given = Config {
            rack: self.rack.clone(),
            memory_bytes: self.memory.map(|size| size.0),
            disk_probe_interval_ms: self.disk_probe_interval.map(|interval| interval.0.as_millis() as u64),
            network: self.network.to_config()?,
            ..current.clone()
        };
        let mut changed = current.clone();
        for setting in Setting::value_variants() {
            let is_set = setting.value(&given).is_some();
            let is_unset = self.unset.contains(setting);
            if is_set && is_unset {
                let message = format!("cannot both set and unset {}", setting.name());
                return Err(invalid_argument(message, "leave it out of --unset").into());
            }
            if is_set || is_unset {
                setting.copy(&given, &mut changed);
            }
        }
        Ok(changed)
    }
}

pub fn run(args: &SetArgs, global: &GlobalArgs) -> Result<()> {
    let current = global.require_config()?;
    let changed = args.applied_to(&current)?;
    if changed != current {
        daemon::as_owner(global, |global| Ok(global.host_state_dir().set_config(Some(&changed))?))?;
        daemon::restart_if_running(global)?;
    }
    if [Setting::Uplink, Setting::AddressHook].iter().any(|setting| setting.value(&changed) != setting.value(&current))
    {
        tracing::info!("a replica that already runs on this host keeps its device and its hook");
    }
    let settings = Setting::value_variants().iter();
    if global.json {
        let object =
            serde_json::Map::from_iter(settings.map(|setting| (setting.name(), setting.value(&changed).into())));
        return global.print(&object, "");
    }
    let rows = settings.map(|setting| [setting.name(), setting.value(&changed).unwrap_or_else(|| "(default)".into())]);
    crate::output::print_table(["SETTING", "VALUE"], rows);
    Ok(())
}
