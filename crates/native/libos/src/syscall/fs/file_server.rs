//! Serves [`crate::file_transfer`] in a process that has no program, so that an image needs no `tar`.
//!
//! The process has the user and the root directory of any other that the host starts, and waits for a volume as a
//! syscall does. Each step therefore changes nothing before it fails with [`Errno::WAIT_FOR_DISK`].

use super::io::{COPY_BUFFER_BYTES, Transfer};
use crate::abi::Errno;
use crate::exec_agent::{MessageDecoder, encode_message};
use crate::file_transfer::{DATA_BYTES, EntryKind, FileEntry, FileRequest, FileResponse};
use crate::fs::attributes::NewTime;
use crate::fs::contents::FileContents;
use crate::fs::file::{FileKind, O_RDONLY, O_WRONLY};
use crate::fs::path::{Follow, PathLookup, Resolve, WalkOptions};
use crate::fs::permission::MODE_BITS;
use crate::fs::tree::RenameFlags;
use crate::fs::vfs::InodeData;
use crate::ids::{FileId, Ino, PipeId};
use crate::node::Node;
use crate::syscall::context::{PATH_MAX, SyscallContext, SyscallExit, SyscallResult};
use crate::wait_queue::WaitKey;
use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use linux_raw_sys::general::{R_OK, S_IFDIR, S_IFIFO, S_IFLNK, S_IFREG};
use serde::{Deserialize, Serialize};

/// The descriptor of the file that is being copied. It closes that file however the process ends.
const DATA_FD: i32 = 3;

/// The progress of one session.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct FileServer {
    requests: MessageDecoder,
    /// Encoded responses that did not fit into the pipe.
    #[serde(with = "serde_bytes")]
    unsent: Vec<u8>,
    /// The rest of a [`FileRequest::Data`] that had to wait for a volume.
    #[serde(with = "serde_bytes")]
    unwritten: Vec<u8>,
    /// The regular file that is being read or written.
    file: Option<DataFile>,
    tree: Option<TreeReader>,
    /// The file of the current step, for an error.
    #[serde(with = "serde_bytes")]
    path: Vec<u8>,
    has_failed: bool,
}

#[derive(Serialize, Deserialize)]
struct DataFile {
    id: FileId,
    ino: Ino,
    node: Node,
    offset: u64,
    size: u64,
    /// For a file that is being written, the attributes that it gets at the end.
    new_entry: Option<FileEntry>,
}

/// The state of a [`FileRequest::Read`].
#[derive(Serialize, Deserialize)]
struct TreeReader {
    #[serde(with = "serde_bytes")]
    root: Vec<u8>,
    /// The relative paths of the directories that are being listed, each with the offset in its listing.
    directories: Vec<(Vec<u8>, u64)>,
    /// The first path of each file that has several.
    linked: BTreeMap<Ino, Vec<u8>>,
}

impl FileServer {
    fn respond(&mut self, response: &FileResponse) {
        self.unsent.extend(encode_message(0, response));
    }
}

fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    let separator = if directory.is_empty() || name.is_empty() { &b""[..] } else { b"/" };
    [directory, separator, name].concat()
}

impl SyscallContext<'_> {
    /// Serves requests from `input` until it has to wait. Returns the exit code once the session is over.
    pub(crate) fn serve_files(&mut self, server: &mut FileServer, input: PipeId, output: PipeId) -> SyscallResult {
        loop {
            if !server.unsent.is_empty() {
                let written = self.os.write_pipe(output, &server.unsent)?;
                server.unsent.drain(..written);
            }
            if !server.unsent.is_empty() {
                return Err(self.block_on(WaitKey::Pipe(output)));
            }
            if server.has_failed {
                return Ok(1);
            }
            self.os.fs.set_host_writing(true);
            let step = self.take_file_step(server);
            self.os.fs.set_host_writing(false);
            match step {
                Ok(true) => {}
                Ok(false) => match self.os.read_pipe(input, COPY_BUFFER_BYTES as usize)? {
                    None => return Err(self.block_on(WaitKey::Pipe(input))),
                    Some(bytes) if bytes.is_empty() => return Ok(0),
                    Some(bytes) => server.requests.push(&bytes),
                },
                Err(SyscallExit::Error(errno)) => {
                    server.respond(&FileResponse::Failed { path: server.path.clone(), errno: errno.0 });
                    server.has_failed = true;
                }
                Err(exit) => return Err(exit),
            }
        }
    }

    /// Does a bounded amount of work. Returns false if it needs another request.
    fn take_file_step(&mut self, server: &mut FileServer) -> Result<bool, SyscallExit> {
        if let Some(file) = server.file.take_if(|file| file.offset == file.size) {
            if let Some(entry) = &file.new_entry {
                self.apply_attributes(file.node, entry)?;
            }
            self.sys_close(DATA_FD)?;
        } else if !server.unwritten.is_empty() {
            self.write_data(server)?;
        } else if server.file.as_ref().is_some_and(|file| file.new_entry.is_none()) {
            self.send_data(server)?;
        } else if server.tree.is_some() {
            self.send_next_entry(server)?;
        } else if let Some((_, request)) = server.requests.next_message() {
            self.handle_file_request(server, request)?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn handle_file_request(&mut self, server: &mut FileServer, request: FileRequest) -> Result<(), Errno> {
        match request {
            FileRequest::Data(bytes) => server.unwritten = bytes,
            // The data of the last file is incomplete.
            _ if server.file.is_some() => return Err(Errno::EPROTO),
            FileRequest::Stat { path, follows } => {
                let follow = if follows { Follow::Always } else { Follow::IfTrailingSlash };
                let found = self.find_file(&path, follow).and_then(|lookup| {
                    let node = lookup.existing_node()?;
                    if lookup.must_be_directory && !self.os.fs.is_directory(node) {
                        return Err(Errno::ENOTDIR);
                    }
                    self.describe_file(node, self.path_from_root(&lookup))
                });
                server.respond(&match found {
                    Ok(entry) => FileResponse::Entry(entry),
                    Err(errno) => FileResponse::Failed { path, errno: errno.0 },
                });
            }
            FileRequest::Read(root) => {
                server.tree = Some(TreeReader { root, directories: Vec::new(), linked: BTreeMap::new() });
                self.send_entry(server, Vec::new())?;
            }
            FileRequest::Create(entry) => self.create_entry(server, entry)?,
            FileRequest::Finish => server.respond(&FileResponse::Done),
            FileRequest::Rename { from, to } => {
                server.path.clone_from(&to);
                let source = self.find_file(&from, Follow::Never)?;
                let target = self.find_file(&to, Follow::Never)?;
                self.os.fs.rename(
                    &mut self.os.context,
                    &self.os.tasks,
                    self.pid,
                    &source,
                    &target,
                    RenameFlags::empty(),
                )?;
                self.os.fs.reap_orphans(&mut self.os.context, self.backend);
            }
            FileRequest::Remove(path) => {
                server.path = path;
                let lookup = self.find_file(&server.path, Follow::Never)?;
                let is_directory = self.os.fs.is_directory(lookup.existing_node()?);
                self.os.fs.remove(&mut self.os.context, &self.os.tasks, self.pid, &lookup, is_directory)?;
                self.os.fs.reap_orphans(&mut self.os.context, self.backend);
            }
        }
        Ok(())
    }

    fn find_file(&mut self, path: &[u8], follow: Follow) -> Result<PathLookup, Errno> {
        if path.len() >= PATH_MAX || path.contains(&0) {
            return Err(Errno::ENAMETOOLONG);
        }
        let root = self.process().root;
        self.os.fs.walk_with(
            &self.os.context,
            &self.os.tasks,
            self.pid,
            root,
            path,
            WalkOptions { follow, resolve: Resolve::empty() },
        )
    }

    fn path_from_root(&self, lookup: &PathLookup) -> Vec<u8> {
        let path = self.os.fs.lookup_path(lookup);
        let root = self.os.tasks.process(self.pid).map(|process| self.os.fs.path_of(process.root));
        match root.and_then(|root| path.strip_prefix(&root[..])) {
            Some([]) => b"/".to_vec(),
            Some(relative @ [b'/', ..]) => relative.to_vec(),
            _ => path,
        }
    }

    fn describe_file(&self, node: Node, path: Vec<u8>) -> Result<FileEntry, Errno> {
        let stat = self.os.fs.stat(&self.os.context, &self.os.tasks, node)?;
        let kind = match node {
            Node::File(ino, _) => match &self.os.fs.vfs().get(ino)?.data {
                InodeData::File(_) => EntryKind::File { size: stat.size },
                InodeData::Directory(_) => EntryKind::Directory,
                InodeData::Symlink(target) => EntryKind::Symlink(target.to_vec()),
                InodeData::Pipe(_) => EntryKind::Fifo,
                _ => EntryKind::Special,
            },
            _ => EntryKind::Special,
        };
        let owner = Some((stat.uid, stat.gid));
        Ok(FileEntry { path, kind, mode: stat.mode & MODE_BITS, owner, modified_ns: stat.times[1] })
    }

    fn open_data_file(&mut self, (ino, node): (Ino, Node), flags: u32, path: &[u8]) -> Result<FileId, Errno> {
        let id = self.os.fs.open_file(
            &mut self.os.context,
            &self.os.tasks,
            FileKind::File(ino),
            flags,
            Some(node),
            path.to_vec(),
        )?;
        self.install_fd(id, false, DATA_FD as usize)?;
        Ok(id)
    }

    /// Sends the next entry of the innermost directory, or ends the listing. Directories are found again by their
    /// paths, because programs may change the tree between two steps.
    fn send_next_entry(&mut self, server: &mut FileServer) -> Result<(), Errno> {
        let Some(tree) = &mut server.tree else { return Ok(()) };
        let Some((directory, offset)) = tree.directories.last_mut() else {
            server.tree = None;
            server.respond(&FileResponse::Done);
            return Ok(());
        };
        let node = self.find_file(&join(&tree.root, directory), Follow::Never).and_then(|found| found.existing_node());
        let listing = node
            .and_then(|node| self.os.fs.list_directory(&self.os.context, &self.os.tasks, node, *offset, 1))
            .unwrap_or_default();
        let Some(next) = listing.into_iter().find(|entry| entry.name != b"." && entry.name != b"..") else {
            tree.directories.pop();
            return Ok(());
        };
        *offset = next.next_offset;
        let path = join(directory, &next.name);
        self.send_entry(server, path)
    }

    fn send_entry(&mut self, server: &mut FileServer, path: Vec<u8>) -> Result<(), Errno> {
        let Some(tree) = &mut server.tree else { return Ok(()) };
        server.path = join(&tree.root, &path);
        let node = self.find_file(&server.path, Follow::Never)?.existing_node()?;
        let mut entry = self.describe_file(node, path)?;
        match (node, &entry.kind) {
            (Node::File(ino, _), EntryKind::Directory) => {
                self.os.fs.check_permission(&self.os.tasks, self.pid, ino, R_OK)?;
                tree.directories.push((entry.path.clone(), 0));
            }
            (Node::File(ino, _), EntryKind::File { .. }) if tree.linked.contains_key(&ino) => {
                entry.kind = EntryKind::HardLink(tree.linked[&ino].clone());
            }
            (Node::File(ino, _), &EntryKind::File { size }) => {
                self.os.fs.check_permission(&self.os.tasks, self.pid, ino, R_OK)?;
                if self.os.fs.stat(&self.os.context, &self.os.tasks, node)?.nlink > 1 {
                    tree.linked.insert(ino, entry.path.clone());
                }
                let id = self.open_data_file((ino, node), O_RDONLY, &server.path)?;
                server.file = Some(DataFile { id, ino, node, offset: 0, size, new_entry: None });
            }
            _ => {}
        }
        server.respond(&FileResponse::Entry(entry));
        Ok(())
    }

    /// A file that has shrunk since its entry was sent is padded with zeros, as GNU tar does.
    fn send_data(&mut self, server: &mut FileServer) -> Result<(), Errno> {
        let Some(file) = &mut server.file else { return Ok(()) };
        let mut bytes = vec![0; (file.size - file.offset).min(COPY_BUFFER_BYTES) as usize];
        if let read @ 1.. = self.os.fs.read_file(file.ino, file.offset, &mut bytes, self.backend)? {
            bytes.truncate(read);
        }
        file.offset += bytes.len() as u64;
        for chunk in bytes.chunks(DATA_BYTES) {
            server.respond(&FileResponse::Data(chunk.into()));
        }
        Ok(())
    }

    fn create_entry(&mut self, server: &mut FileServer, entry: FileEntry) -> Result<(), Errno> {
        server.path.clone_from(&entry.path);
        let is_directory = entry.kind == EntryKind::Directory;
        let mut lookup = self.find_file(&entry.path, Follow::Never)?;
        match lookup.node {
            Some(node @ Node::File(..)) if is_directory && self.os.fs.is_directory(node) => {
                return self.apply_attributes(node, &entry);
            }
            Some(_) if is_directory => return Err(Errno::ENOTDIR),
            // A new inode leaves programs that run or have mapped the old one undisturbed.
            Some(_) => {
                self.os.fs.remove(&mut self.os.context, &self.os.tasks, self.pid, &lookup, false)?;
                self.os.fs.reap_orphans(&mut self.os.context, self.backend);
                lookup.node = None;
            }
            None => {}
        }
        let (mode, data) = match &entry.kind {
            EntryKind::File { .. } => (S_IFREG | 0o600, InodeData::File(FileContents::default())),
            EntryKind::Directory => (S_IFDIR | 0o700, InodeData::empty_directory()),
            EntryKind::Fifo => (S_IFIFO | 0o600, InodeData::Pipe(None)),
            EntryKind::Symlink(target) if (1..PATH_MAX).contains(&target.len()) && !target.contains(&0) => {
                (S_IFLNK | 0o777, InodeData::Symlink(target[..].into()))
            }
            EntryKind::HardLink(source) => {
                let source = self.find_file(source, Follow::Never)?.existing_node()?;
                return self.os.fs.link(&mut self.os.context, &self.os.tasks, self.pid, source, &lookup);
            }
            EntryKind::Symlink(_) | EntryKind::Special => return Err(Errno::EINVAL),
        };
        let ino = self.os.fs.create_file(&mut self.os.context, &self.os.tasks, self.pid, &lookup, mode, data)?;
        let node = self.find_file(&entry.path, Follow::Never)?.existing_node()?;
        let EntryKind::File { size } = entry.kind else { return self.apply_attributes(node, &entry) };
        let id = self.open_data_file((ino, node), O_WRONLY, &entry.path)?;
        server.file = Some(DataFile { id, ino, node, offset: 0, size, new_entry: Some(entry) });
        Ok(())
    }

    fn write_data(&mut self, server: &mut FileServer) -> Result<(), SyscallExit> {
        let bytes = &server.unwritten;
        let fits = |file: &&mut DataFile| file.new_entry.is_some() && bytes.len() as u64 <= file.size - file.offset;
        let file = server.file.as_mut().filter(fits).ok_or(Errno::EPROTO)?;
        // Another process may have mapped the new file already.
        self.wait_for_detached(self.os.tasks.is_mapped_by_detached(file.ino))?;
        let mut target = Transfer {
            file: file.id,
            kind: FileKind::File(file.ino),
            flags: O_WRONLY,
            offset: file.offset,
            is_positional: true,
            avoids_disk: false,
        };
        let chunk = |_: &mut Self, done: u64, max: u64| Ok(bytes[done as usize..][..max as usize].to_vec());
        let written = self.write_regular(&mut target, file.ino, bytes.len() as u64, chunk)?;
        file.offset += written;
        server.unwritten.drain(..written as usize);
        Ok(())
    }

    /// Sets the owner first, because that clears the set-ID bits.
    fn apply_attributes(&mut self, node: Node, entry: &FileEntry) -> Result<(), Errno> {
        if let Some((uid, gid)) = entry.owner {
            self.os.fs.chown(&mut self.os.context, &self.os.tasks, self.pid, node, Some(uid), Some(gid))?;
        }
        if !matches!(entry.kind, EntryKind::Symlink(_)) {
            self.os.fs.chmod(&mut self.os.context, &self.os.tasks, self.pid, node, entry.mode & MODE_BITS)?;
        }
        self.os.fs.set_times(
            &mut self.os.context,
            &self.os.tasks,
            self.pid,
            node,
            [NewTime::Now, NewTime::At(entry.modified_ns)],
        )
    }
}
