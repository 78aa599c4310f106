//! `pollux cluster store`: the claims that decide which replica may run a workload.

use crate::global::Global;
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
    fn open(&self, global: &Global) -> Result<AnyStore> {
        match &self.store {
            Some(store) => Ok(store.open(&Policy::from_environment())?),
            None => super::daemon::open_store(&global.dir(), &global.config()?),
        }
    }
}

pub fn run(command: StoreCommand, global: &Global) -> Result<()> {
    match command {
        StoreCommand::Init { store } => {
            let id = store.init(&Policy::from_environment())?.to_string();
            global.print(&json!({ "store": store.to_string(), "arbiter": id }), format_args!("{store}: arbiter {id}"))
        }
        StoreCommand::Show(args) => {
            let (name, newest) = (&args.name, args.open(global)?.newest(&args.name)?);
            let text = match &newest {
                Some(claim) if claim.is_tombstone() => {
                    format!("{name}: stopped before generation {}", claim.generation)
                }
                Some(claim) => format!("{name}: generation {}, held by {}", claim.generation, claim.holder),
                None => format!("{name}: never started"),
            };
            let generation = newest.as_ref().map(|claim| claim.generation.0);
            let holder = newest.filter(|claim| !claim.is_tombstone()).map(|claim| claim.holder);
            global.print(&json!({ "name": name, "generation": generation, "holder": holder }), text)
        }
        StoreCommand::Forget { claim: args, all: false } => match release(&mut args.open(global)?, &args.name)? {
            Some(Claim { vm, generation, holder, .. }) => {
                global.done(format_args!("{vm}: released generation {generation} of {holder}"))
            }
            None => global.done(format_args!("{}: no replica holds it", args.name)),
        },
        StoreCommand::Forget { claim: args, all: true } => {
            let mut arbiter = args.open(global)?;
            let removed = arbiter.forget(&args.name)?;
            arbiter.sweep()?;
            global.done(format_args!("{}: removed {removed} generations", args.name))
        }
    }
}

/// Retires the newest generation on behalf of its holder. Earlier claims stay, so that disk labels remain valid.
fn release(arbiter: &mut AnyStore, vm: &str) -> Result<Option<Claim>> {
    let Some(claim) = arbiter.newest(vm)?.filter(|claim| !claim.is_tombstone()) else { return Ok(None) };
    let held = |cause| Error::new(ErrorCode::WrongState, cause).hint("check with `pollux cluster store show`");
    match arbiter.retire(vm, claim.generation, &claim.holder)? {
        Decision::Won => Ok(Some(claim)),
        Decision::Lost { holder } => bail!(held(format!("{holder} has just claimed {vm}"))),
        Decision::WrongStore => {
            bail!(held(format!("another replica has just claimed {vm}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_arbiter::Secret;
    use pollux_types::Generation;

    #[test]
    fn release_retires_the_newest_generation_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = StoreUrl::Directory(dir.path().into());
        store.init(&Policy::default()).expect("initialise the store");
        let mut arbiter = store.open(&Policy::default()).unwrap();
        assert_eq!(release(&mut arbiter, "vm").expect("reachable"), None, "it never ran");
        let (vm, holder, secret) = ("vm".to_owned(), "dead".to_owned(), Secret([1; 32]));
        let claim = Claim { vm, generation: Generation(1), holder, predecessor: None, secret };
        assert_eq!(arbiter.claim(&claim).expect("reachable"), Decision::Won);
        assert_eq!(release(&mut arbiter, "vm").expect("reachable"), Some(claim));
        let newest = arbiter.newest("vm").expect("reachable").expect("an end");
        assert!(newest.is_tombstone() && newest.generation == Generation(2), "{newest:?}");
        assert_eq!(release(&mut arbiter, "vm").expect("reachable"), None);
    }
}
