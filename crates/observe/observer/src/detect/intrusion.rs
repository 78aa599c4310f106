//! Detects kernel rootkits: hidden processes and modules, hooked syscalls, and forged credentials. Also
//! detects tracers that have attached in the background.

use super::{Detector, Finding, GuestState, hooks};
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

const MAX_SYSCALLS: u64 = 1024;
/// The limit for the PID tree; enough for over four million processes.
const MAX_NODES: usize = 1 << 17;
/// The tag of an internal node pointer in an XArray (`include/linux/xarray.h`).
const NODE_TAG: u64 = 2;

pub(super) struct Intrusion;

impl Detector for Intrusion {
    fn name(&self) -> &'static str {
        "intrusion"
    }

    fn detect(&self, state: &GuestState<'_>, findings: &mut Vec<Finding>) {
        find_hooked_syscalls(state.kernel, findings);
        find_hidden_processes(state, findings);
        find_hidden_modules(state, findings);
        hooks::find_hooks(state, findings);
        find_forged_credentials(state, findings);
        findings.extend(state.thread_group_leaders().iter().filter_map(|task| find_tracer(state.kernel, task)));
    }
}

/// Reports a tracer that has neither a terminal, as an operator's debugger has, nor is older than the process, as one
/// that has started it is.
fn find_tracer(kernel: &Kernel<'_>, task: &Record<'_>) -> Option<Finding> {
    task.read_u64("ptrace").filter(|flags| *flags != 0)?;
    let process = kernel.process(task);
    let tracer = kernel.process(&task.follow("parent", "task_struct")?);
    let message = format!("{} is traced by {} ({})", process.comm, tracer.comm, tracer.pid);
    (tracer.tty.is_none() && tracer.started_ns > process.started_ns)
        .then(|| Finding::new("traced-process", message).with_pid(process.pid).with_likely_confidence())
}

/// Reports entries of the syscall table that point outside the kernel's text.
fn find_hooked_syscalls(kernel: &Kernel<'_>, findings: &mut Vec<Finding>) {
    let Some(table) = kernel.symbol("sys_call_table") else { return };
    let bytes = kernel.symbol_at(table).map_or(0, |(.., size)| size);
    // The symbol's size includes padding, so the table ends at the first entry that is not a mapped address.
    let entry = |syscall| {
        kernel.read_u64(table.wrapping_add(syscall * 8)).filter(|handler| kernel.read_u64(*handler & !7).is_some())
    };
    let entries = (0..(bytes / 8).min(MAX_SYSCALLS)).map_while(|syscall| Some((syscall, entry(syscall)?)));
    for (syscall, handler) in entries.filter(|(_, handler)| !kernel.is_text(*handler)) {
        let finding = Finding::new("syscall-hook", format!("syscall {syscall} is redirected outside the kernel"));
        findings.push(
            finding
                .with_evidence(alloc::vec![kernel.symbolize(handler)])
                .with_dedup_key(syscall)
                .suggest_command(last_write_hint(table.wrapping_add(syscall * 8))),
        );
    }
}

/// Returns the command that finds the last write to `addr` in a recording.
pub(super) fn last_write_hint(addr: u64) -> alloc::string::String {
    format!("in a recording: pollux debug last-write RECORDING {addr:#x}")
}

/// Reports processes that have a PID but are missing from the task list.
fn find_hidden_processes(state: &GuestState<'_>, findings: &mut Vec<Finding>) {
    let kernel = state.kernel;
    let listed: BTreeSet<u64> = state.thread_group_leaders().iter().map(|task| task.addr).collect();
    let is_leader =
        |task: &Record<'_>| task.read_u64("pid") == task.read_u64("tgid") && task.read_u64("exit_state") == Some(0);
    for task in tasks_by_pid(kernel).iter().filter(|task| is_leader(task) && !listed.contains(&task.addr)) {
        let message = format!("process {} is hidden from the task list", kernel.comm(task));
        let evidence = alloc::vec![format!("task_struct at {:#x}", task.addr)];
        let neighbour = task.read_u64("tasks.prev").unwrap_or(0);
        findings.push(
            Finding::new("hidden-process", message)
                .with_evidence(evidence)
                .with_process(task.read_u64("tgid"))
                .suggest_command(last_write_hint(neighbour)),
        );
    }
}

/// Reports user processes that use `init_cred`, or whose UID differs from that of their `user_struct`.
fn find_forged_credentials(state: &GuestState<'_>, findings: &mut Vec<Finding>) {
    let kernel = state.kernel;
    for task in state.thread_group_leaders().iter().filter(|task| task.read_u64("mm").is_some_and(|mm| mm != 0)) {
        let Some(cred) = task.follow("real_cred", "cred") else { continue };
        let owner = cred.read_u64("user").and_then(|user| kernel.read_field_u64("user_struct", user, "uid"));
        let is_init_cred = kernel.symbol("init_cred") == Some(cred.addr);
        let is_forged = owner.zip(cred.read_u64("uid")).is_some_and(|(owner, uid)| owner != uid);
        if is_init_cred || is_forged {
            let evidence = match owner {
                _ if is_init_cred => "it uses the kernel's initial credentials".into(),
                owner => format!(
                    "its UID is {}, but it is accounted to UID {}",
                    cred.read_u64("uid").unwrap_or(0),
                    owner.unwrap_or(0)
                ),
            };
            let message = format!("{} has forged credentials", kernel.comm(task));
            findings.push(
                Finding::new("forged-credentials", message)
                    .with_evidence(alloc::vec![evidence])
                    .with_process(task.read_u64("tgid"))
                    .suggest_command(last_write_hint(cred.addr_of("uid").unwrap_or(cred.addr))),
            );
        }
    }
}

/// Returns every task with a PID in the initial namespace.
fn tasks_by_pid<'k>(kernel: &'k Kernel<'k>) -> Vec<Record<'k>> {
    let root =
        kernel.symbol("init_pid_ns").and_then(|at| kernel.read_field_u64("pid_namespace", at, "idr.idr_rt.xa_head"));
    let link = kernel.field("task_struct", "pid_links").map(|field| u64::from(field.offset));
    let (Some(root), Some(link)) = (root, link) else { return Vec::new() };
    let mut pending = alloc::vec![root];
    let mut visited = BTreeSet::new();
    let mut tasks = Vec::new();
    while let Some(entry) = pending.pop() {
        if entry == 0 || !visited.insert(entry) || visited.len() > MAX_NODES {
            continue;
        }
        if entry & 3 == NODE_TAG {
            let node = kernel.read_record("xa_node", entry - NODE_TAG);
            pending.extend(
                node.iter().flat_map(|node| {
                    (0..node.array_len("slots")).filter_map(|slot| node.read_element_u64("slots", slot))
                }),
            );
        } else {
            // `tasks[PIDTYPE_PID]` holds the task that owns this PID.
            let first = kernel
                .read_record("pid", entry)
                .and_then(|pid| pid.read_element_u64("tasks", 0))
                .filter(|first| *first != 0);
            tasks.extend(first.and_then(|first| kernel.read_record("task_struct", first.wrapping_sub(link))));
        }
    }
    tasks
}

/// Reports modules that are in `/sys/module` but missing from the module list.
fn find_hidden_modules(state: &GuestState<'_>, findings: &mut Vec<Finding>) {
    let kernel = state.kernel;
    let listed: BTreeSet<u64> = state.modules().iter().map(|module| module.addr).collect();
    let set =
        kernel.symbol("module_kset").and_then(|at| kernel.read_u64(at)).and_then(|at| kernel.read_record("kset", at));
    let objects = set.and_then(|set| set.addr_of("list")).map(|head| kernel.list(head, "kobject", "entry"));
    for object in objects.unwrap_or_default() {
        // Built-in modules have no `struct module`.
        let module =
            kernel.read_field_u64("module_kobject", object, "mod").filter(|at| *at != 0 && !listed.contains(at));
        let Some(module) = module.and_then(|at| kernel.read_record("module", at)) else { continue };
        // A module that is being loaded or unloaded is briefly on only one list.
        if module.read_u64("state") != Some(0) {
            continue;
        }
        let name = module.read_string("name").unwrap_or_default();
        let evidence = alloc::vec![format!("module at {:#x}", module.addr)];
        findings.push(
            Finding::new("hidden-module", format!("module {name} is hidden from the module list"))
                .with_evidence(evidence)
                .with_dedup_key(module.addr),
        );
    }
}
