//! `image import` of container images, and the flags of `docker run`.

use super::*;

/// Returns the image in the format of `docker save`.
fn docker_archive(image: &Image) -> Vec<u8> {
    let manifest = br#"[{"Config":"c.json","RepoTags":["team/tool:1"],"Layers":["a/layer.tar","b/layer.tar"]}]"#;
    let names = ["c.json", "a/layer.tar", "b/layer.tar"];
    let files = names.into_iter().zip(image.blobs.iter().map(Vec::as_slice)).chain([("manifest.json", &manifest[..])]);
    archive(&Vec::from_iter(files))
}

#[test]
fn image_settings_apply_unless_overridden() {
    for (is_oci, name) in [(false, "team/tool:1"), (true, "saved")] {
        let user = User::new();
        let image = Image::of_tool(user.dir(), "image");
        user.write("saved.tar", if is_oci { image.oci_archive() } else { docker_archive(&image) });
        let imported: Value = serde_json::from_str(&user.expect(0, "--json image import saved.tar")).unwrap();
        // The console has both streams, and the program's standard output is flushed last.
        assert_eq!(user.expect(5, &format!("run --rm -i {name}")), "cmd 7:8 image");
        assert_eq!(user.expect(5, &format!("run -u root -e SAID=flag {name} -u x")), "-u x 0:0 flag");
        assert_eq!(user.expect(5, &format!("run --entrypoint= -w /bin/new/dir {name} ../../tool x")), "x 7:8 image");
        let files = Command::new("tar").args(["-tf", imported["path"].as_str().unwrap()]).output().expect("run tar");
        let files = String::from_utf8_lossy(&files.stdout).into_owned();
        let has = |name: &str| files.lines().any(|line| line == name);
        assert!(has("opt/old/new") && has("opt/tool") && !has("opt/old/x") && !has("opt/gone"), "{files}");
    }
}

#[test]
fn archive_is_read_from_a_pipe() {
    let user = User::new();
    let image = Image::of_tool(user.dir(), "image");
    user.write("docker.tar", docker_archive(&image));
    user.write("oci.tar", image.oci_archive());
    let import = |file: &str, args: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("cat {file} | \"$0\" \"$@\""), crate::common::POLLUX]);
        user.run_with(shell, &format!("--json image import {args}"))
    };
    for (file, args, name) in [("docker.tar", "-", "team/tool:1"), ("oci.tar", "/dev/stdin --tag other", "other")] {
        let output = import(file, args);
        assert!(output.status.success(), "{output:?}");
        assert_eq!(user.expect(5, &format!("run {name}")), "cmd 7:8 image");
    }
    let hint = json_error(&import("oci.tar", "-").stderr).and_then(|error| error.hint);
    assert_eq!(hint.as_deref(), Some("add --tag NAME"));
    let error = json_error(&import("/dev/null", "- --tag empty").stderr).expect("an empty stream is refused");
    assert_eq!(error.code, ErrorCode::ImageError, "{error:?}");
}

#[test]
fn volume_is_mounted_through_a_symbolic_link_also_within_another() {
    let user = User::new();
    user.write("tool.tar", Image::of_tool(user.dir(), "image").oci_archive());
    user.expect(0, "image import tool.tar");
    assert_eq!(user.expect(5, "run -v a.img:/bin/data,size=16M -w /opt/data tool"), "cmd 7:8 image");
    assert_eq!(user.expect(5, "run -v a.img:/bin/data -v b.img:/opt,size=16M -w /opt/data tool"), "cmd 7:8 image");
}

#[test]
fn specification_keeps_its_image_when_the_tag_moves_until_that_is_removed() {
    let user = User::new();
    user.write("tool.tar", Image::of_tool(user.dir(), "old").oci_archive());
    user.expect(0, "image import tool.tar");
    let spec = user.run_with(command(user.dir()), "run --dry-run tool /x").stdout;
    let pinned = toml::from_slice::<Value>(&spec).unwrap()["machine"]["native"]["image"].as_str().unwrap().to_owned();
    user.write("pinned.toml", spec);
    user.write("tool.tar", Image::of_tool(user.dir(), "new").oci_archive());
    user.expect(0, "image import tool.tar");
    assert_eq!([user.expect(5, "run pinned.toml"), user.expect(5, "run tool")], ["/x 7:8 old", "cmd 7:8 new"]);

    user.expect(0, "image rm --all --dry-run");
    user.expect(0, &format!("image rm {}", &pinned["tool@sha256:".len()..][..12]));
    user.expect_error("run --pull never pinned.toml", ErrorCode::NotFound, "no such image");
    user.expect_error("image rm tool other", ErrorCode::NotFound, "other");
    user.expect(0, "image rm");
    assert!(user.expect(0, "image ls").starts_with("tool:latest ") && user.stored_files("roots").len() == 1);
    assert_eq!(user.expect(0, "images tool --format {{.Repository}}/{{.Tag}}"), "tool/latest");
    assert_eq!(user.expect(0, "images -q tool:other"), "");
    user.expect(1, &format!("rmi other {}", user.expect(0, "images -q")));
    assert_eq!(user.expect(0, "images -q") + &user.expect(0, "rmi -f tool"), "");
    user.expect(0, "image import tool.tar");
    user.expect(0, "image rm --all");
    assert!(user.stored_files("roots").is_empty());
}

#[test]
fn flags_that_cannot_mean_what_they_mean_to_docker_are_refused() {
    let user = User::new();
    user.write("tool.tar", Image::of_tool(user.dir(), "image").oci_archive());
    user.expect(0, "image import tool.tar");
    user.write("both.toml", "[machine.native]\nimage = 'tool'\nrootfs = 'root'");
    for (args, code, cause) in [
        ("-d --rm tool", ErrorCode::InvalidArgument, "keeps an exited workload"),
        ("-it tool", ErrorCode::InvalidArgument, "not a terminal"),
        ("-P -- true", ErrorCode::InvalidArgument, "need an image"),
        ("Tool", ErrorCode::InvalidArgument, "invalid image name"),
        ("-v /data tool", ErrorCode::InvalidSpec, "only a cluster"),
        ("--restart unless-stopped tool", ErrorCode::InvalidSpec, "only a daemon"),
        ("--rootfs root tool", ErrorCode::InvalidSpec, "excludes"),
        ("both.toml", ErrorCode::InvalidSpec, "both.toml:2"),
        ("--kernel k tool", ErrorCode::InvalidSpec, "flags of VMs"),
    ] {
        user.expect_error(&format!("run {args}"), code, cause);
    }
    let spec: Value = serde_json::from_str(&user.expect(0, "--json container run --dry-run -dit tool sh -l")).unwrap();
    assert_eq!(spec["machine"]["native"]["runtime"]["tty"], true);
}

#[test]
fn damaged_archive_leaves_no_image() {
    let user = User::new();
    let good = Image::new(&[archive(&[("a", &[1; 9000])]), archive(&[("b", b"b")])], &json!({}));
    let with_layer = |layer: &[u8]| {
        let mut image = good.clone();
        image.blobs[1] = layer.into();
        docker_archive(&image)
    };
    for (bytes, cause) in [
        (with_layer(&archive(&[("a", &[2; 9000])])), "digest mismatch in layer 1"),
        (with_layer(&good.blobs[1][..good.blobs[1].len() / 2]), "invalid layer 1"),
        (Image::new(&[archive(&[("../escape", b"x")])], &json!({})).oci_archive(), "contains \"..\""),
        (archive(&[("etc/passwd", b"")]), "neither manifest.json nor index.json"),
    ] {
        user.write("bad.tar", bytes);
        user.expect_error("image import bad.tar", ErrorCode::ImageError, cause);
        assert!(user.stored_files("roots").is_empty(), "{cause}");
    }
}
