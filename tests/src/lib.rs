//! Tests that compare the whole machine with a reference implementation; see `oracle/`. Tests with real
//! processes are in `crates/apps/cli/tests`.
