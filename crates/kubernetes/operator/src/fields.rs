//! The fields of a `ProtectedSet` that Pollux can honour.
//!
//! Invariant: a field that is not listed here is refused by name, unless it has its default. A field that Kubernetes
//! adds later is therefore never ignored. The schema's rules come from the same table, so the API server refuses what
//! the operator would.

use serde_json::Value;
use std::fmt;

/// The path of the pod's specification.
pub(crate) const POD: &str = "spec.template.spec";

/// Each object with a limited set of fields, and those fields. `*` stands for every element of a list.
const SET_FIELDS: [(&str, &str); 9] = [
    (
        "spec",
        "replicas selector serviceName template volumeClaimTemplates protection watch imageCommands podManagementPolicy \
         minReadySeconds revisionHistoryLimit updateStrategy persistentVolumeClaimRetentionPolicy strategy \
         progressDeadlineSeconds ordinals",
    ),
    ("spec.ordinals", ""),
    ("spec.updateStrategy", "type rollingUpdate"),
    ("spec.updateStrategy.rollingUpdate", "maxUnavailable"),
    ("spec.persistentVolumeClaimRetentionPolicy", ""),
    ("spec.volumeClaimTemplates.*.spec", "accessModes resources storageClassName volumeAttributesClassName"),
    (
        POD,
        "affinity automountServiceAccountToken containers dnsConfig dnsPolicy enableServiceLinks hostAliases hostname \
         hostUsers imagePullSecrets initContainers nodeSelector os preemptionPolicy priority priorityClassName \
         runtimeClassName schedulerName securityContext serviceAccount serviceAccountName shareProcessNamespace \
         subdomain terminationGracePeriodSeconds tolerations topologySpreadConstraints volumes",
    ),
    ("spec.template.spec.securityContext.seccompProfile", "type"),
    ("spec.template.spec.volumes.*", "name configMap secret projected downwardAPI emptyDir persistentVolumeClaim"),
];
/// The same below each container.
const CONTAINER_FIELDS: [(&str, &str); 9] = [
    (
        "",
        "name image imagePullPolicy command args workingDir ports env envFrom resources volumeMounts livenessProbe \
         readinessProbe startupProbe lifecycle securityContext terminationMessagePolicy restartPolicy stdin tty",
    ),
    (".env.*.valueFrom", "configMapKeyRef secretKeyRef fieldRef resourceFieldRef"),
    (".ports.*", "name containerPort protocol"),
    (".resources", "limits requests"),
    (".resources.limits", "cpu memory ephemeral-storage"),
    (".resources.requests", "cpu memory ephemeral-storage"),
    (
        ".securityContext",
        "allowPrivilegeEscalation appArmorProfile capabilities readOnlyRootFilesystem runAsGroup runAsNonRoot runAsUser \
         seLinuxOptions seccompProfile",
    ),
    (".securityContext.seccompProfile", "type"),
    (".volumeMounts.*", "name mountPath readOnly subPath subPathExpr"),
];
const PROBE_FIELDS: &str =
    "exec httpGet tcpSocket initialDelaySeconds periodSeconds timeoutSeconds successThreshold failureThreshold";

/// The defaults that are neither false nor empty. `kubectl get statefulset -o yaml` prints them.
const DEFAULTS: [(&str, &str); 7] = [
    ("whenDeleted", "Retain"),
    ("whenScaled", "Retain"),
    ("volumeMode", "Filesystem"),
    ("restartPolicy", "Always"),
    ("terminationMessagePath", "/dev/termination-log"),
    ("procMount", "Default"),
    ("mountPropagation", "None"),
];

/// What to do instead, for the fields that users are likely to have.
const HINTS: [(&str, &str); 7] = [
    ("hostPath", "use a claim, because the files of a node cannot move"),
    ("hostPort", "use a Service of the type NodePort"),
    ("privileged", "remove it; a workload cannot change its node"),
    ("whenDeleted", "remove it, in the running StatefulSet first; deleting a set never deletes data"),
    ("whenScaled", "remove it; stopping a set never deletes data"),
    ("grpc", "use `exec` or `tcpSocket`"),
    ("httpGet", "use `exec` or `sleep`"),
];
pub(crate) const UNSUPPORTED: &str = "Pollux cannot honour this field";

/// The fields that one kind of object may have.
pub(crate) struct Restriction {
    /// The dotted path of the objects.
    pub(crate) pattern: String,
    /// Separated by spaces.
    allowed: &'static str,
}

impl Restriction {
    pub(crate) fn allowed(&self) -> impl Iterator<Item = &'static str> {
        self.allowed.split_whitespace()
    }

    pub(crate) fn allows(&self, name: &str) -> bool {
        self.allowed().any(|field| field == name)
    }
}

pub(crate) fn restrictions() -> Vec<Restriction> {
    let mut all = Vec::new();
    let mut add = |pattern: String, allowed| all.push(Restriction { pattern, allowed });
    for (pattern, allowed) in SET_FIELDS {
        add(pattern.into(), allowed);
    }
    for list in ["containers", "initContainers"] {
        let container = format!("{POD}.{list}.*");
        for (pattern, allowed) in CONTAINER_FIELDS {
            add(format!("{container}{pattern}"), allowed);
        }
        for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
            add(format!("{container}.{probe}"), PROBE_FIELDS);
            add(format!("{container}.{probe}.httpGet"), "path port scheme httpHeaders");
            add(format!("{container}.{probe}.tcpSocket"), "port");
        }
        add(format!("{container}.lifecycle"), "postStart preStop stopSignal");
        for hook in ["postStart", "preStop"] {
            add(format!("{container}.lifecycle.{hook}"), "exec sleep");
        }
    }
    all
}

/// Returns the default of the text field `name`.
pub(crate) fn default_text(name: &str) -> &'static str {
    DEFAULTS.iter().find(|(field, _)| *field == name).map_or("", |(_, text)| text)
}

/// Returns what to do about the unsupported field `name`.
pub(crate) fn hint(name: &str) -> &'static str {
    HINTS.iter().find(|(field, _)| *field == name).map_or("remove it", |(_, hint)| hint)
}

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

pub(crate) type Checked<T> = Result<T, Refusal>;

pub(crate) fn require(condition: bool, field: impl Into<String>, cause: &str, hint: &str) -> Checked<()> {
    if condition { Ok(()) } else { Err(Refusal::new(field, cause, hint)) }
}

/// What a set is refused for, and what it does differently from a pod.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Findings {
    pub(crate) refusals: Vec<Refusal>,
    pub(crate) differences: Vec<String>,
}

impl Findings {
    /// Records the refusal, if `result` has one.
    pub(crate) fn check<T>(&mut self, result: Checked<T>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(refusal) => {
                self.refusals.push(refusal);
                None
            }
        }
    }

    pub(crate) fn differs(&mut self, text: impl Into<String>) {
        let text = text.into();
        if !self.differences.contains(&text) {
            self.differences.push(text);
        }
    }
}

fn is_default(name: &str, value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty() || text == default_text(name),
        Value::Array(items) => items.is_empty(),
        Value::Object(_) => false,
    }
}

/// Checks the objects that `pattern` selects below `value`, whose own path is `path`.
fn check_objects(value: &Value, path: &str, pattern: &[&str], restriction: &Restriction, refusals: &mut Vec<Refusal>) {
    match pattern {
        ["*", rest @ ..] => {
            for (index, item) in value.as_array().into_iter().flatten().enumerate() {
                check_objects(item, &format!("{path}[{index}]"), rest, restriction, refusals);
            }
        }
        [name, rest @ ..] => check_objects(&value[name], &format!("{path}.{name}"), rest, restriction, refusals),
        [] => {
            for (name, value) in value.as_object().into_iter().flatten() {
                if !restriction.allows(name) && !is_default(name, value) {
                    let field = format!("{}.{name}", path.trim_start_matches('.'));
                    refusals.push(Refusal::new(field, UNSUPPORTED, hint(name)));
                }
            }
        }
    }
}

/// Returns a refusal for each field of `set` that Pollux cannot honour.
pub(crate) fn unsupported_fields(set: &Value) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    for restriction in restrictions() {
        let pattern = Vec::from_iter(restriction.pattern.split('.'));
        check_objects(set, "", &pattern, &restriction, &mut refusals);
    }
    refusals
}
