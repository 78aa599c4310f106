//! `pollux cluster store`: moves or initialises the shared store, and shows or releases *claims*. A claim is the record that
//! makes a replica, its *holder*, the primary for one generation (failover number) of a workload.

use crate::commands::serve::daemon;
use crate::global::GlobalArgs;
use crate::{output, tokens};
use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use pollux_api::{Error, ErrorCode, StoreInfo, StoreMoveRequest};
use pollux_arbiter::{Arbiter, Claim, Decision};
use pollux_store::{ClusterStore, StoreUrl};
use pollux_trust::Policy;
use serde_json::json;

#[derive(Subcommand, Debug)]
pub enum StoreCommand {
    /// Move the store while the workloads run, or with --force continue without a store that is off or lost
    Move {
        /// A host of the cluster, the token of a witness, a directory that all hosts mount (with a slash), or etcd:HOST:PORT,... [default: this host]
        #[arg(value_name = "TARGET")]
        to: Option<String>,
        /// Continue without the old store if it fails, and without the hosts that do not respond. They MUST be off
        #[arg(long)]
        force: bool,
        /// Confirm that without a question
        #[arg(short, long, requires = "force")]
        yes: bool,
    },
    /// Initialise a store; `pollux cluster init`, `cluster store move` and `serve witness` do this themselves
    Init {
        /// A directory, which is created if needed, or etcd:HOST:PORT,...
        #[arg(value_name = "URL")]
        store: StoreUrl,
    },
    /// Show the newest generation of a workload, and its holder
    Show(ClaimArgs),
    /// Release the claim of a dead replica. Use it ONLY if the workload runs on no host, including paused and partitioned ones
    Forget {
        #[command(flatten)]
        claim: ClaimArgs,
        /// Remove all generations; the workload's existing disks then count as stale
        #[arg(long)]
        all: bool,
    },
}

#[derive(Args, Debug)]
pub struct ClaimArgs {
    /// The workload
    name: String,
    /// A directory, witness:HOST:PORT or etcd:HOST:PORT,... [default: this cluster's store]
    #[arg(long, value_name = "URL")]
    store: Option<StoreUrl>,
}

impl ClaimArgs {
    /// Calls `work` with the store. The daemon has chosen the paths of the cluster's own, so they get only its rights.
    fn with_store<T: Send>(
        &self,
        global: &GlobalArgs,
        work: impl FnOnce(&mut ClusterStore) -> Result<T> + Send,
    ) -> Result<T> {
        match &self.store {
            Some(store) => work(&mut ClusterStore::open(store, &Policy::from_environment(), None)?),
            None => {
                daemon::as_owner(global, |global| work(&mut global.host_state_dir().store(&global.require_config()?)?))
            }
        }
    }
}

pub fn run(command: StoreCommand, global: &GlobalArgs) -> Result<()> {
    match command {
        StoreCommand::Move { to, force, yes } => move_store(to.as_deref(), force, yes, global),
        StoreCommand::Init { store } => {
            let id = store.init(&Policy::from_environment())?.to_string();
            global.print(&json!({ "store": store.to_string(), "arbiter": id }), format_args!("{store}: store ID {id}"))
        }
        StoreCommand::Show(args) => {
            let name = &args.name;
            let latest_claim = args.with_store(global, |store| Ok(store.latest_claim(name)?))?;
            let text = match &latest_claim {
                Some(claim) if claim.is_tombstone() => {
                    format!("{name}: stopped before generation {}", claim.generation)
                }
                Some(claim) => format!("{name}: generation {}, held by {}", claim.generation, claim.holder),
                None => format!("{name}: never started"),
            };
            let generation = latest_claim.as_ref().map(|claim| claim.generation.0);
            let holder = latest_claim.filter(|claim| !claim.is_tombstone()).map(|claim| claim.holder);
            global.print(&json!({ "name": name, "generation": generation, "holder": holder }), text)
        }
        StoreCommand::Forget { claim: args, all: false } => {
            match args.with_store(global, |store| release_claim(store, &args.name))? {
                Some(Claim { vm, generation, holder, .. }) => {
                    global.print_message(format_args!("{vm}: released generation {generation} of {holder}"))
                }
                None => global.print_message(format_args!("{}: no replica holds it", args.name)),
            }
        }
        StoreCommand::Forget { claim: args, all: true } => {
            let removed = args.with_store(global, |store| Ok(store.forget(&args.name)?))?;
            global.print_message(format_args!("{}: removed {removed} generations", args.name))
        }
    }
}

fn move_store(to: Option<&str>, is_forced: bool, is_confirmed: bool, global: &GlobalArgs) -> Result<()> {
    daemon::start(global)?;
    let client = global.daemon()?;
    let mut request = StoreMoveRequest::default();
    if is_forced {
        let info = client.store()?;
        if let Some(risk) = describe_risk(&info)
            && !is_confirmed
        {
            output::confirm("force the move", &risk)?;
        }
        // Without a risk, nothing was confirmed. The store may fail in the next moment.
        request.off_hosts = describe_risk(&info).map(|_| info.silent_hosts);
        if request.off_hosts.is_none() && to.is_none() {
            let message = format!("the store works at {}, and all hosts respond; nothing has changed", info.url);
            return global.print(&json!({ "store": info.url }), message);
        }
    }
    request.to = to.map(|to| daemon::as_owner(global, |global| resolve_target(to, global))).transpose()?;
    let url = client.move_store(&request)?;
    let mut text = match url.parse::<StoreUrl>()?.host() {
        Some(host) => format!("the store is on {host}"),
        None => format!("the store is at {url}"),
    };
    if request.off_hosts.is_some() {
        text += "; the replicas that have waited for it continue within seconds, which `pollux ls` shows";
    }
    global.print(&json!({ "store": url }), text)
}

/// Redeems the token of a witness, and makes paths valid in the daemon's working directory.
fn resolve_target(to: &str, global: &GlobalArgs) -> Result<String> {
    Ok(match tokens::resolve_store(to, &global.host_state_dir().auth_policy())? {
        StoreUrl::Directory(_) if !to.contains('/') => to.into(),
        StoreUrl::Directory(path) => std::path::absolute(path)?.display().to_string(),
        url => url.absolute().to_string(),
    })
}

/// Says what an operator confirms with --force, and what is lost if that is wrong. `None` if there is nothing to force.
fn describe_risk(info: &StoreInfo) -> Option<String> {
    let mut must_be_off = Vec::from_iter(info.silent_hosts.iter().map(ToString::to_string));
    if info.fault.is_some() && info.host.is_none() {
        must_be_off.push(format!("the old store {}", info.url));
    }
    if must_be_off.is_empty() {
        return info.fault.as_ref().map(|fault| format!("{fault}; a new store starts from what the hosts know"));
    }
    let names = must_be_off.join(" and ");
    let mut risk = format!(
        "{names} must be off. Otherwise a workload can run twice, and the writes on one side are lost, although that \
         copy is kept. So are the writes that a host has acknowledged alone, after it had lost contact"
    );
    if !info.is_forced_move_noticed {
        risk += ". Most hosts do not respond, so none of them may start again before it can reach this host";
    }
    Some(risk)
}

/// Marks the newest generation as ended on behalf of its holder. Earlier claims stay, so that the generations recorded
/// in disk labels remain valid.
fn release_claim(store: &mut ClusterStore, vm: &str) -> Result<Option<Claim>> {
    let Some(claim) = store.latest_claim(vm)?.filter(|claim| !claim.is_tombstone()) else { return Ok(None) };
    let conflict_error =
        |cause| Error::new(ErrorCode::WrongState, cause).hint("check with `pollux cluster store show`");
    match store.retire(vm, claim.generation, &claim.holder)? {
        Decision::Won => Ok(Some(claim)),
        Decision::Lost { holder } => bail!(conflict_error(format!("{holder} has just claimed {vm}"))),
        Decision::WrongStore => {
            bail!(conflict_error(format!("another replica has just claimed {vm}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_arbiter::Secret;
    use pollux_types::Generation;

    #[test]
    fn release_claim_writes_one_tombstone() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let url = StoreUrl::Directory(dir.path().into());
        url.init(&Policy::default()).expect("initialise the store");
        let mut store = ClusterStore::open(&url, &Policy::default(), None).unwrap();
        assert_eq!(
            release_claim(&mut store, "vm").expect("release an unclaimed workload"),
            None,
            "the workload never ran"
        );
        let vm = "vm".to_owned();
        let holder = "dead".to_owned();
        let secret = Secret([1; 32]);
        let claim = Claim { vm, generation: Generation(1), holder, predecessor: None, secret };
        assert_eq!(store.claim(&claim).expect("write the claim"), Decision::Won);
        assert_eq!(release_claim(&mut store, "vm").expect("release the claim"), Some(claim));
        let latest_claim = store.latest_claim("vm").expect("read the newest claim").expect("a tombstone exists");
        assert!(latest_claim.is_tombstone() && latest_claim.generation == Generation(2), "{latest_claim:?}");
        assert_eq!(release_claim(&mut store, "vm").expect("release the claim again"), None);
    }
}
