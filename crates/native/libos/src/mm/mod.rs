//! Address spaces, their mappings, and memory usage.

pub(crate) mod address_space;
mod gaps;
pub(crate) mod libraries;
mod mapping;
mod paging;
pub(crate) mod ranges;
pub(crate) mod usage;

use crate::backend::AddressSpaceId;
use crate::id_map::IdMap;
use crate::mm::address_space::AddressSpace;
use crate::mm::libraries::LibraryAddresses;
use crate::mm::usage::Measurements;
use serde::{Deserialize, Serialize};

/// All address spaces, and what is known about their use of memory.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Memory {
    spaces: IdMap<AddressSpaceId, AddressSpace>,
    next_space: u32,
    libraries: LibraryAddresses,
    measurements: Measurements,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::thread::TaskState;
    use crate::testing::{block_next, context, tasks};
    use crate::wait_queue::{WaitKey, WaitMode};

    #[test]
    fn task_runs_first_after_its_measurement() {
        let mut context = context();
        let mut tasks = tasks(2);
        let mut memory = Memory::default();
        let id = block_next(&mut context, &mut tasks, WaitKey::Detached, WaitMode::Shared);
        memory.request_measurement(&mut context, &mut tasks, id, None);
        assert!(memory.memory_request().is_some());
        memory.apply_measurement(&mut context, &mut tasks, 4096, 0);
        assert!(memory.memory_request().is_none());
        tasks.dispatch_next(&mut context);
        assert_eq!(tasks.task(id).unwrap().state, TaskState::Running);
    }

    #[test]
    fn victim_is_the_largest_process_that_is_not_exempt() {
        let context = context();
        let mut tasks = tasks(3);
        let victim = |tasks: &crate::task::Tasks| {
            Memory::default().choose_oom_victim(&context, tasks, |space| u64::from(space.0) << 30).unwrap().pid
        };
        assert_eq!(victim(&tasks), 3);
        tasks.process_mut(3).unwrap().oom_score_adj = -1000;
        assert_eq!(victim(&tasks), 2);
    }
}
