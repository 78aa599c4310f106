//! Resolves a user name or ID through the guest's `/etc/passwd` and `/etc/group`.
//!
//! Source: passwd(5), group(5). As in container engines, a numeric ID need not be listed.

use crate::abi::Errno;
use crate::backend::Backend;
use crate::container::ContainerConfig;
use crate::context::Context;
use crate::credentials::Credentials;
use crate::fs::FileSystem;
use crate::node::Node;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Only this much of each file is read.
const MAX_DATABASE_BYTES: u64 = 1 << 20;

/// A user's IDs and home directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct User {
    uid: u32,
    gid: u32,
    /// Supplementary groups.
    groups: Vec<u32>,
    #[serde(with = "serde_bytes")]
    home: Vec<u8>,
}

fn number(text: &[u8]) -> Option<u32> {
    core::str::from_utf8(text).ok()?.parse().ok()
}

/// Splits each line into its colon-separated fields.
fn records(text: &[u8]) -> impl Iterator<Item = Vec<&[u8]>> {
    text.split(|&byte| byte == b'\n').map(|line| line.split(|&byte| byte == b':').collect())
}

/// Resolves `USER[:GROUP]`, each a name or a number. An empty name means root.
fn find_user(name: &[u8], passwd: &[u8], group: &[u8]) -> Option<User> {
    let (user, group_name) = match name.iter().position(|&byte| byte == b':') {
        Some(at) => (&name[..at], Some(&name[at + 1..])),
        None => (name, None),
    };
    // Root exists even without `/etc/passwd`, as in single-binary images.
    let number = |text: &[u8]| if text == b"root" { Some(0) } else { number(text) };
    let user = if user.is_empty() { b"0" } else { user };
    let by_name = records(passwd).find(|entry| entry.len() > 5 && entry[0] == user);
    let by_number = || records(passwd).find(|entry| entry.len() > 5 && entry[2] == user);
    let entry = by_name.or_else(by_number);
    let (uid, gid, name, home) = match &entry {
        Some(entry) => (number(entry[2])?, number(entry[3])?, entry[0], entry[5]),
        None => {
            let uid = number(user)?;
            (uid, 0, &b""[..], if uid == 0 { &b"/root"[..] } else { b"/" })
        }
    };
    let home = home.to_vec();
    let Some(group_name) = group_name else {
        let is_member = |entry: &Vec<&[u8]>| {
            entry.len() > 3 && !name.is_empty() && entry[3].split(|&byte| byte == b',').any(|n| n == name)
        };
        let groups = records(group).filter(is_member).filter_map(|entry| number(entry[2])).collect();
        return Some(User { uid, gid, groups, home });
    };
    Some(User { uid, gid: find_group(group_name, group)?, groups: Vec::new(), home })
}

/// Resolves a group's name or number.
fn find_group(name: &[u8], group: &[u8]) -> Option<u32> {
    let named = records(group).find(|entry| entry.len() > 2 && entry[0] == name);
    named.and_then(|entry| number(entry[2])).or_else(|| if name == b"root" { Some(0) } else { number(name) })
}

impl User {
    /// Returns the credentials of a new process of this user in a container.
    pub(crate) fn credentials(&self, container: &ContainerConfig) -> Arc<Credentials> {
        Arc::new(Credentials::new(self.uid, self.gid, self.groups.clone()).restricted_by(container))
    }

    /// Like [`Self::credentials`], for work of the host. As with `docker cp`, the container's `cap-drop` does not apply.
    pub(crate) fn unrestricted_credentials(&self) -> Arc<Credentials> {
        Arc::new(Credentials::new(self.uid, self.gid, self.groups.clone()))
    }

    pub(crate) fn owner(&self) -> (u32, u32) {
        (self.uid, self.gid)
    }

    /// Adds `HOME` unless the environment already sets it.
    pub(crate) fn add_default_home(&self, env: &mut Vec<Vec<u8>>) {
        if !env.iter().any(|entry| entry.starts_with(b"HOME=")) {
            env.push([b"HOME=", &self.home[..]].concat());
        }
    }
}

impl FileSystem {
    /// Resolves `name` in a container, and adds that container's further groups. Fails with `ESRCH` if a user or group
    /// is unknown.
    pub(crate) fn lookup_user(
        &mut self,
        context: &Context,
        container: usize,
        name: &[u8],
        backend: &mut dyn Backend,
    ) -> Result<User, Errno> {
        let passwd = self.read_database(container, b"/etc/passwd", backend)?;
        let group = self.read_database(container, b"/etc/group", backend)?;
        let mut user = find_user(name, &passwd, &group).ok_or(Errno::ESRCH)?;
        for name in &context.config.containers[container].groups {
            let gid = find_group(name, &group).ok_or(Errno::ESRCH)?;
            if !user.groups.contains(&gid) {
                user.groups.push(gid);
            }
        }
        Ok(user)
    }

    /// Fails only with `WAIT_FOR_DISK`. A file that cannot be read is empty.
    fn read_database(&mut self, container: usize, path: &[u8], backend: &mut dyn Backend) -> Result<Vec<u8>, Errno> {
        let read = self.vfs.find(container, path).and_then(|node| {
            let Node::File(ino, _) = node else { return Err(Errno::EINVAL) };
            let mut bytes = vec![0; self.vfs.stat(ino)?.size.min(MAX_DATABASE_BYTES) as usize];
            let len = self.read_file(ino, 0, &mut bytes, backend)?;
            bytes.truncate(len);
            Ok(bytes)
        });
        if read == Err(Errno::WAIT_FOR_DISK) { read } else { Ok(read.unwrap_or_default()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &[u8] = b"root:x:0:0:root:/root:/bin/sh\nredis:x:999:1000::/data:/bin/false\nbad\n12:x:7:7::/:\n";
    const GROUP: &[u8] = b"root:x:0:\nredis:x:1000:\nssl:x:33:www,redis\nlog:x:4:redisx\n";

    #[test]
    fn resolves_users_and_groups() {
        let resolve = |name: &str| find_user(name.as_bytes(), PASSWD, GROUP).map(|u| (u.uid, u.gid, u.groups));
        assert_eq!(resolve(""), Some((0, 0, vec![])));
        assert_eq!(resolve("redis"), Some((999, 1000, vec![33])));
        assert_eq!(resolve("999"), Some((999, 1000, vec![33])));
        assert_eq!(resolve("redis:ssl"), Some((999, 33, vec![])));
        assert_eq!(resolve("5:6"), Some((5, 6, vec![])));
        assert_eq!(resolve("12"), Some((7, 7, vec![])), "a user name must take precedence over a numeric ID");
        assert_eq!(find_user(b"root:root", b"", b""), find_user(b"0:0", b"", b""), "root needs no passwd entry");
        assert_eq!((resolve("nginx"), resolve("redis:unknown"), resolve("-1")), (None, None, None));
        assert_eq!(find_user(b"redis", PASSWD, GROUP).expect("resolve the user").home, b"/data");
        let mut env = vec![b"A=1".to_vec()];
        find_user(b"0", b"", b"").expect("resolve root").add_default_home(&mut env);
        assert_eq!(env[1], b"HOME=/root");
    }
}
