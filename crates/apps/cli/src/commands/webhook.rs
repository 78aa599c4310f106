//! `pollux webhook`: the URL to which the cluster posts its events.

use crate::global::GlobalArgs;
use crate::output::sanitize;
use anyhow::{Context, Result};
use clap::Subcommand;
use pollux_api::{WebhookInfo, WebhookSettings};
use std::io::Read;

/// Bounds what is read from standard input. The daemon has a lower limit for a URL.
const MAX_INPUT_BYTES: u64 = 64 << 10;

#[derive(Subcommand, Debug)]
pub enum WebhookCommand {
    /// Post each later event to a URL as JSON, in order and at least once
    Set {
        /// An http or https URL; - reads it from standard input, so that `ps` does not show a secret in it
        url: String,
    },
    /// Show the webhook's host, and whether it accepts the events
    Show,
    /// Stop posting events, and drop the pending ones
    Rm,
}

pub fn run(command: WebhookCommand, global: &GlobalArgs) -> Result<()> {
    let daemon = global.daemon()?;
    match command {
        WebhookCommand::Set { url } => {
            let url = if url == "-" { read_url()? } else { url };
            let webhook = daemon.set_webhook(&WebhookSettings { url })?;
            global.print(&webhook, describe(&webhook))
        }
        WebhookCommand::Show => {
            let webhook = daemon.webhook()?;
            global.print(&webhook, webhook.as_ref().map_or_else(|| "the cluster has no webhook".into(), describe))
        }
        WebhookCommand::Rm => {
            daemon.remove_webhook()?;
            global.print_message("the webhook has been removed")
        }
    }
}

fn read_url() -> Result<String> {
    let text = std::io::read_to_string(std::io::stdin().take(MAX_INPUT_BYTES));
    Ok(text.context("cannot read the URL from standard input")?.trim().into())
}

fn describe(WebhookInfo { origin, sender, pending, error }: &WebhookInfo) -> String {
    let line = format!("{sender} posts the events to {origin}; {pending} pending");
    match error {
        Some(cause) => format!("{line}\nthe last attempt has failed: {}", sanitize(cause)),
        None => line,
    }
}
