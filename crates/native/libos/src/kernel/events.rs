//! Carries out the [`Event`]s that subsystems have queued, in their order.

use crate::backend::TaskId;
use crate::context::Event;
use crate::fs::epoll::{Change, EpollIds};
use crate::fs::file::FileKind;
use crate::fs::sigio::SignalOwner;
use crate::ids::{EpollId, FileId};
use crate::kernel::Libos;
use crate::task::signal::{Recipient, SigInfo};
use crate::wait_queue::{Readiness, WaitKey, WaitMode};
use linux_raw_sys::general::SIGIO;

impl Libos {
    /// Carries out all queued events, and those that they cause.
    #[inline]
    pub(crate) fn handle_events(&mut self) {
        while let Some(event) = self.context.take_event() {
            self.handle_event(event);
        }
    }

    /// Must not call [`Self::handle_events`], so that the depth of calls does not depend on the guest.
    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Ready(key, ready) => self.announce(key, ready),
            Event::WakeAll(key) => self.tasks.wake_waiters(&mut self.context, key),
            Event::WakeOne { key, mode, max_value } => {
                self.tasks.wake_exclusive(&mut self.context, key, mode, max_value)
            }
            Event::WakeupAbandoned(key @ WaitKey::Epoll(id), mode)
                if !self.context.wait_queues.has_waiter_in(key, mode) =>
            {
                self.repeat_exclusive_events(id);
            }
            Event::WakeupUsed(key, mode) | Event::WakeupAbandoned(key, mode) => self.wake_successor(key, mode),
            Event::SemaphoreWaitEnded(id) => self.ipc.semaphores.forget_waiter(id),
            Event::IoSignal { file, code, band } => self.send_io_signal(file, code, band),
            Event::HoldFile(file) => self.fs.hold_file(file),
            Event::CloseFile(file) => self.release_file(file),
            Event::ReleaseInode(ino) => self.fs.release_inode(ino),
            Event::ObjectDropped(object) => self.ipc.segments.forget_segment_of(object),
            Event::CollectSockets => self.network.collect_unreachable_sockets(&mut self.context, &self.fs),
            Event::NetlinkMessage(file, bytes) => {
                if let Some(&FileKind::Socket(socket)) = self.fs.file(file).map(|file| &file.kind) {
                    let _ = self.network.queue_netlink_response(&mut self.context, socket, bytes);
                }
            }
            Event::NetworkUp(name_servers) => {
                self.fs.set_name_servers(&self.context, &name_servers);
                self.containers.stop_waiting_for_network();
            }
            Event::Notice { container, message } => self.terminals.print_notice(&mut self.context, container, &message),
            Event::Log { container, stream, bytes } => self.append_log(container, stream, &bytes),
            Event::VolumeFailed => self.containers.abort_for_volume(),
            Event::LimitReached(kind) => self.record_limit(kind),
            Event::Unsupported(feature) => {
                let name = self.tasks.current_task().map_or(&[][..], |id| self.tasks.task_name(id));
                self.diagnostics.report_unsupported(feature, name, [0; 6]);
            }
        }
    }

    /// Wakes the tasks, epoll instances and AIO requests that wait for `key`, and signals the owners of files with `O_ASYNC`.
    fn announce(&mut self, key: WaitKey, ready: Readiness) {
        self.tasks.wake_for_event(&mut self.context, key, ready);
        self.deliver_to_epolls(Change { key, ready, is_only_for_exclusive: false });
        self.aio.wake_polls(key);
        for file in self.fs.async_files(key) {
            let still_ready = Readiness(self.poll_file(file).0.0 & ready.0);
            self.fs.signal_readiness(&mut self.context, file, still_ready);
        }
    }

    /// Signals a file's owner, with a `POLL_*` code and the `poll` events that it stands for.
    fn send_io_signal(&mut self, file: FileId, code: u32, band: u32) {
        let SignalOwner { recipient: Some((recipient, sender)), signal, fd, .. } = self.fs.signal_owner(file) else {
            return;
        };
        for pid in self.tasks.processes_of(recipient) {
            let Ok(target) = self.tasks.credentials_of(pid).map(|target| target.uid()) else { continue };
            if sender.effective != 0
                && ![sender.real, sender.effective].iter().any(|id| [target.real, target.saved].contains(id))
            {
                continue;
            }
            let mut send = |info| match recipient {
                Recipient::Thread(tid) => self.tasks.send_to_task(&mut self.context, TaskId(tid), info),
                _ => self.tasks.send_to_process(&mut self.context, pid, info),
            };
            // If the queue of real-time signals is full, a plain `SIGIO` tells the owner to poll.
            if signal == 0
                || !send(SigInfo {
                    code: code as i32,
                    words: [band.into(), fd as u64, 0, 0],
                    ..SigInfo::kernel(signal)
                })
            {
                send(SigInfo::kernel(SIGIO));
            }
        }
    }

    /// Wakes the next exclusive waiter if the object is ready for it.
    fn wake_successor(&mut self, key: WaitKey, mode: WaitMode) {
        if !self.context.wait_queues.has_waiter_in(key, mode) {
            return;
        }
        let is_consumer = mode == WaitMode::Consumer;
        let wanted = if is_consumer { Readiness::IN } else { Readiness::OUT };
        let is_ready = match key {
            WaitKey::MessageSender(id) => return self.ipc.message_queues.wake_message_sender(&mut self.context, id),
            WaitKey::MessageReceiver { queue, is_negated, kind } => {
                self.ipc.message_queues.has_message(queue, kind, is_negated)
            }
            WaitKey::Pipe(id) => self.fs.pipe_ready(id, true, true).intersects(wanted),
            WaitKey::Event(id) => self.ipc.eventfds.eventfd_ready(id).intersects(wanted),
            WaitKey::Queue(id) | WaitKey::QueueReceiver(id) => self.ipc.posix_queues.readiness(id).intersects(wanted),
            WaitKey::Epoll(id) => self.fs.may_have_events(id),
            WaitKey::Socket(id) if is_consumer => self.network.socket_ready(id).intersects(wanted),
            WaitKey::Socket(id) => self.network.socket(id).is_ok_and(|socket| socket.admits_peers()),
            // Only the waiter can read the word of a futex.
            _ => true,
        };
        if is_ready {
            self.context.wake_one(key, mode);
        }
    }

    /// Takes the next signal of a task. A timer's signal gets its overrun count now, as timer_getoverrun(2) describes.
    pub(crate) fn dequeue_signal(&mut self, id: TaskId, thread_mask: u64, process_mask: u64) -> Option<SigInfo> {
        let info = self.tasks.take_signal(id, thread_mask, process_mask)?;
        let Some(timer) = info.timer() else { return Some(info) };
        let pid = self.tasks.process_of(id.0);
        Some(self.timers.acknowledge_timer_signal(&mut self.context, &self.tasks, pid, timer).unwrap_or(info))
    }

    /// Offers the events of an instance's exclusive watches to other instances, because no task will take them.
    fn repeat_exclusive_events(&mut self, id: EpollId) {
        for file in self.fs.exclusively_watched(id) {
            if let (ready, Some(key)) = self.poll_events(file) {
                self.deliver_to_epolls(Change { key, ready, is_only_for_exclusive: true });
            }
        }
    }

    fn deliver_to_epolls(&mut self, event: Change) {
        let mut level = EpollIds::new();
        self.fs.mark_watches(&self.context, event, &mut level);
        while !level.is_empty() {
            for id in core::mem::take(&mut level) {
                let key = WaitKey::Epoll(id);
                self.tasks.wake_for_event(&mut self.context, key, Readiness::IN);
                self.aio.wake_polls(key);
                if self.fs.is_epoll_nested(id) {
                    let event = Change { key, ready: Readiness::IN, is_only_for_exclusive: false };
                    self.fs.mark_watches(&self.context, event, &mut level);
                }
            }
            level.sort_unstable();
            level.dedup();
        }
    }
}
