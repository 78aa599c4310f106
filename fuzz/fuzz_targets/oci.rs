//! Fuzzes importing container images: Docker archives, OCI layouts and stacked layers.
//!
//! The input describes corruptions of a valid image, whose checksums are then repaired. Invariant: the root file system
//! that an import produces can be read.
#![no_main]

#[path = "../../tests/tar.rs"]
mod tar;

use sha2::{Digest, Sha256};

/// Builds an image with two identical layers.
fn image(layer: &[u8], is_docker_archive: bool) -> Vec<u8> {
    let file = |name: &str, text: &str| tar::entry(name, b'0', "", text.as_bytes());
    let id = format!("{:x}", Sha256::digest(layer));
    let [config, manifest] = ["c", "d"].map(|digit| digit.repeat(64));
    let blob = |id: &str| format!("blobs/sha256/{id}");
    let [layer_descriptor, config_descriptor, manifest_descriptor] = [&id, &config, &manifest]
        .map(|id| format!(r#"{{"digest":"sha256:{id}","platform":{{"os":"linux","architecture":"amd64"}}}}"#));
    let run_config = r#""config":{"User":"a","Env":["A=b"],"Cmd":["c"],"ExposedPorts":{"80/tcp":{}}}"#;
    let layers = format!(r#""rootfs":{{"diff_ids":["sha256:{id}","sha256:{id}"]}}"#);
    let entries = [
        match is_docker_archive {
            true => file("manifest.json", &format!(r#"[{{"Config":"{}","Layers":["l","l"]}}]"#, blob(&config))),
            false => file("index.json", &format!(r#"{{"manifests":[{manifest_descriptor}]}}"#)),
        },
        file(
            &blob(&manifest),
            &format!(r#"{{"config":{config_descriptor},"layers":[{layer_descriptor},{layer_descriptor}]}}"#),
        ),
        file(&blob(&config), &format!(r#"{{"architecture":"amd64",{run_config},{layers}}}"#)),
        tar::entry("l", b'2', &blob(&id), &[]),
        tar::entry(&blob(&id), b'0', "", layer),
    ];
    entries.concat()
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Some((first, rest)) = bytes.split_first() else { return };
    let (damaged, is_docker_archive) = (|good| tar::fix_checksums(tar::corrupt(good, rest)), first & 4 == 0);
    let is_accepted = match first % 4 {
        0 => pollux_image::fuzz_image(&damaged(image(&tar::entry("a", b'0', "", b"a"), is_docker_archive))),
        1 => pollux_image::fuzz_image(&image(&damaged(tar::sample_archive()), is_docker_archive)),
        2 => pollux_image::fuzz_image(&image(&tar::fix_checksums(rest.to_vec()), is_docker_archive)),
        _ => return pollux_image::fuzz_layer(&damaged(tar::sample_archive().repeat(2))),
    };
    assert!(is_accepted || !rest.is_empty(), "an unmodified image must be accepted");
});
