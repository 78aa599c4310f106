//! The requests that set, show and remove the cluster's webhook. `crate::webhook` delivers the events.

use crate::requests::handler::Handler;
use crate::store::events;
use crate::store::records::{self, MAX_ATTEMPTS, Store, store_unavailable};
use crate::store::webhook::{self, WebhookRecord, WebhookUrl};
use pollux_api::{Error, ErrorCode, WebhookInfo, WebhookSettings};
use pollux_arbiter::kv::WriteOutcome;
use pollux_cluster::{Event, EventKind};

fn keeps_changing(verb: &str) -> Error {
    Error::new(ErrorCode::Failed, format!("cannot {verb} the webhook: its record keeps changing")).hint("try again")
}

impl<S: Store> Handler<S> {
    fn describe_webhook(&mut self, record: WebhookRecord) -> Result<WebhookInfo, Error> {
        let pending = events::newest_number(&mut self.store)?.saturating_sub(record.delivered);
        Ok(WebhookInfo { origin: record.url.origin(), sender: record.sender, pending, error: record.error })
    }

    pub(crate) fn webhook(&mut self) -> Result<Option<WebhookInfo>, Error> {
        let stored = webhook::get(&mut self.store, &self.key)?;
        stored.map(|stored| self.describe_webhook(stored.record)).transpose()
    }

    /// The events that an earlier URL has not accepted go to the new one.
    pub(crate) fn set_webhook(&mut self, settings: WebhookSettings) -> Result<WebhookInfo, Error> {
        let url = WebhookUrl::try_from(settings.url).map_err(|cause| {
            let error = Error::new(ErrorCode::InvalidSpec, format!("cannot set the webhook: {cause}"));
            error.hint("use a URL such as https://alerts.example.com/pollux")
        })?;
        for _ in 0..MAX_ATTEMPTS {
            let entry = self.store.get(webhook::KEY).map_err(store_unavailable)?;
            // A record that cannot be decoded is replaced.
            let earlier = entry.as_ref().and_then(|entry| records::decode_encrypted(entry, &self.key).ok());
            let record = match earlier {
                Some(earlier) => WebhookRecord { url: url.clone(), error: None, ..earlier },
                None => WebhookRecord {
                    url: url.clone(),
                    sender: self.config.name.clone(),
                    delivered: events::newest_number(&mut self.store)?,
                    error: None,
                },
            };
            if webhook::write(&mut self.store, &self.key, entry.as_ref(), &record)? {
                let event =
                    Event::new(EventKind::WebhookSet, format!("the cluster posts its events to {}", url.origin()));
                events::log(&mut self.store, &self.config.name.0, &event)?;
                return self.describe_webhook(record);
            }
        }
        Err(keeps_changing("set"))
    }

    pub(crate) fn remove_webhook(&mut self) -> Result<(), Error> {
        for _ in 0..MAX_ATTEMPTS {
            let entry = self.store.get(webhook::KEY).map_err(store_unavailable)?;
            let entry = entry
                .ok_or_else(|| Error::new(ErrorCode::NotFound, "cannot remove the webhook: the cluster has none"))?;
            if let WriteOutcome::Committed(_) = self.store.remove(&entry).map_err(store_unavailable)? {
                return Ok(());
            }
        }
        Err(keeps_changing("remove"))
    }
}
