//! Names of the properties for starting a VM, adding a backup to it (a join) and shutting it down (see
//! `docs/internals/protocol.md`). Each concerns a single step, so the module that performs the step (`pairing`,
//! `host_io`, `simulation`) checks it.
//!
//! A generation is a failover number. A process wins a generation in the store to become primary, and retires it to
//! record that the VM has stopped and may be started again.

pub(crate) const WIN_BEFORE_HANDSHAKE: &str = "a primary wins its generation before the handshake";
pub(crate) const FAILED_START_RETIRES: &str = "a failed start retires its generation";
pub(crate) const NO_LEAK_BEFORE_AUTH: &str = "an unauthenticated peer learns nothing";
pub(crate) const WAIT_HAS_DEADLINE: &str = "every wait for a peer has a deadline";
pub(crate) const READY_AFTER_ATTACH: &str = "a backup attaches all devices before it reports ready";
pub(crate) const IDENTICAL_MACHINES: &str = "a VM runs only with an identical backup machine";
pub(crate) const RESTART_AFTER_EXIT: &str = "a VM can be restarted after it exits";
pub(crate) const RETIRE_OWN_GENERATION: &str = "a process retires only its own generation";
pub(crate) const NO_CLAIM_BEFORE_JOIN: &str = "a backup does not try to become primary before its join is complete";
pub(crate) const JOIN_HOLDS_NO_OUTPUT: &str = "a backup's join delays no output";
pub(crate) const SINGLE_JOIN: &str = "only one backup syncs at a time";
pub(crate) const NO_CLAIM_AFTER_RELEASE: &str = "a dismissed backup does not try to become primary";
/// Applies to a replicated disk that is copied while the VM runs.
pub(crate) const CONSISTENT_DISK_COPY: &str = "a disk copy is a point-in-time image";
/// Applies to deployments with spare hosts.
pub(crate) const EVENTUALLY_PROTECTED: &str = "the VM is protected again after the faults stop";
/// Applies to deployments with two backups.
pub(crate) const SURVIVES_TWO_CRASHES: &str = "a VM with two backups survives the crash of any two hosts";
/// Applies to plans whose only fault is a broken disk of the backup.
pub(crate) const KEEPS_ROLE: &str = "a primary does not hand over to a backup whose disk is broken";
/// Applies to plans whose only faults are switchovers and one crash.
pub(crate) const MAKE_BEFORE_BREAK: &str = "a switchover costs no replica, and the VM survives a crash during it";
