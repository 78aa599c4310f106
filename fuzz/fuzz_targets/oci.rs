//! Container images: Docker's archives, OCI layouts, and layers that are laid over each other.
//!
//! Held true: what is made of one can be read again. The bytes are damage to a good one, whose checksums are put right.
#![no_main]

#[path = "../../tests/tar.rs"]
mod tar;

use sha2::{Digest, Sha256};

/// An image of two equal layers.
fn image(layer: &[u8], is_dockers: bool) -> Vec<u8> {
    let file = |name: &str, text: &str| tar::entry(name, b'0', "", text.as_bytes());
    let (id, [config, manifest]) =
        (format!("{:x}", Sha256::digest(layer)), ["c", "d"].map(|digit| digit.repeat(64)));
    let blob = |id: &str| format!("blobs/sha256/{id}");
    let [of_layer, of_config, of_manifest] = [&id, &config, &manifest].map(|id| {
        format!(r#"{{"digest":"sha256:{id}","platform":{{"os":"linux","architecture":"amd64"}}}}"#)
    });
    let run = r#""config":{"User":"a","Env":["A=b"],"Cmd":["c"],"ExposedPorts":{"80/tcp":{}}}"#;
    let layers = format!(r#""rootfs":{{"diff_ids":["sha256:{id}","sha256:{id}"]}}"#);
    let entries = [
        match is_dockers {
            true => {
                file("manifest.json", &format!(r#"[{{"Config":"{}","Layers":["l","l"]}}]"#, blob(&config)))
            }
            false => file("index.json", &format!(r#"{{"manifests":[{of_manifest}]}}"#)),
        },
        file(&blob(&manifest), &format!(r#"{{"config":{of_config},"layers":[{of_layer},{of_layer}]}}"#)),
        file(&blob(&config), &format!(r#"{{"architecture":"amd64",{run},{layers}}}"#)),
        tar::entry("l", b'2', &blob(&id), &[]),
        tar::entry(&blob(&id), b'0', "", layer),
    ];
    entries.concat()
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Some((first, rest)) = bytes.split_first() else { return };
    let (damaged, is_dockers) = (|good| tar::sealed(tar::damaged(good, rest)), first & 4 == 0);
    let is_taken = match first % 4 {
        0 => pollux_image::read_any_image(&damaged(image(&tar::entry("a", b'0', "", b"a"), is_dockers))),
        1 => pollux_image::read_any_image(&image(&damaged(tar::all_kinds()), is_dockers)),
        2 => pollux_image::read_any_image(&image(&tar::sealed(rest.to_vec()), is_dockers)),
        _ => return pollux_image::read_any_layer(&damaged(tar::all_kinds().repeat(2))),
    };
    assert!(is_taken || !rest.is_empty(), "an image without damage gets to its end");
});
