//! Fuzzes the parsers of Compose files and of environment files.
//!
//! Invariants for any text: no panic; each service comes after those that it depends on.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_compose::{Context, Project, Variables, parse_env_file};

fuzz_target!(|text: &str| {
    let variables = Variables([("SET".into(), "value".into()), ("EMPTY".into(), String::new())].into());
    let _ = parse_env_file(text, &variables);
    let context = Context { file: "/nonexistent/shop/compose.yaml".as_ref(), name: None, variables: &variables };
    let Ok(Project { services, .. }) = Project::parse(text, &context) else { return };
    for (index, service) in services.iter().enumerate() {
        assert!(service.depends_on.keys().all(|name| services[..index].iter().any(|other| other.name == *name)));
    }
});
