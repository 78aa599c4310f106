//! How things are opened: `openat` and `memfd_create`.
//!
//! Invariant: who waits for the other end of a named pipe has its own end open meanwhile, so that the other finds it.

use super::contents::Contents;
use super::proc::Proc;
use super::{Body, Ino, Node, S_IFREG};
use crate::errno::Errno;
use crate::file::{
    Kind, O_ACCMODE, O_CLOEXEC, O_CREAT, O_DIRECTORY, O_EXCL, O_LARGEFILE, O_NOCTTY, O_NOFOLLOW, O_NONBLOCK,
    O_PATH, O_RDWR, O_TMPFILE, O_TRUNC, O_WRONLY, Ready,
};
use crate::turn::{Answer, Turn};
use crate::waits::Key;
use alloc::format;

/// What is no flag of an open file.
const ONCE: u32 = O_CREAT | O_EXCL | O_NOCTTY | O_TRUNC | O_CLOEXEC;

impl Turn<'_> {
    pub(crate) fn openat(&mut self, fd: u64, path: u64, flags: u64, mode: u64) -> Answer {
        let flags = flags as u32;
        if let Some(file) = self.task().opening.take() {
            return self.await_other_end(file, flags);
        }
        let place =
            self.find(fd, path, flags & O_NOFOLLOW == 0 && flags & (O_CREAT | O_EXCL) != O_CREAT | O_EXCL)?;
        let name = match place.node {
            Some(node @ Node::Open(_)) => self.os.path_of(node),
            _ => self.os.place_path(&place),
        };
        if flags & O_TMPFILE == O_TMPFILE {
            return self.open_nameless(place.found()?, flags, mode as u32);
        }
        let (node, is_new) = match place.node {
            Some(_) if flags & (O_CREAT | O_EXCL) == O_CREAT | O_EXCL => return Err(Errno::EEXIST.into()),
            Some(node) => (node, false),
            None if flags & O_CREAT == 0 => return Err(Errno::ENOENT.into()),
            None if place.wants_folder => return Err(Errno::EISDIR.into()),
            None => {
                let (folder, name) = place.entry()?;
                let body = Body::File(Contents::default());
                (Node::File(self.make(folder, name, S_IFREG | mode as u32 & 0o7777, body)?), true)
            }
        };
        let is_folder = self.os.is_folder(node);
        if !is_folder && (flags & O_DIRECTORY != 0 || place.wants_folder) {
            return Err(Errno::ENOTDIR.into());
        }
        if flags & O_PATH != 0 {
            let kind = if is_folder { Kind::Folder(node) } else { Kind::Path };
            let file = self.os.open_file(kind, O_PATH, self.named(node), name)?;
            return Ok(self.new_fd(file, flags & O_CLOEXEC != 0, 0)?);
        }
        if is_folder && (flags & (O_ACCMODE | O_CREAT | O_TRUNC) != 0) {
            return Err(Errno::EISDIR.into());
        }
        if !is_new {
            self.may_open(node, flags)?;
        }
        let kind = self.open_kind(node, flags)?;
        if let (Kind::File(ino), true) = (&kind, flags & O_TRUNC != 0 && !is_new) {
            self.os.resize_file(*ino, 0, self.back)?;
            self.os.vfs.touch(*ino, self.os.wall_clock());
        }
        let file = self.os.open_file(kind, flags & !ONCE, self.named(node), name)?;
        self.await_other_end(file, flags)
    }

    /// Checks the permissions that the access mode and `O_TRUNC` need.
    fn may_open(&mut self, node: Node, flags: u32) -> Result<(), Errno> {
        let Some(Node::File(ino)) = self.named(node) else { return Ok(()) };
        // `/dev/stdout` must lead every user to the console that the workload was started with.
        if matches!(node, Node::Open(_)) && matches!(self.os.vfs.get(ino)?.body, Body::Device(_)) {
            return Ok(());
        }
        let read = if flags & O_ACCMODE != O_WRONLY { 4 } else { 0 };
        let write = if flags & (O_ACCMODE | O_TRUNC) != 0 { 2 } else { 0 };
        self.os.may(self.pid, ino, read | write)
    }

    /// What is opened by way of `/proc/self/fd` may outlive that descriptor.
    pub(super) fn named(&self, node: Node) -> Option<Node> {
        match node {
            Node::Open(file) => self.os.files.get(file)?.node,
            _ => Some(node),
        }
    }

    /// Gives an open file its descriptor: a named pipe when its other end has been opened, if only for a moment.
    fn await_other_end(&mut self, file: u32, flags: u32) -> Answer {
        if let Some(kind @ &(Kind::PipeIn(id) | Kind::PipeOut(id))) =
            self.os.files.get(file).map(|file| &file.kind)
            && let Some(pipe) =
                self.os.pipes.get(id).filter(|pipe| pipe.ino.is_some() && flags & O_NONBLOCK == 0)
        {
            let (others, opened) = match kind {
                Kind::PipeIn(_) => (pipe.writers, pipe.opened[1]),
                _ => (pipe.readers, pipe.opened[0]),
            };
            let before = core::mem::replace(&mut self.task().progress.done, opened + 1);
            if others == 0 && (before == 0 || before == opened + 1) {
                self.task().opening = Some(file);
                return Err(self.wait(Key::Pipe(id)));
            }
        }
        Ok(self.new_fd(file, flags & O_CLOEXEC != 0, 0)?)
    }

    /// A new file is its maker's.
    fn own(&mut self, ino: Ino) -> Result<(), Errno> {
        let [_, uid, gid] = self.who();
        let inode = self.os.vfs.get_mut(ino)?;
        (inode.uid, inode.gid) = (uid, gid);
        Ok(())
    }

    /// A file without a name (`O_TMPFILE`).
    fn open_nameless(&mut self, folder: Node, flags: u32, mode: u32) -> Answer {
        if !self.os.is_folder(folder) {
            return Err(Errno::ENOTDIR.into());
        }
        if flags & O_ACCMODE == 0 {
            return Err(Errno::EINVAL.into());
        }
        let (now, mode) = (self.os.wall_clock(), mode & 0o7777 & !self.process().umask);
        let Node::File(folder) = folder else { return Err(Errno::EOPNOTSUPP.into()) };
        self.os.may(self.pid, folder, 3)?;
        let ino = self.os.vfs.add_beside(folder, S_IFREG | mode, Body::File(Contents::default()), now);
        self.own(ino)?;
        let name = format!("/tmp/#{ino} (deleted)").into_bytes();
        let file =
            self.os.open_file(Kind::File(ino), flags & !ONCE & !O_TMPFILE, Some(Node::File(ino)), name)?;
        Ok(self.new_fd(file, flags & O_CLOEXEC != 0, 0)?)
    }

    pub(crate) fn memfd_create(&mut self, name: u64, flags: u64) -> Answer {
        if flags & !3 != 0 {
            return Err(Errno::EINVAL.into());
        }
        let name = self.read_string(name, 250)?.ok_or(Errno::EINVAL)?;
        let now = self.os.wall_clock();
        let ino = self.os.vfs.add(S_IFREG | 0o777, Body::File(Contents::of_memfd(flags & 2 != 0)), now);
        self.own(ino)?;
        let name = [b"/memfd:", &name[..], b" (deleted)"].concat();
        let file = self.os.open_file(Kind::File(ino), O_RDWR | O_LARGEFILE, Some(Node::File(ino)), name)?;
        Ok(self.new_fd(file, flags & 1 != 0, 0)?)
    }

    /// What opening something gives.
    fn open_kind(&mut self, node: Node, flags: u32) -> Result<Kind, Errno> {
        if self.os.is_folder(node) {
            return Ok(Kind::Folder(node));
        }
        let ino = match node {
            Node::File(ino) => ino,
            Node::Proc(Proc::Item(pid, item)) => return Ok(Kind::Text(self.os.process_text(pid, item)?)),
            Node::Proc(_) => return Err(Errno::ELOOP),
            Node::Open(file) => {
                // `/proc/self/fd/N`: the same thing, opened anew.
                let description = self.os.files.get(file).ok_or(Errno::ENOENT)?.clone();
                if let Some(node) = description.node.filter(|node| !matches!(node, Node::Open(_))) {
                    return self.open_kind(node, flags);
                }
                let (Kind::PipeIn(pipe) | Kind::PipeOut(pipe) | Kind::PipeBoth(pipe)) = description.kind
                else {
                    return if matches!(description.kind, Kind::Device(_)) {
                        Ok(description.kind)
                    } else {
                        Err(Errno::ENXIO)
                    };
                };
                return Ok(self.open_pipe(pipe, flags));
            }
        };
        match &mut self.os.vfs.get_mut(ino)?.body {
            Body::File(_) => Ok(Kind::File(ino)),
            Body::Folder(_) => Ok(Kind::Folder(node)),
            Body::Link(_) => Err(Errno::ELOOP),
            &mut Body::Device(device) => self.open_device(device, flags),
            Body::Socket => Err(Errno::ENXIO),
            Body::Text(text) => {
                let text = *text;
                Ok(Kind::Text(self.os.text(text)))
            }
            Body::Pipe(Some(pipe)) => {
                let pipe = *pipe;
                let readers = self.os.pipes.get(pipe).map_or(0, |pipe| pipe.readers);
                if flags & (O_ACCMODE | O_NONBLOCK) == O_WRONLY | O_NONBLOCK && readers == 0 {
                    return Err(Errno::ENXIO);
                }
                Ok(self.open_pipe(pipe, flags))
            }
            Body::Pipe(None) => {
                if flags & (O_ACCMODE | O_NONBLOCK) == O_WRONLY | O_NONBLOCK {
                    return Err(Errno::ENXIO);
                }
                let pipe = self.os.new_pipe()?;
                self.os.vfs.get_mut(ino)?.body = Body::Pipe(Some(pipe));
                if let Some(pipe) = self.os.pipes.get_mut(pipe) {
                    pipe.ino = Some(ino);
                }
                Ok(self.open_pipe(pipe, flags))
            }
        }
    }

    fn open_pipe(&mut self, id: u32, flags: u32) -> Kind {
        let (reads, writes) = (flags & O_ACCMODE != O_WRONLY, flags & O_ACCMODE != 0);
        if let Some(pipe) = self.os.pipes.get_mut(id) {
            pipe.readers += u32::from(reads);
            pipe.writers += u32::from(writes);
            pipe.opened = [pipe.opened[0] + u64::from(reads), pipe.opened[1] + u64::from(writes)];
        }
        self.os.notify(Key::Pipe(id), Ready::ALL);
        match (reads, writes) {
            (true, true) => Kind::PipeBoth(id),
            (true, false) => Kind::PipeIn(id),
            _ => Kind::PipeOut(id),
        }
    }
}
