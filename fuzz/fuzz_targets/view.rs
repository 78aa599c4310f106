//! Fuzzes what an observer does with the responses of a hostile library OS.
//!
//! The input is read as a list of views for the detectors, as a program whose stack is unwound and whose symbols are
//! searched, and as an expression of `observe read`. Invariant: no panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_observer::detect::Thresholds;
use pollux_observer::detect::watch::Watch;
use pollux_observer::dynamic_symbols;
use pollux_observer::expression::Expression;
use pollux_observer::unwind::MappedFiles;
use pollux_view::{GuestView, Mapping, Query, ThreadState, decode};

fuzz_target!(|bytes: &[u8]| {
    let _ = (decode::<Query>(bytes), decode::<Vec<ThreadState>>(bytes));
    for record in [None, Some("a")].into_iter().flat_map(|name| pollux_view::OutputRecord::decode_log(bytes, name)) {
        assert!(record.end() >= record.header.offset);
    }
    let mut watch = Watch::new(Thresholds::default(), None);
    for view in decode::<Vec<GuestView>>(bytes).unwrap_or_default() {
        watch.check_view(&view, view.system.up_ns);
        watch.check_view(&view, view.system.up_ns.saturating_add(view.icount));
    }
    let mut read =
        |address: u64, len: u32| Vec::from_iter(bytes.iter().skip(address as usize).take(len as usize).copied());
    dynamic_symbols::find(&mut read, 0, "main");
    if let Ok(expression) = String::from_utf8_lossy(bytes).parse::<Expression>() {
        _ = expression.value_type.decode(&expression.to_read(0).perform(read).bytes);
    }
    let mapping = Mapping { end: u64::MAX, ..Mapping::default() };
    let mut files = MappedFiles::new(vec![mapping], |_| Some(bytes.to_vec()));
    let pc = files.find_symbol("main").unwrap_or(0);
    files.stack(&ThreadState { pc, stack: bytes.to_vec().into(), ..ThreadState::default() });
});
