//! Rule: the modules of `replica` and of `daemon` have no import cycle.
//!
//! At each level of the module tree, the imports between siblings must be acyclic. An import by a submodule counts for
//! all its ancestors. Tests may import anything.

use super::graph::{Edges, find_cycle};
use super::{Problems, Source};
use syn::visit::Visit;

const CRATES: [&str; 2] = ["crates/host/replica/src/", "crates/apps/daemon/src/"];

/// The names of a module and its ancestors, from the crate's root on.
type ModulePath = Vec<String>;

/// Finds cycles, and imports through the crate's root, which could hide one.
pub(crate) fn check(sources: &[Source]) -> Problems {
    let mut problems = Problems::new();
    for root in CRATES {
        problems.extend(check_crate(root, sources));
    }
    problems
}

fn check_crate(root: &str, sources: &[Source]) -> Problems {
    let modules: Vec<ModulePath> = sources.iter().filter_map(|source| module_path(root, source)).collect();
    let mut problems = Problems::new();
    let mut edges = Edges::new();
    for source in sources {
        let Some(module) = module_path(root, source) else { continue };
        if module.last().is_some_and(|name| name == "tests") {
            continue;
        }
        let mut collector = PathCollector::default();
        collector.visit_file(&source.file);
        for path in collector.paths {
            let Some(target) = resolve(&module, &path) else { continue };
            let shared = module.iter().zip(&target).take_while(|(name, other)| name == other).count();
            if shared == module.len() || shared == target.len() {
                continue;
            }
            let sibling = &target[..=shared];
            if modules.iter().any(|known| known == sibling) {
                edges.entry(module[..=shared].join("::")).or_default().insert(sibling.join("::"));
            } else if shared == 0 {
                problems.push(format!("{}: import `{}` from the module that defines it", source.path, sibling[0]));
            }
        }
    }
    if let Some(cycle) = find_cycle(&edges) {
        problems.push(format!("{root}: these modules import each other: {}", cycle.join(" -> ")));
    }
    problems
}

/// Returns the module that `source` defines, if it belongs to the crate at `root`.
fn module_path(root: &str, source: &Source) -> Option<ModulePath> {
    let path = source.path.strip_prefix(root)?.strip_suffix(".rs")?;
    Some(path.split('/').filter(|name| !["lib", "mod"].contains(name)).map(String::from).collect())
}

/// Makes a path that starts with `crate` or `super` absolute. Returns `None` for any other.
fn resolve(module: &[String], path: &[String]) -> Option<ModulePath> {
    if path.first()? == "crate" {
        return Some(path[1..].to_vec());
    }
    let levels = path.iter().take_while(|name| *name == "super").count();
    if levels == 0 {
        return None;
    }
    let ancestor = &module[..module.len().checked_sub(levels)?];
    Some([ancestor, &path[levels..]].concat())
}

/// Collects the paths in `use` declarations, types and expressions.
#[derive(Default)]
struct PathCollector {
    paths: Vec<Vec<String>>,
}

impl PathCollector {
    fn add_tree(&mut self, prefix: &[String], tree: &syn::UseTree) {
        let extended = |name: &syn::Ident| [prefix, &[name.to_string()]].concat();
        match tree {
            syn::UseTree::Path(path) => self.add_tree(&extended(&path.ident), &path.tree),
            syn::UseTree::Name(name) => self.paths.push(extended(&name.ident)),
            syn::UseTree::Rename(rename) => self.paths.push(extended(&rename.ident)),
            syn::UseTree::Glob(_) => self.paths.push(prefix.to_vec()),
            syn::UseTree::Group(group) => {
                for item in &group.items {
                    self.add_tree(prefix, item);
                }
            }
        }
    }
}

impl Visit<'_> for PathCollector {
    fn visit_item_mod(&mut self, module: &syn::ItemMod) {
        if module.ident != "tests" {
            syn::visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        self.add_tree(&[], &item.tree);
    }

    fn visit_visibility(&mut self, _: &syn::Visibility) {}

    fn visit_path(&mut self, path: &syn::Path) {
        self.paths.push(path.segments.iter().map(|segment| segment.ident.to_string()).collect());
        syn::visit::visit_path(self, path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(files: &[(&str, &str)]) -> String {
        let parse = |(path, text): &(&str, &str)| Source::parse(&format!("{}{path}", CRATES[0]), text).unwrap();
        check(&files.iter().map(parse).collect::<Vec<_>>()).join("\n")
    }

    #[test]
    fn cycle_is_found_at_every_level() {
        assert_eq!(problems(&[("a.rs", "use crate::b::B;"), ("b.rs", "mod tests { use crate::a::A; }")]), "");
        let through_a_submodule =
            [("a.rs", "use crate::{b, c};"), ("b.rs", ""), ("b/x.rs", "fn f() { crate::a::g() }")];
        assert!(problems(&through_a_submodule).contains("a -> b -> a"));
        let siblings = [("a.rs", ""), ("a/x.rs", "use super::y::Y;"), ("a/y.rs", "use crate::a::x::X;")];
        assert!(problems(&siblings).contains("a::x -> a::y -> a::x"));
    }

    #[test]
    fn import_through_the_root_is_found() {
        assert!(problems(&[("a.rs", "use crate::Config;")]).contains("import `Config` from the module"));
    }
}
