//! A boxed machine is a machine, so that a host can hold any kind as a `Box<dyn Freeze>`.

use crate::{Freeze, Inspect, Machine, Preempt, Replayable, Stop, TrackChanges};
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
    fn run(&mut self, until: Icount) -> Stop {
        (**self).run(until)
    }
    fn apply(&mut self, input: &Input) {
        (**self).apply(input);
    }
    fn is_amid(&self) -> bool {
        (**self).is_amid()
    }
    fn restarts(&self) -> u64 {
        (**self).restarts()
    }
    fn take_output(&mut self) -> Option<Output> {
        (**self).take_output()
    }
    fn packet_room(&self, slot: SlotId) -> bool {
        (**self).packet_room(slot)
    }
    fn console_room(&self, console: ConsoleId) -> usize {
        (**self).console_room(console)
    }
    fn pending(&self) -> Vec<Output> {
        (**self).pending()
    }
    fn preemption(&self) -> Option<&dyn Preempt> {
        (**self).preemption()
    }
    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt> {
        (**self).preemption_mut()
    }
}

impl<M: Replayable + ?Sized> Replayable for Box<M> {
    fn prepare_digest(&mut self, pages_max: usize) -> bool {
        (**self).prepare_digest(pages_max)
    }
    fn digest(&mut self) -> Digest {
        (**self).digest()
    }
    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        (**self).change_tracker()
    }
}

impl<M: Freeze + ?Sized> Freeze for Box<M> {
    fn freeze(&mut self) {
        (**self).freeze();
    }
    fn measure_frozen(&mut self, pages_max: usize) -> Option<u64> {
        (**self).measure_frozen(pages_max)
    }
    fn read_frozen(&mut self, pages_max: usize, out: &mut Vec<u8>) -> bool {
        (**self).read_frozen(pages_max, out)
    }
    fn thaw(&mut self) {
        (**self).thaw();
    }
    fn inspector(&self) -> Option<&dyn Inspect> {
        (**self).inspector()
    }
}
