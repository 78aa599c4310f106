//! Gives a new pod the runner of the workload, which an upgrade of Pollux does not change.
//!
//! A host keeps the runners of its earlier versions. A pod may start with an empty directory, so it gets the runner from
//! the primary's pod. The digest is from the primary's report, which only the pods of this set can write.

use crate::observation::Observation;
use crate::{Pod, http};
use anyhow::{Context, Result, ensure};
use pollux_kubernetes::pod::HTTP_PORT;
use pollux_native::runner::{MAX_RUNNER_BYTES, Runner, RunnerStore};
use std::net::SocketAddr;
use std::time::Duration;

const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the stored runner with this digest.
pub(crate) fn read(digest: &str) -> Option<Vec<u8>> {
    let store = RunnerStore::get();
    let known = store.list().into_iter().find(|stored| stored == digest)?;
    std::fs::read(store.directory().join(known)).ok()
}

/// Imports the runner of the primary, unless this pod has it.
pub(crate) fn import(pod: &Pod, observation: &Observation) -> Result<()> {
    let store = RunnerStore::get();
    let Some(digest) = observation.workload.as_ref().and_then(|info| info.runner.as_ref()) else { return Ok(()) };
    if store.list().contains(digest) {
        return Ok(());
    }
    let primary = observation.hosts.iter().find(|host| Some(&host.name) == observation.primary());
    let mut address: SocketAddr = primary.context("the workload has no primary")?.address.parse()?;
    address.set_port(HTTP_PORT);
    let mut response = http::client(FETCH_TIMEOUT).get(format!("http://{address}/runners/{digest}")).call()?;
    let bytes = response.body_mut().with_config().limit(MAX_RUNNER_BYTES).read_to_vec()?;
    let runner = Runner::from_bytes(&bytes)?;
    ensure!(runner.id().to_string() == *digest, "{address} has sent another runner");
    store.add(&runner)?;
    tracing::info!("imported the runner {digest:.12} of {}", pod.workload_name());
    Ok(())
}
