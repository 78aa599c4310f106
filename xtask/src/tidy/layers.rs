//! Rule: a subsystem of the library OS imports only from those below it, and never sees the whole `Libos`.

use super::{Problems, tree::Tree};

const ROOT: &str = "crates/native/libos/src/";
/// From the lowest to the highest. A module that is not listed is shared by all, and lies below them.
const LAYERS: [&str; 8] = ["task", "timers", "fs", "mm", "ipc", "tty", "net", "supervisor"];
/// These lie above all layers, and may import each other.
const TOP: [&str; 6] = ["kernel", "syscall", "procfs", "query", "lib", "Libos"];
/// What the unit tests share. It is built from the layers.
const TESTING: &str = "testing.rs";

/// Returns the height of the module with which `path` starts.
fn height(path: &str) -> usize {
    let name = path.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
    if TOP.contains(&name) {
        return LAYERS.len() + 1;
    }
    LAYERS.iter().position(|&layer| layer == name).map_or(0, |index| index + 1)
}

/// Finds paths that lead to a higher layer.
pub(crate) fn check(tree: &Tree) -> Problems {
    let mut problems = Problems::new();
    for (path, text) in tree.texts() {
        let Some(module) = path.strip_prefix(ROOT) else { continue };
        if module == TESTING {
            continue;
        }
        for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim_start().starts_with("//")) {
            if line.split("crate::").skip(1).any(|target| height(target) > height(module)) {
                problems.push(format!("{path}:{number}: this is a higher layer; queue an `Event` in the `Context`"));
            }
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upward_import_is_found() {
        let count = |path: &str, text| check(&Tree::of(&[(&format!("{ROOT}{path}"), text)])).len();
        assert_eq!(count("net/tcp.rs", "use crate::fs::Fd;\nuse crate::context::Context;"), 0);
        assert_eq!(count("net/tcp.rs", "use crate::kernel::Libos;"), 1);
        assert_eq!(count("syscall/mod.rs", "use crate::kernel::Libos;"), 0);
        assert_eq!(count("fs/file.rs", "use crate::net::Socket;"), 1);
        assert_eq!(count("ids.rs", "use crate::mm::PAGE;"), 1);
    }
}
