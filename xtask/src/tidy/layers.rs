//! Rule: a module of the library OS imports only from the layers below it. `kernel`, which defines `Libos`, is the one
//! exception: every layer may import it.

use super::{Problems, tree::Tree};

const ROOT: &str = "crates/native/libos/src/";
/// From the lowest to the highest. A module that is not listed is shared by all, and lies below them.
const LAYERS: [&str; 16] = [
    "signal",
    "mm",
    "fs",
    "time",
    "task",
    "ipc",
    "tty",
    "net",
    "procfs",
    "scheduler",
    "cpus",
    "syscall",
    "start",
    "exec_sessions",
    "query",
    "kernel",
];

/// Finds paths that lead to a higher layer.
pub(crate) fn check(tree: &Tree) -> Problems {
    let layer = |text: &str| {
        let name = text.split(|c: char| !c.is_alphanumeric() && c != '_').next();
        LAYERS.iter().position(|layer| Some(*layer) == name)
    };
    let mut problems = Problems::new();
    for (path, text) in tree.texts() {
        let Some(module) = path.strip_prefix(ROOT) else { continue };
        for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim_start().starts_with("//")) {
            let mut targets = line.split("crate::").skip(1).filter_map(layer);
            if let Some(target) = targets.find(|&target| Some(target) > layer(module) && LAYERS[target] != "kernel") {
                let target = LAYERS[target];
                problems.push(format!("{path}:{number}: `{target}` is a higher layer; call a method of `Libos`"));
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
        assert_eq!(count("net/tcp.rs", "use crate::fs::Fd;\nuse crate::kernel::Libos;"), 0);
        assert_eq!(count("fs/file.rs", "use crate::net::Socket;"), 1);
        assert_eq!(count("ids.rs", "use crate::mm::PAGE;"), 1);
    }
}
