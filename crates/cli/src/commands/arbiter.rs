//! `pollux arbiter`: who may run a VM, and a person's way to say that nobody does.

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use pollux_arbiter::{Arbiter, Claim, Decision};
use pollux_store::{AnyArbiter, ArbiterPlace};
use pollux_trust::Policy;

#[derive(Args, Debug)]
pub struct ArbiterArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Make an arbiter, once, on one host; all hosts then reach that very one
    Init {
        /// A folder on storage that all hosts reach (made if it is not there), or etcd:HOST:PORT,HOST:PORT
        #[arg(value_name = "PLACE")]
        place: ArbiterPlace,
    },
    /// Show the newest generation of a VM and who holds it
    Show {
        /// The VM
        vm: String,
        /// Who decides: a folder, witness:HOST:PORT, or etcd:HOST:PORT,HOST:PORT
        #[arg(long, value_name = "PLACE")]
        arbiter: ArbiterPlace,
    },
    /// Say of a VM whose host died that nobody runs it, so that it may be started again. ONLY if no instance of it runs on
    /// any host, paused and cut-off ones included
    Forget {
        /// The VM
        vm: String,
        /// Remove all of its generations: the next start is as the first, and the marks of its images are against it
        #[arg(long)]
        all: bool,
        /// Who decides: a folder, witness:HOST:PORT, or etcd:HOST:PORT,HOST:PORT
        #[arg(long, value_name = "PLACE")]
        arbiter: ArbiterPlace,
    },
}

pub fn run(args: &ArbiterArgs) -> Result<u8> {
    let policy = Policy::from_environment();
    match &args.action {
        Action::Init { place } => {
            println!("{place}: arbiter {}", place.init(&policy)?);
        }
        Action::Show { vm, arbiter } => match arbiter.open(&policy)?.newest(vm)? {
            Some(claim) if claim.is_end() => {
                println!("{vm}: ended in good order before generation {}", claim.generation);
            }
            Some(claim) => println!("{vm}: generation {}, held by {}", claim.generation, claim.holder),
            None => println!("{vm}: never started"),
        },
        Action::Forget { vm, all: false, arbiter } => match end(&mut arbiter.open(&policy)?, vm)? {
            Some(claim) => {
                println!(
                    "{vm}: generation {} is over; {} does not hold it any more",
                    claim.generation, claim.holder
                );
            }
            None => println!("{vm}: nobody holds it"),
        },
        Action::Forget { vm, all: true, arbiter } => {
            let mut arbiter = arbiter.open(&policy)?;
            let removed = arbiter.forget(vm)?;
            arbiter.sweep()?;
            println!("{vm}: {removed} generations forgotten");
        }
    }
    Ok(0)
}

/// Ends the newest generation in its holder's place. The claims stay, so that the marks of images go on saying what is true.
fn end(arbiter: &mut AnyArbiter, vm: &str) -> Result<Option<Claim>> {
    let Some(claim) = arbiter.newest(vm)?.filter(|claim| !claim.is_end()) else { return Ok(None) };
    match arbiter.end(vm, claim.generation, &claim.holder)? {
        Decision::Won => Ok(Some(claim)),
        Decision::Lost { holder } => bail!("{holder} has just taken {vm}: it runs there"),
        Decision::Elsewhere => bail!("{vm} has just been claimed by somebody else; look again who holds it"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_arbiter::Secret;
    use pollux_types::Generation;

    #[test]
    fn a_vm_whose_host_died_may_be_started_behind_its_last_generation_and_not_at_the_first() {
        let folder = tempfile::tempdir().expect("a folder");
        let place = ArbiterPlace::Folder(folder.path().into());
        place.init(&Policy::default()).expect("room");
        let mut arbiter = place.open(&Policy::default()).expect("usable");
        assert_eq!(end(&mut arbiter, "vm").expect("reachable"), None, "it never ran");
        let (vm, holder, secret) = ("vm".to_owned(), "dead".to_owned(), Secret([1; 32]));
        let claim = Claim { vm, generation: Generation(1), holder, after: None, secret };
        assert_eq!(arbiter.claim(&claim).expect("reachable"), Decision::Won);
        assert_eq!(end(&mut arbiter, "vm").expect("reachable"), Some(claim));
        let newest = arbiter.newest("vm").expect("reachable").expect("an end");
        assert!(newest.is_end() && newest.generation == Generation(2), "{newest:?}");
        assert_eq!(end(&mut arbiter, "vm").expect("reachable"), None);
    }
}
