//! Forwards the machine traits through `Box`, so that a host can hold any machine as a `Box<dyn CowSnapshot>`.

use crate::{CowSnapshot, Inspect, Machine, Pipeline, Preempt, Replayable, ScheduleInputs, StopReason, TrackChanges};
use alloc::boxed::Box;
use alloc::vec::Vec;
use pollux_types::{ConsoleId, Digest, Icount, Input, Output, SlotId, VirtTime};

impl<M: Machine + ?Sized> Machine for Box<M> {
    fn icount(&self) -> Icount {
        (**self).icount()
    }
    fn time(&self) -> VirtTime {
        (**self).time()
    }
    fn run(&mut self, until: Icount) -> StopReason {
        (**self).run(until)
    }
    fn apply(&mut self, input: &Input) {
        (**self).apply(input);
    }
    fn apply_owned(&mut self, input: Input) {
        (**self).apply_owned(input);
    }
    fn is_mid_step(&self) -> bool {
        (**self).is_mid_step()
    }
    fn reboot_count(&self) -> u64 {
        (**self).reboot_count()
    }
    fn take_output(&mut self) -> Option<Output> {
        (**self).take_output()
    }
    fn can_receive_packet(&self, slot: SlotId) -> bool {
        (**self).can_receive_packet(slot)
    }
    fn console_capacity(&self, console: ConsoleId) -> usize {
        (**self).console_capacity(console)
    }
    fn pending_requests(&self) -> Vec<Output> {
        (**self).pending_requests()
    }
    fn is_free_running(&self) -> bool {
        (**self).is_free_running()
    }
    fn keeps_own_time(&self) -> bool {
        (**self).keeps_own_time()
    }
    fn suspend(&mut self) {
        (**self).suspend();
    }
    fn preemption(&self) -> Option<&dyn Preempt> {
        (**self).preemption()
    }
    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt> {
        (**self).preemption_mut()
    }
    fn pipeline(&self) -> Option<&dyn Pipeline> {
        (**self).pipeline()
    }
    fn pipeline_mut(&mut self) -> Option<&mut dyn Pipeline> {
        (**self).pipeline_mut()
    }
}

impl<M: Replayable + ?Sized> Replayable for Box<M> {
    fn prepare_digest(&mut self, max_pages: usize) -> bool {
        (**self).prepare_digest(max_pages)
    }
    fn digest(&mut self) -> Digest {
        (**self).digest()
    }
    fn take_output_hash(&mut self) -> Option<pollux_types::OutputHash> {
        (**self).take_output_hash()
    }
    fn verify_output_hash(&mut self, expected: pollux_types::OutputHash) -> Result<(), crate::Difference> {
        (**self).verify_output_hash(expected)
    }
    fn boot_time_ns(&self) -> Option<u64> {
        (**self).boot_time_ns()
    }
    fn wall_clock_step(&self, boot_time_ns: u64) -> Option<pollux_types::Input> {
        (**self).wall_clock_step(boot_time_ns)
    }
    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        (**self).change_tracker()
    }
    fn input_scheduler(&mut self) -> Option<&mut dyn ScheduleInputs> {
        (**self).input_scheduler()
    }
}

impl<M: CowSnapshot + ?Sized> CowSnapshot for Box<M> {
    fn begin_snapshot(&mut self) {
        (**self).begin_snapshot();
    }
    fn compute_snapshot_size(&mut self, max_pages: usize) -> Option<u64> {
        (**self).compute_snapshot_size(max_pages)
    }
    fn read_snapshot(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        (**self).read_snapshot(max_pages, out)
    }
    fn discard_snapshot(&mut self) {
        (**self).discard_snapshot();
    }
    fn inspector(&self) -> Option<&dyn Inspect> {
        (**self).inspector()
    }
}
