//! The text of `/proc/sysvipc/*`.
//!
//! Source: proc_sysvipc(5).

use crate::ipc::msg::Queue;
use crate::ipc::shm::Segment;
use crate::ipc::sysv::IpcObject;
use crate::kernel::Libos;
use crate::vma::page_align_up;
use alloc::format;
use alloc::string::String;

/// Formats one line. The object's own columns stand before and after those of its owners.
fn line<T>(object: &IpcObject<T>, before: &[u64], after: &[u64]) -> String {
    let columns = |values: &[u64]| values.iter().map(|value| format!(" {value:10}")).collect::<String>();
    let id = object.id;
    let it = object.permissions;
    format!("\n{:10} {id:10}  {:4o}{} {}{}", it.key, it.mode, columns(before), it.owner_columns(), columns(after))
}

fn table(header: &str, lines: impl Iterator<Item = String>) -> String {
    format!("       key {header}{}", lines.collect::<String>())
}

impl Libos {
    pub(crate) fn list_message_queues(&mut self) -> String {
        let lines = self.message_queues.table.iter().map(|it| {
            let Queue { ref messages, bytes, last_send: send, last_receive: receive, .. } = it.body;
            let counts = [bytes, messages.len() as u64, send.0.into(), receive.0.into()];
            line(it, &counts, &[send.1, receive.1, it.change_time])
        });
        table("msqid perms cbytes qnum lspid lrpid uid gid cuid cgid stime rtime ctime", lines)
    }

    pub(crate) fn list_semaphore_sets(&mut self) -> String {
        let sets = self.semaphores.sets.iter();
        let lines =
            sets.map(|it| line(it, &[it.body.semaphores.len() as u64], &[it.body.operation_time, it.change_time]));
        table("semid perms nsems uid gid cuid cgid otime ctime", lines)
    }

    pub(crate) fn list_segments(&mut self) -> String {
        let lines = self.shm_segments.iter().map(|it| {
            let Segment { size, attach_time, detach_time, creator_pid, last_pid, .. } = it.body;
            let counts = [size, creator_pid.into(), last_pid.into(), self.count_attachments(&it.body)];
            line(it, &counts, &[attach_time, detach_time, it.change_time, page_align_up(size), 0])
        });
        table("shmid perms size cpid lpid nattch uid gid cuid cgid atime dtime ctime rss swap", lines)
    }
}
