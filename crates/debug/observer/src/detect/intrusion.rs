//! A kernel that somebody has changed so that it does not show all: what is on one of its lists and not on another, and
//! system calls that lead out of it.

use super::{Detector, Finding, Sight, hooks};
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

/// System calls that are looked at.
const CALLS_MAX: u64 = 1024;
/// Nodes of the tree of process numbers: more than four million processes have.
const NODES_MAX: usize = 1 << 17;
/// What marks a pointer to a node in a tree's slot (`include/linux/xarray.h`).
const NODE_MARK: u64 = 2;

pub(super) struct Intrusion;

impl Detector for Intrusion {
    fn name(&self) -> &'static str {
        "intrusion"
    }

    fn look(&self, sight: &Sight<'_>, found: &mut Vec<Finding>) {
        calls(sight.kernel, found);
        hidden_processes(sight, found);
        hidden_modules(sight, found);
        hooks::find(sight, found);
        credentials(sight, found);
    }
}

/// Every system call is a function of the kernel's.
fn calls(kernel: &Kernel<'_>, found: &mut Vec<Finding>) {
    let Some(table) = kernel.symbol("sys_call_table") else { return };
    let bytes = kernel.symbol_at(table).map_or(0, |(.., size)| size);
    // What stands behind the table belongs to its symbol, too: it ends where nothing is that could be called.
    let entry = |call| kernel.word(table.wrapping_add(call * 8)).filter(|to| kernel.word(*to & !7).is_some());
    let entries = (0..(bytes / 8).min(CALLS_MAX)).map_while(|call| Some((call, entry(call)?)));
    for (call, to) in entries.filter(|(_, to)| !kernel.is_text(*to)) {
        let found_so = Finding::of("system-call", format!("system call {call} leads out of the kernel"));
        found.push(
            found_so
                .by(alloc::vec![kernel.name_of(to)])
                .about(call)
                .closer(who_wrote(table.wrapping_add(call * 8))),
        );
    }
}

/// The question that names who wrote a word: no detector can say that by one look.
pub(super) fn who_wrote(addr: u64) -> alloc::string::String {
    format!("in a recording: pollux debug last-write RECORDING {addr:#x}")
}

/// Who has a process number is on the list of processes, which `ps` and the scheduler's statistics go by.
fn hidden_processes(sight: &Sight<'_>, found: &mut Vec<Finding>) {
    let kernel = sight.kernel;
    let listed: BTreeSet<u64> = sight.leaders().iter().map(|task| task.addr).collect();
    let is_leader =
        |task: &Record<'_>| task.num("pid") == task.num("tgid") && task.num("exit_state") == Some(0);
    for task in numbered(kernel).iter().filter(|task| is_leader(task) && !listed.contains(&task.addr)) {
        let what = format!("process {} is hidden: it runs and is on no list", kernel.comm(task));
        let evidence = alloc::vec![format!("task_struct at {:#x}", task.addr)];
        let neighbour = task.num("tasks.prev").unwrap_or(0);
        found.push(
            Finding::of("hidden-process", what)
                .by(evidence)
                .process(task.num("tgid"))
                .closer(who_wrote(neighbour)),
        );
    }
}

/// A user's rights are what its calls made them: their owner is counted as one of that user's processes, and nobody goes by the
/// kernel's own.
fn credentials(sight: &Sight<'_>, found: &mut Vec<Finding>) {
    let kernel = sight.kernel;
    for task in sight.leaders().iter().filter(|task| task.num("mm").is_some_and(|mm| mm != 0)) {
        let Some(cred) = task.follow("real_cred", "cred") else { continue };
        let owner = cred.num("user").and_then(|user| kernel.num_at("user_struct", user, "uid"));
        let is_kernels = kernel.symbol("init_cred") == Some(cred.addr);
        let is_forged = owner.zip(cred.num("uid")).is_some_and(|(owner, uid)| owner != uid);
        if is_kernels || is_forged {
            let evidence = match owner {
                _ if is_kernels => "it has the kernel's own rights".into(),
                owner => format!(
                    "it is user {}, and belongs to user {}",
                    cred.num("uid").unwrap_or(0),
                    owner.unwrap_or(0)
                ),
            };
            let what = format!("{} has rights that no call has given it", kernel.comm(task));
            found.push(
                Finding::of("forged-rights", what)
                    .by(alloc::vec![evidence])
                    .process(task.num("tgid"))
                    .closer(who_wrote(cred.addr_of("uid").unwrap_or(cred.addr))),
            );
        }
    }
}

/// Every task that has a number in the first PID namespace.
fn numbered<'k>(kernel: &'k Kernel<'k>) -> Vec<Record<'k>> {
    let root =
        kernel.symbol("init_pid_ns").and_then(|at| kernel.num_at("pid_namespace", at, "idr.idr_rt.xa_head"));
    let link = kernel.place("task_struct", "pid_links").map(|place| u64::from(place.offset));
    let (Some(root), Some(link)) = (root, link) else { return Vec::new() };
    let (mut left, mut seen, mut found) = (alloc::vec![root], BTreeSet::new(), Vec::new());
    while let Some(entry) = left.pop() {
        if entry == 0 || !seen.insert(entry) || seen.len() > NODES_MAX {
            continue;
        }
        if entry & 3 == NODE_MARK {
            let node = kernel.record("xa_node", entry - NODE_MARK);
            left.extend(
                node.iter()
                    .flat_map(|node| (0..node.count("slots")).filter_map(|slot| node.nth("slots", slot))),
            );
        } else {
            // The first of its lists is that of the one task that has it as its own.
            let first =
                kernel.record("pid", entry).and_then(|pid| pid.nth("tasks", 0)).filter(|first| *first != 0);
            found.extend(first.and_then(|first| kernel.record("task_struct", first.wrapping_sub(link))));
        }
    }
    found
}

/// What `/sys/module` has is on the list of modules, which `lsmod` shows.
fn hidden_modules(sight: &Sight<'_>, found: &mut Vec<Finding>) {
    let kernel = sight.kernel;
    let listed: BTreeSet<u64> = sight.modules().iter().map(|module| module.addr).collect();
    let set =
        kernel.symbol("module_kset").and_then(|at| kernel.word(at)).and_then(|at| kernel.record("kset", at));
    let objects = set.and_then(|set| set.addr_of("list")).map(|head| kernel.ring(head, "kobject", "entry"));
    for object in objects.unwrap_or_default() {
        // The kernel's built-in ones have no module.
        let module =
            kernel.num_at("module_kobject", object, "mod").filter(|at| *at != 0 && !listed.contains(at));
        let Some(module) = module.and_then(|at| kernel.record("module", at)) else { continue };
        // One that comes or goes is on one list before the other.
        if module.num("state") != Some(0) {
            continue;
        }
        let name = module.text("name").unwrap_or_default();
        let evidence = alloc::vec![format!("module at {:#x}", module.addr)];
        found.push(
            Finding::of("hidden-module", format!("module {name} is hidden: it is loaded and not listed"))
                .by(evidence)
                .about(module.addr),
        );
    }
}
