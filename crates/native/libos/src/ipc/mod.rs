//! System V and POSIX interprocess communication.

pub(crate) mod eventfd;
pub(crate) mod mqueue;
pub(crate) mod msg;
mod proc;
pub(crate) mod sem;
pub(crate) mod shm;
pub(crate) mod sysv;

use crate::ipc::eventfd::EventFds;
use crate::ipc::mqueue::PosixQueues;
use crate::ipc::msg::MessageQueues;
use crate::ipc::sem::Semaphores;
use crate::ipc::shm::Segments;
use serde::{Deserialize, Serialize};

/// The five kinds of object. They share nothing, so each owns its state and has its own methods.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Ipc {
    pub(crate) eventfds: EventFds,
    pub(crate) posix_queues: PosixQueues,
    pub(crate) message_queues: MessageQueues,
    pub(crate) semaphores: Semaphores,
    pub(crate) segments: Segments,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::abi::Errno;
    use crate::context::Event;
    use crate::credentials::Credentials;
    use crate::ipc::sem::Operation;
    use crate::testing::{context, events, tasks};
    use crate::wait_queue::{Readiness, WaitKey};
    use alloc::vec;
    use alloc::vec::Vec;

    #[test]
    fn eventfd_in_semaphore_mode_gives_one_at_a_time() {
        let mut context = context();
        let mut eventfds = EventFds::default();
        let id = eventfds.create_eventfd(0, true);
        assert_eq!(eventfds.write_eventfd(&mut context, id, &u64::MAX.to_le_bytes()), Err(Errno::EINVAL));
        assert_eq!(eventfds.write_eventfd(&mut context, id, &2u64.to_le_bytes()), Ok(8));
        assert_eq!(events(&mut context), [Event::Ready(WaitKey::Event(id), Readiness::IN)]);
        let one = Some(1u64.to_le_bytes().to_vec());
        let reads = [(); 3].map(|()| eventfds.read_eventfd(&mut context, id, 8).unwrap());
        assert_eq!(reads, [one.clone(), one, None]);
    }

    #[test]
    fn semaphore_completes_the_operation_of_its_waiter() {
        let mut context = context();
        let mut tasks = tasks(2);
        let mut semaphores = Semaphores::default();
        let caller = Credentials::new(0, 0, Vec::new());
        let set = semaphores.open((0, 0o600), 1, context.sysctls.semaphores, &caller, 0).unwrap();
        let waiter = crate::backend::TaskId(1);
        let add = |delta| vec![Operation { index: 0, delta, flags: 0 }];
        assert_eq!(semaphores.operate_semaphores(&mut context, &mut tasks, set, (waiter, 1), add(-2)), Ok(false));
        for (value, outcome) in [(1, None), (2, Some(Ok(())))] {
            semaphores.set_semaphores(&mut context, &mut tasks, set, 0..1, &[value], 2).unwrap();
            assert_eq!(tasks.task(waiter).unwrap().progress.outcome, outcome);
        }
        assert_eq!(semaphores.sets.get(set).unwrap().body.semaphores[0].value, 0);
    }
}
