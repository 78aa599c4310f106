//! Keeps a workload's record and a host's report within the size of one value of the store.
//!
//! Both grow after a request was accepted, and a host that cannot write its report does nothing else.

use pollux_api::spec::Machine;
use pollux_api::{Error, ErrorCode, Spec};
use pollux_arbiter::kv::MAX_VALUE_BYTES;
use pollux_cluster::{ClusterView, HostName, HostReport, RejectReason, WorkloadName, has_report_space};
use serde::Serialize;

/// Leaves space for the tag, and for a report's new sequence numbers.
pub(crate) const MAX_RECORD_BYTES: usize = MAX_VALUE_BYTES - 256;
/// A workload's record also has the previous specification, and needs some space for its runs and tasks.
const MAX_SPEC_BYTES: usize = 120 * 1024;
const _: () = assert!(2 * MAX_SPEC_BYTES < MAX_RECORD_BYTES);
/// What the record gains for each disk, and for each boot file.
const DISK_BYTES: usize = 720;
const BOOT_FILE_BYTES: usize = 256;
/// The length of a cause or a file name in a report, and in one that would be too large.
const TEXT_BYTES: usize = 1024;
const SHORT_TEXT_BYTES: usize = 48;

fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

pub(crate) fn disk_count(spec: &Spec) -> usize {
    match &spec.machine {
        Machine::Native(native) => native.volumes.len(),
        Machine::Riscv(vm) | Machine::Kvm(vm) => vm.disks.len(),
    }
}

/// Fails if a record with `spec` could become too large.
pub(crate) fn check_record(spec: &Spec) -> Result<(), Error> {
    // It is stored encrypted, in base64.
    let mut bytes = json_bytes(spec) * 4 / 3;
    bytes += DISK_BYTES * disk_count(spec);
    bytes += BOOT_FILE_BYTES * spec.machine.boot_files().len();
    if bytes <= MAX_SPEC_BYTES {
        return Ok(());
    }
    let message =
        format!("cannot use the specification: it needs {bytes} bytes in the store, and the limit is {MAX_SPEC_BYTES}");
    Err(Error::new(ErrorCode::InvalidSpec, message).hint("move long variables to mounted files, or use fewer volumes"))
}

/// Fails if the report of `host` has no space for the workload of `spec`.
pub(crate) fn check_report(view: &ClusterView, host: &HostName, spec: &Spec) -> Result<(), Error> {
    if has_report_space(view, host, &WorkloadName(spec.name.clone()), disk_count(spec)) {
        return Ok(());
    }
    let message = format!("cannot keep {} on {host}: {}", spec.name, RejectReason::TooManyEntries);
    Err(Error::new(ErrorCode::NoSpace, message).hint("remove workloads, also stopped ones, or use another host"))
}

/// Shortens the parts of a report that no decision depends on.
pub(crate) fn fit_report(report: &mut HostReport) {
    for replica in report.replicas.values_mut() {
        replica.limit_texts(TEXT_BYTES);
    }
    let mut bytes = json_bytes(report);
    while bytes > MAX_RECORD_BYTES
        && let Some(oldest) = report.set_aside.pop()
    {
        bytes -= json_bytes(&oldest);
    }
    if bytes > MAX_RECORD_BYTES {
        for replica in report.replicas.values_mut() {
            replica.limit_texts(SHORT_TEXT_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_cluster::{Health, MAX_REPORT_ENTRIES, ReplicaReport, SetAsideCopy};

    fn report_with(replicas: usize) -> HostReport {
        let mut report = HostReport::default();
        for index in 0..replicas {
            let health = Some(Health::Unhealthy("\x01".repeat(15_000)));
            report.replicas.insert(WorkloadName(format!("w{index}")), ReplicaReport { health, ..Default::default() });
        }
        report
    }

    #[test]
    fn report_fits_whatever_guests_say_and_however_many_copies_are_set_aside() {
        for replicas in [3, MAX_REPORT_ENTRIES] {
            let mut report = report_with(replicas);
            let workload = WorkloadName("old".into());
            report.set_aside =
                vec![SetAsideCopy { workload, directory: "a".repeat(2000), copy: Default::default() }; 200];
            fit_report(&mut report);
            assert!(json_bytes(&report) <= MAX_RECORD_BYTES);
            assert_eq!(report.replicas.len(), replicas);
            assert_eq!(report.set_aside.is_empty(), replicas == MAX_REPORT_ENTRIES);
        }
    }

    #[test]
    fn full_host_keeps_its_workloads_and_takes_no_further_one_and_no_disk() {
        let host = HostName("a".into());
        let mut view = ClusterView::default();
        view.reports.insert(host.clone(), report_with(MAX_REPORT_ENTRIES));
        let fits = |name: &str, disks| has_report_space(&view, &host, &WorkloadName(name.into()), disks);
        assert!(fits("w0", 0));
        assert!(!fits("w0", 1));
        assert!(!fits("new", 0));
    }
}
