//! Who a program runs as: a name or a number, looked up in the machine's own `/etc/passwd` and `/etc/group`.
//!
//! Source: passwd(5), group(5). As container engines have it, a number need not be in the lists.

use crate::backend::Backend;
use crate::errno::Errno;
use crate::kernel::Libos;
use crate::process::Process;
use crate::vfs::{Node, ROOT};
use alloc::vec;
use alloc::vec::Vec;

/// As much of each list is read.
const LIST_MAX: u64 = 1 << 20;

/// Somebody's numbers, and where he is at home.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct User {
    uid: u32,
    gid: u32,
    /// Besides `gid`.
    groups: Vec<u32>,
    home: Vec<u8>,
}

fn number(text: &[u8]) -> Option<u32> {
    core::str::from_utf8(text).ok()?.parse().ok()
}

/// The fields of each line.
fn lines(text: &[u8]) -> impl Iterator<Item = Vec<&[u8]>> {
    text.split(|&byte| byte == b'\n').map(|line| line.split(|&byte| byte == b':').collect())
}

/// `name` is `USER[:GROUP]`, each a name or a number; empty: the superuser.
fn find(name: &[u8], passwd: &[u8], group: &[u8]) -> Option<User> {
    let (user, wanted) = match name.iter().position(|&byte| byte == b':') {
        Some(at) => (&name[..at], Some(&name[at + 1..])),
        None => (name, None),
    };
    // The superuser is there even where no list is, as in an image of one program.
    let number = |text: &[u8]| if text == b"root" { Some(0) } else { number(text) };
    let user = if user.is_empty() { b"0" } else { user };
    let by_name = lines(passwd).find(|entry| entry.len() > 5 && entry[0] == user);
    let by_number = || lines(passwd).find(|entry| entry.len() > 5 && entry[2] == user);
    let entry = by_name.or_else(by_number);
    let (uid, gid, name, home) = match &entry {
        Some(entry) => (number(entry[2])?, number(entry[3])?, entry[0], entry[5]),
        None => {
            let uid = number(user)?;
            (uid, 0, &b""[..], if uid == 0 { &b"/root"[..] } else { b"/" })
        }
    };
    let home = home.to_vec();
    let Some(wanted) = wanted else {
        let is_in = |entry: &Vec<&[u8]>| {
            entry.len() > 3 && !name.is_empty() && entry[3].split(|&byte| byte == b',').any(|n| n == name)
        };
        let groups = lines(group).filter(is_in).filter_map(|entry| number(entry[2])).collect();
        return Some(User { uid, gid, groups, home });
    };
    let named = lines(group).find(|entry| entry.len() > 2 && entry[0] == wanted);
    let gid = named.and_then(|entry| number(entry[2])).or_else(|| number(wanted))?;
    Some(User { uid, gid, groups: Vec::new(), home })
}

impl User {
    /// A process that begins is his.
    pub(crate) fn own(&self, process: &mut Process) {
        (process.uid, process.gid) = ([self.uid; 3], [self.gid; 3]);
        process.groups.clone_from(&self.groups);
    }

    /// `HOME`, unless the environment has it.
    pub(crate) fn complete(&self, env: &mut Vec<Vec<u8>>) {
        if !env.iter().any(|entry| entry.starts_with(b"HOME=")) {
            env.push([b"HOME=", &self.home[..]].concat());
        }
    }
}

impl Libos {
    /// Who `name` is in this machine. `ESRCH`: nobody.
    pub(crate) fn user(&mut self, name: &[u8], back: &mut dyn Backend) -> Result<User, Errno> {
        let mut read = |path: &[u8]| {
            let place = self.walk(1, Node::File(ROOT), path, true);
            let Ok(Node::File(ino)) = place.and_then(|place| place.found()) else { return Vec::new() };
            let size = self.vfs.stat(ino).map_or(0, |stat| stat.size).min(LIST_MAX);
            let mut bytes = vec![0; size as usize];
            let read = self.read_file(ino, 0, &mut bytes, back).unwrap_or(0);
            bytes.truncate(read);
            bytes
        };
        // From the machine's root, whichever the first process has by now.
        let (passwd, group) = (read(b"etc/passwd"), read(b"etc/group"));
        find(name, &passwd, &group).ok_or(Errno::ESRCH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &[u8] =
        b"root:x:0:0:root:/root:/bin/sh\nredis:x:999:1000::/data:/bin/false\nbad\n12:x:7:7::/:\n";
    const GROUP: &[u8] = b"root:x:0:\nredis:x:1000:\nssl:x:33:www,redis\nlog:x:4:redisx\n";

    #[test]
    fn a_user_is_found_by_name_and_number_with_his_groups_and_nobody_is_made_up() {
        let found = |name: &str| find(name.as_bytes(), PASSWD, GROUP).map(|u| (u.uid, u.gid, u.groups));
        assert_eq!(found(""), Some((0, 0, vec![])));
        assert_eq!(found("redis"), Some((999, 1000, vec![33])));
        assert_eq!(found("999"), Some((999, 1000, vec![33])));
        assert_eq!(found("redis:ssl"), Some((999, 33, vec![])));
        assert_eq!(found("5:6"), Some((5, 6, vec![])));
        assert_eq!(found("12"), Some((7, 7, vec![])), "a name wins over a number");
        assert_eq!(find(b"root:root", b"", b""), find(b"0:0", b"", b""), "the superuser needs no list");
        assert_eq!((found("nginx"), found("redis:nobody"), found("-1")), (None, None, None));
        assert_eq!(find(b"redis", PASSWD, GROUP).expect("there").home, b"/data");
        let mut env = vec![b"A=1".to_vec()];
        find(b"0", b"", b"").expect("always there").complete(&mut env);
        assert_eq!(env[1], b"HOME=/root");
    }
}
