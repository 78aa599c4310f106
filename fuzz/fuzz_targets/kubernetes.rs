//! Fuzzes what Pollux reads from Kubernetes: a record of the store, the store's URL, a quantity, and a set's status.
//!
//! Invariants for any bytes: no panic; a printed URL parses as the same URL.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_kubernetes::{SetStatus, parse_quantity, parse_thousandths};
use pollux_store::StoreUrl;

fuzz_target!(|bytes: &[u8]| {
    let _ = pollux_store::kubernetes::fuzz_record(bytes);
    if let Ok(old) = serde_json::from_slice::<SetStatus>(bytes) {
        let mut new = old.clone();
        new.set_not_running("Down", &String::from_utf8_lossy(bytes));
        let _ = new.patch_from(&old, "1");
    }
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let _ = parse_quantity(text);
    let _ = parse_thousandths(text);
    if let Ok(url) = format!("kubernetes:{text}").parse::<StoreUrl>() {
        assert_eq!(url.to_string().parse::<StoreUrl>().ok(), Some(url));
    }
});
