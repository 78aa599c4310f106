//! Pulls from Debian's `docker-registry`, with a private CA and a password.

use super::*;
use crate::common::eventually;
use std::process::{Child, Stdio};

/// The bcrypt hash of [`PASSWORD`].
const PASSWORD_HASH: &str = "$2b$04$Rp9/N3yBJ4eHL3hutEGrDORQcpdhxru4d8gkvgkk7oHol8cLDpKQi";
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const CREATE_CERTIFICATES: &str = "
    key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2'
    openssl req -x509 $key -subj /CN=ca -keyout ca.key -out ca.crt
    openssl req -x509 $key -subj /CN=registry -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \\
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";

struct Registry {
    process: Child,
    address: String,
    files: User,
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Registry {
    fn start() -> Self {
        let files = User::new();
        let address = pollux_testbed::free_address().expect("find a free port");
        let created = Command::new("sh").args(["-ec", CREATE_CERTIFICATES]).current_dir(files.dir()).output();
        assert!(created.as_ref().is_ok_and(|output| output.status.success()), "{created:?}");
        files.write("htpasswd", format!("user:{PASSWORD_HASH}"));
        let config = json!({
            "version": "0.1", "storage": { "filesystem": { "rootdirectory": files.dir().join("data") } },
            "http": { "addr": address, "tls": { "certificate": "tls.crt", "key": "tls.key" } },
            "auth": { "htpasswd": { "realm": "test", "path": "htpasswd" } },
        });
        let mut command = Command::new("docker-registry");
        command.arg("serve").arg(files.write("config.yml", config.to_string())).current_dir(files.dir());
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("start the registry");
        eventually("the registry listens", || std::net::TcpStream::connect(&address).ok());
        Self { process, address, files }
    }

    /// Sends a request, and returns the `Location` of its response.
    fn send(&self, method: &str, url: &str, media_type: &str, body: &[u8]) -> String {
        self.files.write("body", body);
        let mut curl = Command::new("curl");
        curl.args(
            "-sS --fail-with-body --noproxy * --cacert ca.crt --data-binary @body -w %header{location}".split(' '),
        );
        curl.args(["-X", method, "-u", &format!("user:{PASSWORD}"), "-H", &format!("Content-Type: {media_type}"), url]);
        let output = curl.current_dir(self.files.dir()).output().expect("run curl");
        assert!(output.status.success(), "{url}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Pushes images for some platforms as `team/tool:1`, and returns the digest of their index.
    fn push(&self, images: &[(Value, Image)]) -> String {
        let base = format!("https://{}/v2/team/tool", self.address);
        let mut entries = Vec::new();
        for (platform, image) in images {
            for blob in &image.blobs {
                let upload = self.send("POST", &format!("{base}/blobs/uploads/"), "", b"");
                self.send("PUT", &format!("{upload}&digest={}", digest(blob)), "application/octet-stream", blob);
            }
            self.send("PUT", &format!("{base}/manifests/{}", digest(&image.manifest)), MANIFEST_TYPE, &image.manifest);
            let mut entry = descriptor(MANIFEST_TYPE, &image.manifest);
            entry["platform"] = platform.clone();
            entries.push(entry);
        }
        let index = json!({ "schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": entries }).to_string();
        self.send("PUT", &format!("{base}/manifests/1"), INDEX_TYPE, index.as_bytes());
        digest(index.as_bytes())
    }
}

#[test]
#[ignore = "needs docker-registry, openssl and curl"]
fn image_is_pulled_with_tls_and_a_password_and_runs_by_name() {
    pollux_testing::require!("docker-registry", "openssl", "curl");
    let registry = Registry::start();
    let user = User::new();
    let image = |architecture: &str, variant: Option<&str>, said| {
        (json!({ "os": "linux", "architecture": architecture, "variant": variant }), Image::of_tool(user.dir(), said))
    };
    let first =
        registry.push(&[image("arm64", None, "arm"), image("amd64", Some("v3"), "v3"), image("amd64", None, "old")]);
    let address = registry.address.clone();
    let name = format!("{}/team/tool", registry.address);
    let run = format!("run {name}:1");
    user.expect_error(&run, ErrorCode::TrustError, "certificate");
    user.write(
        &format!("docker/certs.d/{address}/ca.crt"),
        std::fs::read(registry.files.dir().join("ca.crt")).unwrap(),
    );
    user.expect_error(&run, ErrorCode::PermissionDenied, "without a login");
    user.log_in(&address, "dXNlcjp3cm9uZw==");
    user.expect_error(&run, ErrorCode::PermissionDenied, "with the stored login");
    user.log_in(&address, LOGIN);
    user.expect_error(&format!("run {name}:2"), ErrorCode::NotFound, "no such image");
    assert_eq!(user.expect(5, &run), "cmd 7:8 old");
    let spec: Value = serde_json::from_str(&user.expect(0, &format!("--json run --dry-run {name}:1"))).unwrap();
    assert_eq!(
        (&spec["name"], &spec["machine"]["native"]["image"]),
        (&json!("tool"), &json!(format!("{name}@{first}")))
    );

    registry.push(&[image("amd64", None, "new")]);
    assert_eq!(user.expect(5, &run), "cmd 7:8 old");
    assert_eq!(user.expect(5, &format!("run --pull always {name}:1")), "cmd 7:8 new");
    user.expect(0, &format!("image rm {name}@{first}"));
    assert_eq!(user.stored_files("blobs/sha256").len(), 3, "the layers are shared, and the old configuration is gone");
    assert_eq!(user.expect(5, &format!("run {name}@{first}")), "cmd 7:8 old");
    drop(registry);
    assert_eq!(user.expect(5, &run), "cmd 7:8 new");
}
