//! `kubectl pollux convert`.

use crate::convert::{Conversion, Settings, convert};
use anyhow::{Result, bail};
use pollux_registry::RemoteImage;
use serde_json::{Value, json};

const SERVICE: &str = "# Source: a comment\napiVersion: v1\nkind: Service\nmetadata: { name: web }\n";

/// `pod` has further lines of the pod's specification.
fn deployment(name: &str, replicas: u32, pod: &str) -> String {
    format!(
        "---
apiVersion: apps/v1
kind: Deployment
metadata: {{ name: {name}, annotations: }}
spec:
  replicas: {replicas}
  selector: {{ matchLabels: {{ app: {name} }} }}
  template:
    metadata: {{ labels: {{ app: {name} }} }}
    spec:
      containers: [{{ name: c, image: {name}, args: ['no', '0755'], resources: {{ limits: {{ cpu: 0.5 }} }} }}]
      {pod}
"
    )
}

fn fetch(name: &str) -> Result<RemoteImage> {
    let mut image = RemoteImage::default();
    match name {
        "web" => image.config.entrypoint = vec!["serve".into()],
        "db" => image.config.volumes = vec!["/data".into(), "/logs".into()],
        "large" => image.layer_bytes = 2 << 30,
        "huge" => image.layer_bytes = 5 << 30,
        _ => bail!("the registry is down"),
    }
    Ok(image)
}

fn run(input: &str, settings: Settings) -> Result<Conversion, String> {
    convert(input, &settings, fetch).map_err(|error| format!("{error:#}"))
}

fn last_object(conversion: &Conversion) -> Value {
    serde_json::from_str(conversion.manifests.rsplit("---\n").next().unwrap_or_default()).expect("parse the set")
}

#[test]
fn workload_with_one_replica_becomes_a_set_and_other_documents_keep_their_text() {
    let others =
        format!("---\nkind: ConfigMap\ndata:\n  file:\n  |\n    text\n---\n{SERVICE}{}", deployment("many", 3, ""));
    let volumes = "volumes: [{ name: v, secret: { secretName: s, defaultMode: 0440, optional: yes } }]";
    let settings = Settings { protection: vec!["failureTimeout=1s".into(), "backups=2".into()], ..Settings::default() };
    let conversion =
        run(&format!("{others}--- # next\n# empty\n{}", deployment("web", 1, volumes)), settings).expect("convert");
    assert!(conversion.manifests.starts_with(&others), "{}", conversion.manifests);
    assert!(conversion.notes[0].contains("Deployment/many is not converted"));
    let set = last_object(&conversion);
    assert_eq!([&set["kind"], &set["metadata"]], [&json!("ProtectedSet"), &json!({ "name": "web" })]);
    assert_eq!(set["spec"]["protection"], json!({ "failureTimeout": "1s", "backups": 2 }));
    assert_eq!(set["spec"]["imageCommands"]["web"]["entrypoint"], json!(["serve"]));
    let pod = &set["spec"]["template"]["spec"];
    assert_eq!(pod["volumes"][0]["secret"], json!({ "secretName": "s", "defaultMode": 0o440, "optional": true }));
    assert_eq!(pod["containers"][0]["args"], json!(["no", "0755"]));
    assert_eq!(pod["containers"][0]["resources"]["limits"]["cpu"], "0.5");
}

#[test]
fn error_has_the_refusals_of_all_workloads() {
    let shared = "volumes: [{ name: v, persistentVolumeClaim: { claimName: files } }]";
    let scaler = "---\napiVersion: autoscaling/v2\nkind: HorizontalPodAutoscaler\nmetadata: { name: h }\n\
        spec: { scaleTargetRef: { kind: Deployment, name: b } }\n";
    let input = [
        deployment("a", 1, "hostPID: true\n      hostIPC: true"),
        deployment("b", 1, shared),
        deployment("c", 2, shared),
    ];
    let error = run(&(input.concat() + scaler), Settings::default()).err().expect("refuse the manifests");
    for text in ["a: spec.template.spec.hostPID", "hostIPC", "Deployment/c: it shares the claim files", "Autoscaler/h"]
    {
        assert!(error.contains(text), "{error}");
    }
}

#[test]
fn names_choose_the_workloads() {
    let input = [deployment("a", 1, "hostPID: true"), deployment("many", 3, ""), deployment("b", 1, "")].concat();
    let named = |name: &str| run(&input, Settings { names: vec![name.into()], ..Settings::default() });
    let conversion = named("b").expect("convert");
    assert_eq!(conversion.manifests.matches("ProtectedSet").count(), 1);
    assert!(conversion.notes.last().is_some_and(|note| note.contains("warning: cannot read the command of b")));
    assert!(named("many").is_err_and(|error| error.contains("spec.replicas")));
    assert!(named("other").is_err_and(|error| error.contains("with the name other")));
}

#[test]
fn notes_have_the_cost_and_the_data_that_is_lost() {
    let claim = "---\napiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: { name: files }\n\
        spec: { resources: { requests: { storage: 30Gi } } }\n";
    let volumes = "volumes: [{ name: v, persistentVolumeClaim: { claimName: files } }, { name: tmp, emptyDir: {} }]";
    let mounts = "name: c, volumeMounts: [{ name: v, mountPath: /data }, { name: tmp, mountPath: /logs }],";
    let workloads = deployment("db", 1, volumes).replace("name: c,", mounts) + &deployment("web", 0, "");
    let notes = |input: &str| run(input, Settings::default()).expect("convert").notes.join("\n");
    let text = notes(&format!("{claim}{workloads}"));
    let (db, web) = text.split_once("Deployment/web").expect("both are converted");
    for part in ["3 pods gets a new claim of 44.6 GiB", "1.0 GiB for all emptyDirs", "emptyDirs tmp is", "\"/logs\""] {
        assert!(db.contains(part), "{part}: {db}");
    }
    assert!(!db.contains("\"/data\"") && !db.contains("It has no claim"), "{db}");
    for part in ["0 replicas", "It has no claim", "files is deleted", "2 sets with 6 pods, and 133.9 GiB"] {
        assert!(web.contains(part), "{part}: {web}");
    }
    assert!(notes(&workloads).contains("claims outside these manifests"));
}

#[test]
fn image_that_may_exceed_a_root_file_system_is_reported() {
    let error = run(&deployment("huge", 1, ""), Settings::default()).err().expect("refuse the image");
    assert!(error.contains("image huge") && error.contains("5.0 GiB"), "{error}");
    let notes = |name, offline| {
        run(&deployment(name, 1, ""), Settings { offline, ..Settings::default() }).expect("convert").notes.join("\n")
    };
    assert!(notes("large", false).contains("2.0 GiB compressed"));
    assert!(!notes("web", false).contains("compressed"));
    assert!(notes("huge", true).contains("not checked"));
}

#[test]
fn bad_input_is_an_error() {
    for (input, text) in
        [(SERVICE, "no StatefulSet"), ("a: [", "document 1"), ("apiVersion: apps/v1\nkind: Deployment", "no spec")]
    {
        assert!(run(input, Settings::default()).is_err_and(|error| error.contains(text)), "{input}");
    }
    let settings = Settings { protection: vec!["speed=high".into()], ..Settings::default() };
    assert!(run(&deployment("web", 1, ""), settings).is_err_and(|error| error.contains("no key speed")));
}
