//! Volumes that exceed the page cache, compared with the host's kernel and with GNU tar.

use crate::common::*;
use crate::programs::compile_with_libc;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

/// Runs a script in `dir`, in which `$0` is `pollux`. Returns its output.
#[track_caller]
fn shell(dir: &Path, script: &str) -> String {
    let output =
        Command::new("sh").args(["-ec", script, env!("CARGO_BIN_EXE_pollux")]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into()
}

/// Overwrites the first byte of each occurrence of `text` in the first megabytes of an image.
pub fn damage(image: &Path, text: &[u8]) {
    let file = std::fs::File::options().read(true).write(true).open(image).unwrap();
    let mut bytes = vec![0; 2 << 20];
    let modified = file.metadata().and_then(|metadata| metadata.modified()).unwrap();
    file.read_exact_at(&mut bytes, 0).expect("read the image");
    let offsets = (0..).step_by(4096).zip(bytes.chunks(4096)).filter(|(_, block)| block.starts_with(text));
    assert!(offsets.inspect(|(offset, _)| file.write_all_at(b"?", *offset).expect("damage the image")).count() > 0);
    // A fault of the device leaves no other trace.
    file.set_modified(modified).unwrap();
}

#[test]
fn random_operations_give_the_same_files_as_on_linux_on_both_replicas() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let program = compile_with_libc(dir, "exercise", include_str!("exercise.c")).display().to_string();
    shell(dir, "mkdir expected");
    // Each later run starts with an empty cache.
    for (seed, strategy) in
        (0..rounds(3)).map(|seed| seed.to_string()).zip(["lockstep", "lockstep", "checkpoint"].iter().cycle())
    {
        shell(dir, &format!("{program} expected {seed} 1500"));
        let flags = |image| {
            let volume = format!("{}:/data,size=64M", path_in(dir, &format!("{image}.img")));
            let console = format!("file={program}.{image}");
            let flags = ["--memory", "24M", "--console", &console, "--digest-interval", "50ms", "-v", &volume, "--"];
            [strings(&["--strategy", strategy]), strings(&flags), strings(&[program.as_str(), "/data", &seed, "1500"])]
                .concat()
        };
        let (mut backup, listen) = HostConfig::default().start_backup(dir, "backup", &flags("b"));
        let mut primary = HostConfig::default().start_primary(dir, &listen, &flags("a"));
        let status = primary.wait(4 * TIMEOUT).expect("the program ends");
        assert!(status.success(), "seed {seed}: {status}: {}", shell(dir, "cat exercise.a"));
        backup.expect_exit(0);
        shell(dir, "cmp a.img b.img; rm -rf found; $0 volume cp ./b.img:/ found; diff -r expected found");
        run_ok(dir, &["cluster", "store", "forget", "vm", "--store", &store(dir)]);
    }
}

#[test]
fn mapped_file_larger_than_memory_is_paged_on_both_replicas() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let program = compile_with_libc(dir, "paging", include_str!("paging.c")).display().to_string();
    let volume = |image: &str| format!("{}:/data,size=256M", path_in(dir, image));
    let flags = |image| {
        let console = format!("file={program}.{image}");
        strings(&[
            "--memory=40M",
            "--console",
            &console,
            "--digest-interval=50ms",
            "-v",
            &volume(image),
            "--",
            &program,
        ])
    };
    let (mut backup, listen) = HostConfig::default().start_backup(dir, "backup", &flags("b.img"));
    let mut primary = HostConfig::default().start_primary(dir, &listen, &flags("a.img"));
    let status = primary.wait(4 * TIMEOUT).expect("the program ends");
    assert!(status.success(), "{status}: {}\n{}", shell(dir, "cat paging.a.img"), primary.log());
    backup.expect_exit(0);
    let output = run_ok(
        dir,
        &["run", "--memory=40M", "--allow-stale-disk=vm@1", "-v", &volume("b.img"), "--", &program, "check"],
    );
    assert!(output.contains("passed"), "{output}");
}

#[test]
fn image_gives_space_back() {
    const REWRITE: &str = r#"
        #include <fcntl.h>
        #include <stdlib.h>
        #include <unistd.h>
        static char data[1 << 20] = {1};
        int main(int argc, char **argv) {
            int file = open("/data/file", O_WRONLY | O_CREAT, 0644), mib = atoi(argv[1]);
            for (int i = 0; i < 3 * mib; i++)
                if (pwrite(file, data, sizeof data, i % mib << 20) != sizeof data) return 1;
            for (int i = 0; i < 100 * mib; i++)
                if (pwrite(file, data, 8192, rand() % (mib << 7) << 13) != 8192 || (i % 20 == 0 && fsync(file))) return 2;
            return ftruncate(file, mib << 20);
        }"#;
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let image = path_in(temp.path(), "a.img");
    let program = compile_with_libc(dir, "rewrite", REWRITE).display().to_string();
    for (mib, limit_mib) in [(40, 52), (0, 3)] {
        run_ok(dir, &["run", "--memory", "16M", "-v", &format!("{image}:/data"), "--", &program, &mib.to_string()]);
        let allocated = Path::new(&image).metadata().unwrap().blocks() * 512;
        assert!(allocated <= limit_mib << 20, "{mib} MiB of data take {allocated} bytes");
    }
}

#[test]
fn archives_are_exchanged_with_gnu_tar() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let script = r#"long=$(printf %0150d 0); mkdir -p in/a/$long out; cd in
        seq 300000 > a/$long/file; ln a/$long/file hard; ln -s a//./b/ link; ln -s $long long; mkfifo pipe; : > empty
        truncate -s 9M sparse; echo end >> sparse; chmod 750 a; chmod 4711 empty; touch -d @1000 a; cd ..
        describe() { (cd $1; find * -printf '%p %M %n %l %Ts\n' | sort; find . -type f | sort | xargs cksum); }
        for format in '--format=gnu --sparse' --format=pax; do
            tar -C in $format -c . | $0 volume import ./a.img - --size 4M; $0 volume resize ./a.img 5G
            $0 volume export ./a.img | tar -C out -xp
            [ "$(describe in)" = "$(describe out)" ]
            ! $0 volume export ./a.img -o a.img 2>&1 || exit
            $0 volume export ./a.img -o whole.tar; head -c 1024 whole.tar > part.tar
            ! $0 volume resize ./a.img 1M 2>&1 || exit; $0 volume rm --yes ./a.img; [ ! -e a.img -a ! -e a.img.pollux-changes ]
        done
        ! $0 volume import ./a.img part.tar 2>&1 || exit; ! $0 volume rm --yes ./whole.tar 2>&1 || exit
        tar -C in --format=pax --sparse -c . > sparse.tar; ! $0 volume import ./a.img sparse.tar 2>&1 || exit
        tar -C in -Pc ../part.tar > escape.tar; ! $0 volume import ./a.img escape.tar 2>&1 || exit; [ ! -e a.img ]"#;
    let output = shell(temp.path(), script);
    for expected in ["cannot fit the files", "truncated", "not a volume image", "invalid file name", "--format=gnu"] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
}

#[test]
fn link_from_an_earlier_copy_is_not_followed() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    shell(dir, "mkdir -p home backup first second/data; ln -s $PWD/home first/data; : > second/data/keys");
    shell(dir, "$0 volume create ./first.img --from first; $0 volume create ./second.img --from second");
    for destination in ["backup", "new"] {
        shell(dir, &format!("$0 volume cp ./first.img:/data {destination}"));
        shell(dir, &format!("! $0 volume cp ./second.img:/data {destination}"));
        assert_eq!(shell(dir, "ls home"), "", "{destination}");
    }
}

#[test]
fn damaged_block_is_named_and_never_read() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let image = path_in(temp.path(), "a.img");
    shell(
        dir,
        "mkdir in; printf %08191d\\\\nmarker 0 > in/file; $0 volume create ./a.img --from in; $0 volume verify ./a.img",
    );
    damage(image.as_ref(), b"marker");
    assert_eq!(
        pollux(dir, &["volume", "verify", &image]),
        (Some(1), "\"/file\" is damaged, first at byte 8192\n".into())
    );
    for command in [&["cp", &image, &path_in(dir, "out")][..], &["export", &image]] {
        assert!(pollux(dir, &[&["volume"], command].concat()).1.contains("file\" from the volume: its data near byte"));
    }
    assert!(shell(dir, "$0 volume cp --damaged ./a.img:/ rescued").contains("damaged: rescued/file"));
    let script = "{ read line; echo ${#line} intact; read line; echo \"<$line>\"; } < /data/file";
    let output = run_ok(dir, &["run", "-v", &format!("{image}:/data"), "--", "/bin/sh", "-c", script]);
    assert!(["8191 intact", "block: byte 8192 of \"file\"", "<>"].iter().all(|text| output.contains(text)), "{output}");
}

#[test]
fn input_that_ends_while_a_volume_loads_is_kept() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let input = temp.path().join("input");
    std::fs::write(&input, "text").unwrap();
    let args = ["run", "-v", &format!("{}:/data", path_in(dir, "a.img")), "--", "/bin/cat"];
    assert_eq!(command(dir).args(args).stdin(std::fs::File::open(input).unwrap()).output().unwrap().stdout, b"text");
}
