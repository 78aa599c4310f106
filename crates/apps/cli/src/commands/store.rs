//! `pollux cluster store`: initialises the shared store, and shows or releases *claims*. A claim is the record that
//! makes a replica, its *holder*, the primary for one generation (failover number) of a workload.

use crate::global::GlobalArgs;
use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use pollux_api::{Error, ErrorCode};
use pollux_arbiter::{Arbiter, Claim, Decision};
use pollux_store::{AnyStore, StoreUrl};
use pollux_trust::Policy;
use serde_json::json;

#[derive(Subcommand, Debug)]
pub enum StoreCommand {
    /// Initialise a store; `pollux cluster init` does this too, and a witness needs it for its directory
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
    fn open(&self, global: &GlobalArgs) -> Result<AnyStore> {
        match &self.store {
            Some(store) => Ok(store.open(&Policy::from_environment())?),
            None => super::daemon::open_store(&global.host_state_dir(), &global.require_config()?),
        }
    }
}

pub fn run(command: StoreCommand, global: &GlobalArgs) -> Result<()> {
    match command {
        StoreCommand::Init { store } => {
            let id = store.init(&Policy::from_environment())?.to_string();
            global.print(&json!({ "store": store.to_string(), "arbiter": id }), format_args!("{store}: store ID {id}"))
        }
        StoreCommand::Show(args) => {
            let name = &args.name;
            let latest_claim = args.open(global)?.latest_claim(&args.name)?;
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
        StoreCommand::Forget { claim: args, all: false } => match release_claim(&mut args.open(global)?, &args.name)? {
            Some(Claim { vm, generation, holder, .. }) => {
                global.print_message(format_args!("{vm}: released generation {generation} of {holder}"))
            }
            None => global.print_message(format_args!("{}: no replica holds it", args.name)),
        },
        StoreCommand::Forget { claim: args, all: true } => {
            let removed = args.open(global)?.forget(&args.name)?;
            global.print_message(format_args!("{}: removed {removed} generations", args.name))
        }
    }
}

/// Marks the newest generation as ended on behalf of its holder. Earlier claims stay, so that the generations recorded
/// in disk labels remain valid.
fn release_claim(store: &mut AnyStore, vm: &str) -> Result<Option<Claim>> {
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
        let mut store = url.open(&Policy::default()).unwrap();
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
