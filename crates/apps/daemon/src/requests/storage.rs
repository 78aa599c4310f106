//! Serves [`StorageRequest`]s: the disks that this host has set aside, and its part of a history.

use crate::requests::forward::{self, Duplex};
use crate::requests::handler::{Handler, find_record, require_known_host, wrong_state};
use crate::store::records::{self, Store};
use pollux_api::{Error, Request, Response, StorageRequest, send_file, wire};
use pollux_replica::ErrorExt;
use pollux_replica::history::restore::cluster;
use std::fs;
use std::path::PathBuf;

impl<S: Store> Handler<S> {
    /// Serves `request`, or relays it to the host that it names.
    pub(crate) fn forward_storage(
        &self,
        name: &str,
        request: StorageRequest,
        client: &dyn Duplex,
    ) -> Result<(), Error> {
        let (StorageRequest::RemoveSetAside { host, .. }
        | StorageRequest::ListHistory { host, .. }
        | StorageRequest::ReadHistory { host, .. }) = &request;
        if *host == self.config.name {
            return self.serve_storage(name, &request, client);
        }
        let view = self.shared.wait_fresh_or_stale().view;
        require_known_host(&view, host)?;
        let host = &view.hosts[host];
        forward::to_host(&self.dir, host, &Request::Storage { name: name.into(), request }, client)
    }

    /// Serves `request` from this host's files. The caller sends an error to `client`.
    pub(crate) fn serve_storage(&self, name: &str, request: &StorageRequest, client: &dyn Duplex) -> Result<(), Error> {
        self.respond(name, request, client).map_err(|error| Error::from_chain(&*error))
    }

    fn respond(
        &self,
        name: &str,
        request: &StorageRequest,
        client: &dyn Duplex,
    ) -> Result<(), Box<dyn std::error::Error>> {
        client.disable_timeouts()?;
        let response = match *request {
            StorageRequest::RemoveSetAside { time_ms, .. } => {
                fs::remove_dir_all(self.dir.set_aside_path(&records::name(name)?, time_ms))?;
                Response::done()
            }
            StorageRequest::ListHistory { returns, .. } => {
                returns.respond(&cluster::list_part(&self.history_dir(name)?, name)?)?
            }
            StorageRequest::ReadHistory { ref path, .. } => {
                let file = cluster::open_file(&self.history_dir(name)?, name, path)?;
                wire::send(client, &(), &[])?;
                return Ok(send_file(&file, client, || Ok(()))?);
            }
        };
        Ok(response.send(client)?)
    }

    fn history_dir(&self, name: &str) -> Result<PathBuf, Error> {
        let snapshot = self.shared.wait_fresh_or_stale();
        let record = find_record(&snapshot, name)?;
        let history = record.spec.history.as_ref();
        let history =
            history.ok_or_else(|| wrong_state(format!("cannot read the history of {name}: it keeps none")))?;
        Ok(self.dir.replica(&record.state.name).directory().join(&history.dir).join(&self.config.name.0))
    }
}
