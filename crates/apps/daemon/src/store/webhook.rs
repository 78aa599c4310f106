//! The cluster's webhook: the entry `webhook` in the store, which has its URL and the progress of the delivery.
//!
//! Invariant: only the scheme, the host and the port of the URL appear in a response, an event or a log. The entry is
//! encrypted with the cluster's key.

use crate::store::record_key::RecordKey;
use crate::store::records::{self, Store, store_unavailable};
use pollux_api::{Error, ErrorCode};
use pollux_arbiter::kv::{Entry, WriteOutcome};
use pollux_cluster::HostName;
use serde::{Deserialize, Serialize};
use std::fmt;
use ureq::http::Uri;

pub(crate) const KEY: &str = "webhook";
const MAX_URL_BYTES: usize = 2048;

/// An absolute `http` or `https` URL (RFC 9110, 4.2).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct WebhookUrl(Uri);

impl WebhookUrl {
    /// Returns `SCHEME://HOST[:PORT]`.
    pub(crate) fn origin(&self) -> String {
        format!("{}://{}", self.0.scheme_str().unwrap_or_default(), host_and_port(&self.0))
    }

    /// Returns the whole URL, with its secrets.
    pub(crate) fn expose(&self) -> &Uri {
        &self.0
    }
}

/// Returns the authority of `uri` without its user and password.
fn host_and_port(uri: &Uri) -> &str {
    uri.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default()
}

impl TryFrom<String> for WebhookUrl {
    /// The cause, without any part of the text.
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let uri: Uri = text.parse().map_err(|error| format!("the URL is invalid: {error}"))?;
        if !matches!(uri.scheme_str(), Some("http" | "https")) {
            return Err("the URL does not start with http:// or https://".into());
        }
        let host = uri.host().filter(|host| !host.is_empty()).ok_or("the URL has no host")?;
        if host_and_port(&uri) != host && uri.port_u16().is_none() {
            return Err("the URL has an invalid port".into());
        }
        // A URL without a path gains a slash, and the stored form must parse too.
        if uri.to_string().len() > MAX_URL_BYTES {
            return Err(format!("the URL is longer than {MAX_URL_BYTES} bytes"));
        }
        Ok(Self(uri))
    }
}

impl From<WebhookUrl> for String {
    fn from(url: WebhookUrl) -> Self {
        url.0.to_string()
    }
}

impl fmt::Debug for WebhookUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.origin())
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct WebhookRecord {
    pub(crate) url: WebhookUrl,
    /// The only host that posts events.
    pub(crate) sender: HostName,
    /// The number of the last event that the receiver has accepted, or that preceded the webhook.
    pub(crate) delivered: u64,
    /// Why the last attempt has failed.
    pub(crate) error: Option<String>,
}

/// A record, and the entry that it was read from.
#[derive(Debug)]
pub(crate) struct StoredWebhook {
    pub(crate) entry: Entry,
    pub(crate) record: WebhookRecord,
}

/// Reads the record. Fails with `Failed` if the entry cannot be decoded.
pub(crate) fn get(store: &mut impl Store, key: &RecordKey) -> Result<Option<StoredWebhook>, Error> {
    let Some(entry) = store.get(KEY).map_err(store_unavailable)? else { return Ok(None) };
    let record = records::decode_encrypted(&entry, key).map_err(|cause| {
        let error = Error::new(ErrorCode::Failed, format!("cannot read the record of the webhook: {cause}"));
        error.hint("replace it with `pollux webhook set`")
    })?;
    Ok(Some(StoredWebhook { entry, record }))
}

/// Replaces `expected` with `record`. Returns false if the entry has changed since it was read.
pub(crate) fn write(
    store: &mut impl Store,
    key: &RecordKey,
    expected: Option<&Entry>,
    record: &WebhookRecord,
) -> Result<bool, Error> {
    let value = records::encode_encrypted(key, KEY, record)?;
    let outcome = store.compare_and_swap(KEY, expected, Some(&value)).map_err(store_unavailable)?;
    Ok(matches!(outcome, WriteOutcome::Committed(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_has_no_secret() {
        for (text, origin) in [
            ("https://user:secret@example.com:8443/secret?secret", "https://example.com:8443"),
            ("http://[::1]:80/a@secret", "http://[::1]:80"),
            ("http://example.com", "http://example.com"),
        ] {
            let url = WebhookUrl::try_from(text.to_owned()).expect(text);
            assert_eq!([url.origin(), format!("{url:?}")], [origin; 2]);
        }
    }

    #[test]
    fn invalid_url_is_refused_without_being_repeated() {
        let long = format!("http://a/{}", "secret".repeat(400));
        for text in [
            "",
            "secret",
            "/secret",
            "ftp://a/secret",
            "http://:1/secret",
            "http://a:secret/",
            "http://a/ secret",
            &long,
        ] {
            let cause = WebhookUrl::try_from(text.to_owned()).expect_err(text);
            assert!(!cause.contains("secret"), "{cause}");
        }
    }
}
