//! Fuzzes the parsers of Compose files and of environment files.
//!
//! Invariants for any text: no panic; each workload comes after those that it depends on.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_compose::{Document, Project, Sources, Variables, parse_env_file};
use std::path::Path;

/// Returns whether `bytes` are a valid project or, if they name no services, a valid environment file.
fn check(bytes: &[u8]) -> bool {
    let text = &*String::from_utf8_lossy(bytes);
    let environment = Variables([("SET".into(), "value".into()), ("EMPTY".into(), String::new())].into());
    let is_env_file = parse_env_file(text, &environment).is_ok();
    // The second part overrides the first, and is also what every `extends` and `include` reads.
    let (first, second) = text.split_once("\n---\n").unwrap_or((text, "{}"));
    let read = |path: &Path| Ok(if path.ends_with("compose.yaml") { first } else { second }.to_owned());
    let files = vec!["compose.yaml".into(), "other.yaml".into()];
    let sources = Sources { working_directory: "/nonexistent/shop".into(), files, environment, ..Sources::default() };
    let Ok(project) = Document::load_with(&sources, &read).and_then(|document| document.convert(&[])) else {
        // Many texts are valid environment files, so that says nothing about a project.
        return is_env_file && !text.contains("services:");
    };
    for (index, workload) in project.workloads.iter().enumerate() {
        let later = Project { workloads: project.workloads[index..].into(), ..Project::default() };
        assert!(workload.depends_on.keys().all(|name| later.workloads_of(name).next().is_none()));
    }
    true
}

fuzz_target!(init: pollux_fuzz::check_seeds("compose", check), |bytes: &[u8]| {
    check(bytes);
});
