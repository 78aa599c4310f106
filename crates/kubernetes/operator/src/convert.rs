//! `kubectl pollux convert`: turns the StatefulSets and Deployments in rendered manifests into sets.
//!
//! Invariants:
//! - Nothing is printed unless the operator would accept every set, as far as the manifests can tell.
//! - A document without a chosen workload keeps its text.

use crate::conflicts::Neighbours;
use crate::convert_notes::{self, Totals};
use crate::fields::{Findings, Refusal};
use crate::pods::claim_names;
use crate::ports::SetName;
use crate::resource::Protection;
use crate::workload::Workload;
use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::core::v1::PodSpec;
use pollux_api::{Error, ErrorCode};
use pollux_kubernetes::pod::ImageCommand;
use pollux_kubernetes::{API_VERSION, KIND};
use pollux_registry::{ImageName, RegistrySettings, RemoteImage};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;

/// Where the kinds with a pod have its specification.
const POD_POINTERS: [&str; 3] = ["/spec", "/spec/template/spec", "/spec/jobTemplate/spec/template/spec"];

/// The lines of the documents that cannot affect a set.
const UNREAD_KINDS: [&str; 3] = ["kind: ConfigMap", "kind: Secret", "kind: CustomResourceDefinition"];

#[derive(clap::Args, Debug, Default)]
pub(crate) struct Settings {
    /// The workloads to convert [default: each StatefulSet and Deployment with at most one replica]
    #[arg(value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Read the manifests from this file, and not from standard input
    #[arg(short, long, value_name = "FILE")]
    pub(crate) filename: Option<PathBuf>,
    /// Set a key of spec.protection, such as failureTimeout=1s; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) protection: Vec<String>,
    /// Ask no registry: leave the images' commands to the pods, and do not check their sizes
    #[arg(long)]
    pub(crate) offline: bool,
}

/// One YAML document.
struct Document {
    text: String,
    /// The object, or the items of a `List`.
    objects: Vec<Value>,
    is_changed: bool,
}

/// The result of a conversion.
pub(crate) struct Conversion {
    pub(crate) manifests: String,
    /// For standard error.
    pub(crate) notes: Vec<String>,
}

pub(crate) fn run(settings: &Settings) -> Result<()> {
    let input = match &settings.filename {
        Some(path) if path.as_os_str() != "-" => {
            std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?
        }
        _ => std::io::read_to_string(std::io::stdin()).context("cannot read standard input")?,
    };
    let conversion = convert(&input, settings, fetch_image)?;
    for note in conversion.notes {
        eprintln!("{note}");
    }
    std::io::stdout().write_all(conversion.manifests.as_bytes()).context("cannot write the manifests")
}

fn fetch_image(image: &str) -> Result<RemoteImage> {
    let name: ImageName = image.parse()?;
    Ok(pollux_registry::fetch_image(&name, &RegistrySettings::from_env()?)?)
}

/// Splits `input` at the lines that start with `---`, as kubectl does.
fn parse_documents(input: &str) -> Result<Vec<Document>> {
    let mut texts = vec![String::new()];
    for line in input.split_inclusive('\n') {
        let rest = line.strip_prefix("---").map(str::trim);
        match texts.last_mut() {
            Some(text) if !rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('#')) => text.push_str(line),
            _ => texts.push(String::new()),
        }
    }
    texts.retain(|text| !text.trim().is_empty());
    let mut documents = Vec::new();
    for (index, text) in texts.into_iter().enumerate() {
        // These can be large, and Kubernetes accepts block scalars in them that YAML does not.
        if text.lines().any(|line| UNREAD_KINDS.contains(&line.trim_end())) {
            documents.push(Document { text, objects: Vec::new(), is_changed: false });
            continue;
        }
        // Kubernetes reads YAML 1.1, and the last of two equal keys counts.
        let mut options = serde_saphyr::Options::default();
        options.legacy_octal_numbers = true;
        options.duplicate_keys = serde_saphyr::DuplicateKeyPolicy::LastWins;
        let parsed = serde_saphyr::from_str_with_options(&text, options);
        let mut value: Value = parsed.with_context(|| format!("cannot parse document {} as YAML", index + 1))?;
        normalize(&mut value, "");
        let objects = match value {
            Value::Object(mut list) if list.get("kind") == Some(&json!("List")) => {
                serde_json::from_value(list.remove("items").unwrap_or(json!([]))).context("cannot parse a List")?
            }
            Value::Object(_) => vec![value],
            _ => Vec::new(),
        };
        documents.push(Document { text, objects, is_changed: false });
    }
    Ok(documents)
}

/// Does what the API server does only for its own kinds: it drops null, and takes any number for a quantity.
fn normalize(value: &mut Value, name: &str) {
    match value {
        Value::Array(elements) => {
            for element in elements {
                normalize(element, name);
            }
        }
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            for (field_name, field) in fields {
                if field.is_number() && matches!(name, "limits" | "requests") {
                    *field = field.to_string().into();
                }
                normalize(field, field_name);
            }
        }
        _ => {}
    }
}

fn parse_protection(entries: &[String]) -> Result<Map<String, Value>> {
    let mut table = Map::new();
    for entry in entries {
        let (key, text) = entry.split_once('=').with_context(|| format!("--protection {entry} is not KEY=VALUE"))?;
        let value = text.parse::<u8>().map_or_else(|_| json!(text), |number| json!(number));
        let single = json!({ key: value });
        let parsed = Protection::deserialize(&single).with_context(|| format!("cannot use --protection {entry}"))?;
        ensure!(
            json!(parsed) == single,
            Error::new(ErrorCode::InvalidSpec, format!("spec.protection has no key {key}"))
                .hint("see `kubectl explain protectedset.spec.protection`")
        );
        table.insert(key.into(), value);
    }
    Ok(table)
}

fn text_at<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn name_of(object: &Value) -> &str {
    text_at(object, "/metadata/name")
}

/// Returns `KIND/NAME`.
fn title(object: &Value) -> String {
    format!("{}/{}", text_at(object, "/kind"), name_of(object))
}

fn is_plain_workload(object: &Value) -> bool {
    object["apiVersion"] == "apps/v1" && matches!(text_at(object, "/kind"), "StatefulSet" | "Deployment")
}

/// Returns the objects that may be in the namespace of `object`. A manifest need not name its namespace.
fn same_namespace<'a>(object: &Value, all: &'a [Value]) -> Vec<&'a Value> {
    let namespace = text_at(object, "/metadata/namespace");
    let is_near =
        |other: &&Value| namespace.is_empty() || ["", namespace].contains(&text_at(other, "/metadata/namespace"));
    all.iter().filter(is_near).collect()
}

fn parse_kind<K: k8s_openapi::Resource + DeserializeOwned>(objects: &[&Value]) -> Result<Vec<Arc<K>>> {
    let mut parsed = Vec::new();
    for &object in objects {
        if object["apiVersion"] == K::API_VERSION && object["kind"] == K::KIND {
            parsed.push(Arc::new(K::deserialize(object).with_context(|| format!("cannot parse {}", title(object)))?));
        }
    }
    Ok(parsed)
}

fn to_set(plain: &Value, protection: &Map<String, Value>) -> Result<Value> {
    ensure!(plain["spec"].is_object(), "{} has no spec", title(plain));
    let mut set =
        json!({ "apiVersion": API_VERSION, "kind": KIND, "metadata": plain["metadata"], "spec": plain["spec"] });
    if let Some(metadata) = set["metadata"].as_object_mut() {
        // `kubectl get` prints the others, which belong to the running object.
        metadata.retain(|key, _| matches!(key.as_str(), "name" | "namespace" | "labels" | "annotations"));
    }
    if plain["kind"] == "Deployment" && set["spec"].get("strategy").is_none() {
        set["spec"]["strategy"] = json!({ "type": "RollingUpdate" });
    }
    if !protection.is_empty() {
        set["spec"]["protection"] = protection.clone().into();
    }
    Ok(set)
}

/// Checks the objects that refer to the plain workload or to its claims. The operator does not watch them.
fn check_references(plain: &Value, workload: &Workload, others: &[&Value], findings: &mut Findings) {
    for &other in others.iter().filter(|other| **other != plain) {
        if is_plain_workload(other) && name_of(other) == name_of(plain) {
            findings.refusals.push(Refusal::new(
                title(other),
                "a set replaces each workload with its name",
                "rename it",
            ));
        }
        let is_static = other["spec"]["storageClassName"] == "" || !text_at(other, "/spec/volumeName").is_empty();
        let is_claim = workload.claims.iter().any(|claim| claim.name == name_of(other));
        if other["kind"] == "PersistentVolumeClaim"
            && is_claim
            && is_static
            && workload.set.protection.storage_class_name.is_none()
        {
            let hint = "choose a class with --protection storageClassName=CLASS";
            findings.refusals.push(Refusal::new(
                title(other),
                "it has a static volume, and each pod needs its own",
                hint,
            ));
        }
        let target = &other["spec"]["scaleTargetRef"];
        if target["kind"] == plain["kind"] && target["name"] == name_of(plain) {
            findings.refusals.push(Refusal::new(
                title(other),
                "it scales a workload that has one replica",
                "remove it",
            ));
        }
        let pods = POD_POINTERS.iter().filter_map(|pointer| PodSpec::deserialize(other.pointer(pointer)?).ok());
        for pod in pods {
            for claim in workload.claims.iter().filter(|claim| claim_names(&pod).contains(&claim.name.as_str())) {
                let cause = format!("it shares the claim {}, whose data would move into the set", claim.name);
                findings.refusals.push(Refusal::new(title(other), cause, "give it a claim of its own, or remove it"));
            }
        }
    }
}

/// Maps `set` as the operator would.
fn to_workload(set: &Value) -> Result<Workload, Vec<Refusal>> {
    let namespace = Some(text_at(set, "/metadata/namespace")).filter(|name| !name.is_empty()).unwrap_or("default");
    Workload::new(&SetName { namespace: namespace.into(), name: name_of(set).into() }, set)
}

/// Returns what the operator would find for `workload`, which replaces `plain` among `all`, and what that costs.
fn review(plain: &Value, workload: &Workload, all: &[Value], totals: &mut Totals) -> Result<Findings> {
    let near = same_namespace(plain, all);
    let neighbours =
        Neighbours { services: parse_kind(&near)?, policies: parse_kind(&near)?, budgets: parse_kind(&near)? };
    let mut findings = neighbours.review(workload);
    check_references(plain, workload, &near, &mut findings);
    findings.differences.extend(totals.add(workload, &parse_kind(&near)?));
    findings.differs(convert_notes::lost_data(workload));
    Ok(findings)
}

/// Asks for each image once.
struct Images<F> {
    fetch: F,
    known: BTreeMap<String, Option<RemoteImage>>,
    warnings: Vec<String>,
}

impl<F: Fn(&str) -> Result<RemoteImage>> Images<F> {
    /// Checks the images of `workload`, and gives its `set` their commands. A container with a `command` still needs the
    /// stop signal.
    fn add_to(&mut self, set: &mut Value, workload: &Workload, findings: &mut Findings) {
        for container in &workload.containers {
            let name = &container.config.image;
            if !self.known.contains_key(name) {
                let result = (self.fetch)(name);
                if let Err(error) = &result {
                    self.warnings.push(format!(
                        "warning: cannot read the command of {name}: {error:#}; its size is not checked, and \
                         a container without a `command` starts only if its pod can reach the registry"
                    ));
                }
                self.known.insert(name.clone(), result.ok());
            }
            let Some(image) = &self.known[name] else { continue };
            convert_notes::check_image(workload, container, image, findings);
            let config = image.config.clone();
            let command = ImageCommand {
                entrypoint: config.entrypoint,
                command: config.command,
                stop_signal: config.stop_signal,
            };
            set["spec"]["imageCommands"][name] = json!(command);
        }
    }
}

/// Returns whether to convert `object`. Notes a workload that the default leaves out.
fn is_chosen(object: &Value, names: &[String], notes: &mut Vec<String>) -> bool {
    if !is_plain_workload(object) {
        return false;
    }
    if !names.is_empty() {
        return names.iter().any(|name| name == name_of(object));
    }
    let replicas = object["spec"]["replicas"].as_u64().unwrap_or(1);
    if replicas > 1 {
        notes.push(format!("{} is not converted, since it has {replicas} replicas", title(object)));
    }
    replicas <= 1
}

/// `fetch` asks the registry of an image. The error has all refusals.
pub(crate) fn convert(
    input: &str,
    settings: &Settings,
    fetch: impl Fn(&str) -> Result<RemoteImage>,
) -> Result<Conversion> {
    let protection = parse_protection(&settings.protection)?;
    let mut documents = parse_documents(input)?;
    let all = Vec::from_iter(documents.iter().flat_map(|document| document.objects.clone()));
    for name in &settings.names {
        let exists = all.iter().any(|object| is_plain_workload(object) && name_of(object) == name);
        ensure!(exists, "the manifests have no StatefulSet or Deployment with the name {name}");
    }
    let mut notes = Vec::new();
    let mut refusals = Vec::new();
    let mut totals = Totals::default();
    let mut images = Images { fetch, known: BTreeMap::new(), warnings: Vec::new() };
    for document in &mut documents {
        for object in &mut document.objects {
            if !is_chosen(object, &settings.names, &mut notes) {
                continue;
            }
            let mut set = to_set(object, &protection)?;
            let findings = match to_workload(&set) {
                Ok(workload) => {
                    let mut findings = review(object, &workload, &all, &mut totals)?;
                    if !settings.offline {
                        images.add_to(&mut set, &workload, &mut findings);
                    }
                    findings
                }
                Err(refusals) => Findings { refusals, differences: Vec::new() },
            };
            let title = title(object);
            refusals.extend(findings.refusals.iter().map(|refusal| format!("  {title}: {refusal}")));
            notes.push(format!("{title} becomes a ProtectedSet, which differs from its pod:"));
            notes.extend(findings.differences.iter().map(|difference| format!("  - {difference}.")));
            *object = set;
            document.is_changed = true;
        }
    }
    if !refusals.is_empty() {
        let message = format!("cannot convert the manifests:\n{}", refusals.join("\n"));
        bail!(Error::new(ErrorCode::InvalidSpec, message).hint("change those, or name only the other workloads"));
    }
    if !documents.iter().any(|document| document.is_changed) {
        bail!("the manifests have no StatefulSet or Deployment with at most one replica");
    }
    notes.push(totals.to_string());
    notes.extend(images.warnings);
    if settings.offline {
        notes.push("warning: with --offline, the sizes of the images are not checked".into());
    }
    let mut manifests = String::new();
    for document in documents {
        if !document.is_changed {
            manifests += &format!("---\n{}", document.text);
            if !manifests.ends_with('\n') {
                manifests.push('\n');
            }
            continue;
        }
        for object in document.objects {
            // JSON is YAML, and no version of YAML gives its strings another type.
            manifests += &format!("---\n{object:#}\n");
        }
    }
    Ok(Conversion { manifests, notes })
}
