//! Tests of the machine with a small guest. Those that need KVM are cases of one test, so an emulated host boots once.

mod guest;
mod harness;
mod life_cycle;
mod omissions;
mod pitfalls;

macro_rules! cases {
    ($($case:path),* $(,)?) => { [$((stringify!($case), $case as fn())),*] };
}

#[test]
#[ignore = "needs KVM or QEMU"]
fn soak_guest_state_survives_failovers() {
    std::sync::LazyLock::force(&guest::KERNEL);
    let cases = cases![
        pitfalls::port_and_mmio_accesses_happen_once,
        pitfalls::timers_of_an_idle_guest_fire,
        pitfalls::cpuid_survives_two_failovers,
        pitfalls::checkpoints_include_device_writes,
        pitfalls::checkpoints_include_high_memory,
        pitfalls::rejected_msr_is_an_error_and_mtrrs_are_saved,
        pitfalls::clocks_never_go_back_on_any_vcpu,
        pitfalls::host_with_another_cpu_is_refused,
        pitfalls::pending_disk_requests_complete_after_a_failover,
        pitfalls::checkpoint_replaces_a_used_vm,
        omissions::every_part_of_the_state_is_needed,
        life_cycle::guest_reboots_after_a_failover,
        life_cycle::warm_reset_is_a_panic,
        life_cycle::power_button_survives_a_failover,
        life_cycle::snapshot_shows_one_instant_of_a_running_guest,
        life_cycle::vcpu_threads_are_confined,
    ];
    pollux_testing::with_kvm(|| {
        let mut failed = Vec::new();
        for (name, case) in cases {
            let start = std::time::Instant::now();
            failed.extend(std::panic::catch_unwind(case).is_err().then_some(name));
            println!("{name}: {:.1?}", start.elapsed());
        }
        assert!(failed.is_empty(), "{failed:?}");
    });
}
