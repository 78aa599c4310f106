//! The request that gives a running native workload another runner.

use super::RequestHandler;
use crate::errors::ErrorExt;
use crate::runner_upgrade::UpgradeRequest;
use pollux_api::{Error, ErrorCode, RunnerUpgrade};
use pollux_native::runner::RunnerStore;
use pollux_replication::Event;

const VERB: &str = "change the runner of";

impl RequestHandler {
    /// Without `digest`, the workload gets this program's runner.
    pub(super) fn upgrade_runner(&self, digest: Option<&str>, is_checked: bool) -> Result<RunnerUpgrade, Error> {
        if self.exec.is_none() {
            return Err(self.error(ErrorCode::Unsupported, VERB, "it is a VM with its own kernel"));
        }
        self.require_executing(VERB)?;
        if self.has_store && !is_checked {
            let cause = "only a daemon can check that its backups have the runner";
            return Err(self.error(ErrorCode::NotInCluster, VERB, cause).hint("start this host's daemon"));
        }
        let store = RunnerStore::get();
        let runner = match digest {
            Some(digest) => digest.parse().and_then(|id| store.load(id)),
            None => store.current(),
        };
        let runner = runner.map_err(|error| Error { code: ErrorCode::NotFound, ..Error::from_chain(&error) })?;
        let from = self.status.lock().runner.clone().unwrap_or_default();
        let to = runner.id().to_string();
        if from == to {
            return Ok(RunnerUpgrade { from, to, pause_ns: 0 });
        }
        let (reply, result) = std::sync::mpsc::channel();
        let exiting = || self.error(ErrorCode::WrongState, VERB, "the replica is exiting");
        self.upgrade_requests.send(UpgradeRequest { runner, reply }).map_err(|_| exiting())?;
        self.send(Event::Wakeup)?;
        match result.recv().map_err(|_| exiting())? {
            Ok(pause) => Ok(RunnerUpgrade { from, to, pause_ns: pollux_types::nanos(pause) }),
            Err(cause) => {
                let hint = "it keeps running with its runner; `pollux restart` gives it the current one";
                Err(self.error(ErrorCode::Failed, VERB, &cause).hint(hint))
            }
        }
    }
}
