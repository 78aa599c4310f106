//! What a user does with a program that runs in a native machine: a VM file with published ports, `exec`, `logs`, `status`;
//! and a container image. Real processes; the program is one of ours, built by the host's compiler.

mod common;

use common::*;
use flate2::Compression;
use flate2::write::GzEncoder;
use rustix::process::Signal;
use sha2::{Digest, Sha256};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

/// As long as a busy host may need for a program.
const PATIENCE: Duration = Duration::from_secs(120);

/// `serve PORT` answers each line with how many there have been; anything else is said again, with who says it, what is in
/// `SAID`, and what comes in.
const TOOL: &str = r#"
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
int main(int count, char **words)
{
    char line[256];
    if (count == 3 && !strcmp(words[1], "serve")) {
        struct sockaddr_in at = { .sin_family = AF_INET, .sin_port = htons(atoi(words[2])) };
        int door = socket(AF_INET, SOCK_STREAM, 0), answers = 0;
        bind(door, (struct sockaddr *)&at, sizeof at);
        listen(door, 8);
        printf("serving in %s%s\n", getcwd(line, sizeof line), access(".", 2) ? "" : ", may write");
        fflush(stdout);
        for (;;) {
            int client = accept(door, 0, 0), len;
            while ((len = read(client, line, sizeof line)) > 0)
                for (int i = 0; i < len; i++)
                    if (line[i] == '\n')
                        dprintf(client, "%d\n", ++answers);
            close(client);
        }
    }
    for (int i = 1; i < count; i++)
        printf("%s ", words[i]);
    printf("%d:%d %s\n", getuid(), getgid(), getenv("SAID"));
    while (fgets(line, sizeof line, stdin))
        printf("> %s", line);
    fprintf(stderr, "that was all\n");
    return 5;
}
"#;

/// A root file system with the program in it. `None`: this host cannot make one.
fn root(folder: &Path) -> Option<PathBuf> {
    let (source, root) = (folder.join("tool.c"), folder.join("root"));
    std::fs::create_dir_all(root.join("work")).expect("room");
    std::fs::write(&source, TOOL).expect("room");
    let mut cc = Command::new("cc");
    let built = cc.args(["-O1", "-static", "-w", "-o"]).arg(root.join("tool")).arg(source).status();
    let is_made =
        cfg!(all(target_arch = "x86_64", target_os = "linux")) && built.is_ok_and(|status| status.success());
    if !is_made {
        println!("SKIPPED: no C compiler with a static C library for x86-64 Linux, and so no native program");
    }
    is_made.then_some(root)
}

/// Runs `pollux` to its end, with `input` for its standard input.
fn pollux(folder: &Path, words: &[&str], input: &str) -> Output {
    let mut command = Command::new(POLLUX);
    command.args(words).env("POLLUX_RUN_DIR", folder).env("XDG_CACHE_HOME", folder.join("cache"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("it starts");
    let mut stdin = child.stdin.take().expect("piped");
    // Beside what it says, for pipes hold little; and who ends need not have read it all.
    std::thread::scope(|scope| {
        scope.spawn(move || stdin.write_all(input.as_bytes()));
        child.wait_with_output().expect("it ends")
    })
}

/// What it said on standard output, and its status.
fn said(output: &Output) -> (String, Option<i32>) {
    (String::from_utf8_lossy(&output.stdout).into_owned(), output.status.code())
}

fn connect(address: &str) -> BufReader<TcpStream> {
    let attempt = || {
        let stream = TcpStream::connect(address).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(20))).ok()?;
        let mut line = BufReader::new(stream);
        (count(&mut line) == Some(1)).then_some(line)
    };
    eventually("the program answers", attempt)
}

fn count(line: &mut BufReader<TcpStream>) -> Option<u64> {
    line.get_mut().write_all(b"more\n").ok()?;
    let mut answer = String::new();
    line.read_line(&mut answer).ok()?;
    answer.trim().parse().ok()
}

#[test]
fn a_vm_file_runs_a_program_whose_ports_are_published_and_which_is_visited_while_it_runs() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let Some(_) = root(folder) else { return };
    let address = free();
    let text = format!(
        "native = true\nroot = 'root'\ncommand = ['/tool', 'serve', '7000']\nworkdir = '/kept'\nuser = '7:8'\n\
         env = ['SAID=file']\nvolume = ['kept.img:/kept']\nports = ['{address}:7000']\nconsole = 'none'\n"
    );
    std::fs::write(folder.join("counter.toml"), text).expect("room");
    let file = folder.join("counter.toml").display().to_string();
    let mut vm = spawn(folder, "counter", &[], &strings(&["run", &file]));
    let mut line = connect(&address);
    let here = |words: &[&str], input: &str| pollux(folder, words, input);
    assert_eq!(
        said(&here(&["logs", "counter"], "")),
        ("serving in /kept, may write\n".into(), Some(0)),
        "{}",
        vm.log()
    );
    let visited = here(&["exec", "-i", "counter", "--", "/tool", "a", "-b"], "one\ntwo\n");
    assert_eq!(said(&visited), ("a -b 7:8 file\n> one\n> two\n".into(), Some(5)), "{visited:?}");
    assert_eq!(visited.stderr, b"that was all\n");
    let flags = ["exec", "--env", "SAID=flag", "--user", "root", "--workdir", "/", "counter", "/tool"];
    assert_eq!(said(&here(&flags, "nobody reads this")), ("0:0 flag\n".into(), Some(5)));
    let unknown = here(&["exec", "counter", "nothing"], "");
    assert_eq!(unknown.status.code(), Some(127));
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("cannot start nothing"), "{unknown:?}");
    let many = "a line that is long enough to fill a pipe before long\n".repeat(20_000);
    let visited = here(&["exec", "-i", "counter", "/tool"], &many);
    assert_eq!((visited.stdout.len(), visited.status.code()), (many.len() + 40_000 + 9, Some(5)));
    assert!(said(&here(&["status", "counter", "--json"], "")).0.contains("\"missing\":["));
    assert_eq!(count(&mut line), Some(2), "the program has not noticed");
    vm.signal(Signal::INT);
    vm.wait(PATIENCE).expect("it ends");
    let log = folder.join("rec").display().to_string();
    let mut recorded = spawn(folder, "recorded", &[], &strings(&["record", "--log", &log, &file]));
    connect(&address);
    recorded.signal(Signal::INT);
    recorded.wait(PATIENCE).expect("it ends");
    let refused = here(&["run", &file, "--snapshot", &log], "");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--snapshot is for"), "{refused:?}");
}

#[test]
fn a_visit_happens_on_both_sides_of_a_pair_and_is_possible_on_the_survivor() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let Some(root) = root(folder) else { return };
    let arbiter = arbiter(folder);
    let words = ["backup", "--listen", "127.0.0.1:0", "--instance", "backup", "--arbiter", &arbiter];
    let backup = spawn(folder, "backup", &[], &strings(&words));
    let listen = eventually("the backup listens", || status(folder, "backup").ok()?.listen);
    let mut words = strings(&["run", "--native", "--name", "vm", "--console", "none", "--root"]);
    words.extend([root.display().to_string()]);
    words.extend(strings(&["--arbiter", &arbiter, "--backup", &listen, "--digest-s", "0.1"]));
    words.extend(strings(&["--env", "SAID=first", "--", "/tool", "serve", "7000"]));
    let vm = spawn(folder, "vm", &[], &words);
    eventually("the backup executes", || {
        status(folder, "backup").ok().filter(|s| s.role == "backup" && s.icount > 0)
    });
    let refused = pollux(folder, &["exec", "backup", "/tool"], "");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("ask the instance that runs"), "{refused:?}");
    for round in 0..5 {
        let visited = pollux(folder, &["exec", "-i", "vm", "/tool", "twice"], "in\n");
        assert_eq!(said(&visited), ("twice 0:0 first\n> in\n".into(), Some(5)), "{round}: {visited:?}");
    }
    let agreed = || status(folder, "backup").map_or(0, |status| status.digests_agreed);
    let before = agreed();
    eventually("both sides are the same", || (agreed() > before + 1).then_some(()));
    vm.signal(Signal::KILL);
    eventually("the backup runs the VM", || status(folder, "backup").ok().filter(|s| s.role == "solo"));
    let visited = pollux(folder, &["exec", "backup", "/tool", "after"], "");
    assert_eq!(said(&visited), ("after 0:0 first\n".into(), Some(5)), "{visited:?}\n{}", backup.log());
    assert_eq!(
        said(&pollux(folder, &["logs", "backup"], "")).0,
        "serving in /, may write\n",
        "what was said before"
    );
}

#[test]
fn a_program_that_fails_unwatched_leaves_its_last_words_in_the_log() {
    let keep = tempfile::tempdir().expect("a folder");
    let Some(root) = root(keep.path()) else { return };
    let words =
        ["run", "--native", "--console", "none", "--root", &root.display().to_string(), "--", "/tool"];
    let output = pollux(keep.path(), &words, "");
    assert!(output.status.code() == Some(5) && output.stdout.is_empty(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("last words:\nthat was all\n"), "{output:?}");
}

fn digest(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// An archive of files, each a name and what it holds; `->` before that makes it a link.
fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o755);
        header.set_size(0);
        if let Some(target) = bytes.strip_prefix(b"->") {
            header.set_entry_type(tar::EntryType::Symlink);
            builder.append_link(&mut header, name, std::str::from_utf8(target).expect("text")).expect("room");
            continue;
        }
        header.set_size(bytes.len() as u64);
        builder.append_data(&mut header, name, *bytes).expect("room");
    }
    builder.into_inner().expect("room")
}

/// The layers and the configuration of an image that says `SAID` as user 7.
fn image(tool: &[u8]) -> (Vec<Vec<u8>>, Vec<u8>) {
    let lower = archive(&[("opt/tool", tool), ("opt/old/x", b"x"), ("opt/gone", b"y"), ("bin", b"->opt")]);
    let upper = archive(&[("opt/old/new", b"n"), ("opt/old/.wh..wh..opq", b""), ("opt/.wh.gone", b"")]);
    let ids = [&lower, &upper].map(|layer| format!("\"sha256:{}\"", digest(layer))).join(",");
    let run = r#"{"User":"7:8","Env":["SAID=image"],"Entrypoint":["tool"],"Cmd":["cmd"],"WorkingDir":"/opt","ExposedPorts":{"80/tcp":{}}}"#;
    let text = format!(
        r#"{{"architecture":"amd64","os":"linux","config":{run},"rootfs":{{"type":"layers","diff_ids":[{ids}]}}}}"#
    );
    let run = text.replace("[\"SAID=image\"]", "[\"SAID=image\",\"PATH=/bin\"]");
    (vec![lower, upper], run.into_bytes())
}

/// As `docker save` writes it.
fn docker(tool: &[u8]) -> Vec<u8> {
    let (layers, config) = image(tool);
    let manifest = br#"[{"Config":"c.json","RepoTags":["t:1"],"Layers":["a/layer.tar","b/layer.tar"]}]"#;
    archive(&[
        ("a/layer.tar", &layers[0]),
        ("b/layer.tar", &layers[1]),
        ("c.json", &config),
        ("manifest.json", manifest),
    ])
}

/// As `skopeo copy … oci-archive:` does.
fn oci(tool: &[u8]) -> Vec<u8> {
    let (layers, config) = image(tool);
    let packed = layers.iter().map(|layer| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(layer).expect("memory");
        encoder.finish().expect("memory")
    });
    let mut blobs: Vec<Vec<u8>> = packed.collect();
    let entry = |blob: &[u8]| format!(r#"{{"digest":"sha256:{}","size":{}}}"#, digest(blob), blob.len());
    let all: Vec<String> = blobs.iter().map(|blob| entry(blob)).collect();
    let manifest = format!(r#"{{"config":{},"layers":[{}]}}"#, entry(&config), all.join(","));
    let index = format!(r#"{{"manifests":[{}]}}"#, entry(manifest.as_bytes()));
    blobs.extend([config, manifest.into_bytes()]);
    let names: Vec<String> = blobs.iter().map(|blob| format!("blobs/sha256/{}", digest(blob))).collect();
    let mut files: Vec<(&str, &[u8])> =
        names.iter().zip(&blobs).map(|(name, blob)| (&name[..], &blob[..])).collect();
    files.push(("index.json", index.as_bytes()));
    archive(&files)
}

#[test]
fn a_container_image_runs_as_it_says_itself_unless_somebody_says_otherwise() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let Some(root) = root(folder) else { return };
    let tool = std::fs::read(root.join("tool")).expect("built");
    for (name, archive) in [("docker.tar", docker(&tool)), ("oci.tar", oci(&tool))] {
        let path = folder.join(name);
        std::fs::write(&path, archive).expect("room");
        let words = ["image", "build", "--native", "--json", "--from-oci", &path.display().to_string()];
        let built = pollux(folder, &words, "");
        let (text, status) = said(&built);
        assert_eq!(status, Some(0), "{name}: {built:?}");
        let made: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(made["image"]["ports"][0], "80/tcp");
        let root = made["root"].as_str().expect("a path");
        let run = |words: &[&str]| {
            let all = [&["run", "--native", "--name", "image", "--root", root][..], words].concat();
            let output = pollux(folder, &all, "");
            let (text, status) = said(&output);
            assert_eq!(status, Some(5), "{output:?}");
            // The console has both outputs, and the program keeps its words back until it ends.
            text.lines().last().unwrap_or_default().to_owned()
        };
        assert_eq!(run(&[]), "cmd 7:8 image");
        assert_eq!(run(&["--user", "root", "--env", "SAID=flag", "--", "x", "y"]), "x y 0:0 flag");
        let files = Command::new("tar").args(["-tf", root]).output().expect("tar");
        let files = String::from_utf8_lossy(&files.stdout).into_owned();
        let has = |name: &str| files.lines().any(|line| line == name);
        assert!(has("opt/old/new") && has("opt/tool") && !has("opt/old/x") && !has("opt/gone"), "{files}");
    }
    let mut damaged = docker(&tool);
    let at = damaged.len() / 2;
    damaged[at] ^= 1;
    std::fs::write(folder.join("bad.tar"), damaged).expect("room");
    let path = folder.join("bad.tar").display().to_string();
    // What has been taken in once is not read again: hence a cache of its own.
    let other = tempfile::tempdir().expect("a folder");
    let refused = pollux(other.path(), &["image", "build", "--native", "--from-oci", &path], "");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("is damaged"), "{refused:?}");
}

/// Names a library that is nowhere, and asks for what no machine has.
const NEEDY: &str = "#include <sys/socket.h>\n#include <sys/fanotify.h>\n#include <unistd.h>\n\
    int main() { fanotify_init(0, 0); socket(17, 3, 0); for (;;) pause(); }\n";

#[test]
fn a_program_is_looked_at_and_tried_before_it_is_run() {
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let Some(root) = root(folder) else { return };
    let path = root.display().to_string();
    let check = |words: &[&str]| {
        let output =
            pollux(folder, &[&["run", "--native", "--check", "--root", &path][..], words].concat(), "");
        let (text, status) = said(&output);
        (text + &String::from_utf8_lossy(&output.stderr), status)
    };
    let (text, status) = check(&["--", "/tool", "serve", "7"]);
    assert!(status == Some(0) && text.contains("/tool, with 0 libraries"), "{text}");
    let (text, status) = check(&["--", "nothing"]);
    assert!(status == Some(1) && text.contains("nothing is not in the root image"), "{text}");
    std::fs::write(root.join("script"), "#!/usr/bin/env nothing\n").expect("room");
    let (text, status) = check(&["--", "/script"]);
    assert!(status == Some(1) && text.contains("nothing is not in the root image, and /script"), "{text}");
    std::fs::write(folder.join("needy.c"), NEEDY).expect("room");
    let build = |flag: &str, name: &str| {
        let mut cc = Command::new("cc");
        let built = cc.arg(flag).arg("-o").arg(root.join(name)).arg(folder.join("needy.c")).status();
        assert!(built.is_ok_and(|status| status.success()));
    };
    build("-static", "needy");
    let (text, status) = check(&["--try=1", "--", "/needy"]);
    assert!(status == Some(0) && text.contains("socket(family 17)"), "{text}");
    build("-pie", "needy");
    let (text, status) = check(&["--try=1", "--", "/needy"]);
    assert!(status == Some(1) && text.contains("libc.so.6 is not in the root image"), "{text}");
    assert!(text.contains("news of changed files") && !text.contains("socket("), "it is not run: {text}");
    let needy = root.join("needy").display().to_string();
    let alone = pollux(folder, &["run", "--native", "--check", "--try=1", "--", &needy], "");
    let text = String::from_utf8_lossy(&alone.stderr);
    assert!(text.contains("first with 0x11, "), "without --root it has this host's libraries: {alone:?}");
}
