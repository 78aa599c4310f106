//! The fields of a `ProtectedSet` that Pollux can honour.
//!
//! Invariant: a field that is not listed here is refused by name, unless it has its default. A field that Kubernetes
//! adds later is therefore never ignored.

use serde_json::Value;
use std::fmt;

/// The path of the only container.
pub(crate) const CONTAINER: &str = "spec.template.spec.containers[0]";

/// Each object with a limited set of fields, and those fields. `*` stands for every element of a list.
const ALLOWED: [(&str, &str); 16] = [
    (
        "spec",
        "replicas selector serviceName template volumeClaimTemplates protection podManagementPolicy minReadySeconds \
         revisionHistoryLimit updateStrategy persistentVolumeClaimRetentionPolicy",
    ),
    ("spec.updateStrategy", ""),
    ("spec.persistentVolumeClaimRetentionPolicy", ""),
    ("spec.volumeClaimTemplates.*.spec", "accessModes resources storageClassName volumeAttributesClassName"),
    (
        "spec.template.spec",
        "affinity automountServiceAccountToken containers dnsConfig dnsPolicy enableServiceLinks hostAliases hostUsers \
         imagePullSecrets nodeSelector os preemptionPolicy priority priorityClassName runtimeClassName schedulerName \
         securityContext serviceAccount serviceAccountName terminationGracePeriodSeconds tolerations \
         topologySpreadConstraints volumes",
    ),
    ("spec.template.spec.securityContext.seccompProfile", "type"),
    ("spec.template.spec.volumes.*", "name configMap secret projected downwardAPI emptyDir"),
    (
        "spec.template.spec.containers.*",
        "name image imagePullPolicy command args workingDir ports env envFrom resources volumeMounts livenessProbe \
         readinessProbe startupProbe lifecycle securityContext terminationMessagePolicy",
    ),
    ("spec.template.spec.containers.*.lifecycle", "stopSignal"),
    ("spec.template.spec.containers.*.ports.*", "name containerPort protocol"),
    ("spec.template.spec.containers.*.resources", "limits requests"),
    ("spec.template.spec.containers.*.resources.limits", "cpu memory ephemeral-storage"),
    ("spec.template.spec.containers.*.resources.requests", "cpu memory ephemeral-storage"),
    (
        "spec.template.spec.containers.*.securityContext",
        "allowPrivilegeEscalation appArmorProfile capabilities readOnlyRootFilesystem runAsGroup runAsNonRoot runAsUser \
         seLinuxOptions seccompProfile",
    ),
    ("spec.template.spec.containers.*.securityContext.seccompProfile", "type"),
    ("spec.template.spec.containers.*.volumeMounts.*", "name mountPath readOnly subPath"),
];
const PROBES: [&str; 3] = ["livenessProbe", "readinessProbe", "startupProbe"];
const PROBE_FIELDS: &str =
    "exec httpGet tcpSocket initialDelaySeconds periodSeconds timeoutSeconds successThreshold failureThreshold";

/// The defaults that are neither false nor empty. `kubectl get statefulset -o yaml` prints them.
const DEFAULTS: [(&str, &str); 9] = [
    ("type", "RollingUpdate"),
    ("whenDeleted", "Retain"),
    ("whenScaled", "Retain"),
    ("volumeMode", "Filesystem"),
    ("restartPolicy", "Always"),
    ("terminationMessagePath", "/dev/termination-log"),
    ("procMount", "Default"),
    ("mountPropagation", "None"),
    ("scheme", "HTTP"),
];

/// What to do instead, for the fields that users are likely to have.
const HINTS: [(&str, &str); 9] = [
    ("initContainers", "run those steps in the container's command"),
    ("persistentVolumeClaim", "name the volume in spec.volumeClaimTemplates, so that each replica has its own"),
    ("hostPath", "use spec.volumeClaimTemplates, because the files of a node cannot move"),
    ("hostPort", "use a Service of the type NodePort"),
    ("whenDeleted", "remove it; deleting a set never deletes data"),
    ("whenScaled", "remove it; stopping a set never deletes data"),
    ("grpc", "use `exec` or `tcpSocket`"),
    ("scheme", "use plain HTTP, `exec` or `tcpSocket`"),
    ("httpHeaders", "remove them, or use `exec`"),
];

/// Why a set cannot be accepted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Refusal {
    /// The path of the field, such as `spec.template.spec.hostNetwork`.
    field: String,
    cause: String,
    hint: String,
}

impl Refusal {
    pub(crate) fn new(field: impl Into<String>, cause: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { field: field.into(), cause: cause.into(), hint: hint.into() }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.field, self.cause, self.hint)
    }
}

fn is_default(name: &str, value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty() || DEFAULTS.contains(&(name, text)),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.iter().all(|(name, value)| is_default(name, value)),
    }
}

/// Checks the objects that `pattern` selects below `value`, whose own path is `path`.
fn check_objects(value: &Value, path: &str, pattern: &[&str], allowed: &str, refusals: &mut Vec<Refusal>) {
    match pattern {
        ["*", rest @ ..] => {
            for (index, item) in value.as_array().into_iter().flatten().enumerate() {
                check_objects(item, &format!("{path}[{index}]"), rest, allowed, refusals);
            }
        }
        [name, rest @ ..] => check_objects(&value[name], &format!("{path}.{name}"), rest, allowed, refusals),
        [] => {
            for (name, value) in value.as_object().into_iter().flatten() {
                if allowed.split(' ').any(|field| field == name) || is_default(name, value) {
                    continue;
                }
                let hint = HINTS.iter().find(|(field, _)| field == name).map_or("remove it", |(_, hint)| hint);
                let field = format!("{}.{name}", path.trim_start_matches('.'));
                refusals.push(Refusal::new(field, "Pollux cannot honour this field", hint));
            }
        }
    }
}

/// Returns a refusal for each field of `set` that Pollux cannot honour.
pub(crate) fn unsupported_fields(set: &Value) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    let mut check = |pattern: &str, allowed| {
        check_objects(set, "", &Vec::from_iter(pattern.split('.')), allowed, &mut refusals);
    };
    for (pattern, allowed) in ALLOWED {
        check(pattern, allowed);
    }
    for probe in PROBES {
        let probe = format!("spec.template.spec.containers.*.{probe}");
        check(&probe, PROBE_FIELDS);
        check(&format!("{probe}.httpGet"), "path port");
        check(&format!("{probe}.tcpSocket"), "port");
    }
    refusals
}
