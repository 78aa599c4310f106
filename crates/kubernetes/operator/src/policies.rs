//! Applies the NetworkPolicies of a namespace to a set. Performs no I/O.
//!
//! The pods lack the labels by which a policy selects the workload, and all clients arrive through the gateways. The
//! operator therefore writes policies for the pods, and gives the gateways only the ports that every client may use.
//!
//! Invariant: no policy is weakened, not even while the set is refused for it.
//!
//! Source: Kubernetes, "Network Policies".

use crate::fields::{Findings, Refusal};
use crate::objects::{DIGEST_ANNOTATION, Owner, TRANSFER_LABEL, short_digest};
use crate::ports::GuestPort;
use crate::resource::SET_LABEL;
use crate::workload::{Labels, Workload};
use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort,
    NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use pollux_kubernetes::{KIND, pod};
use std::collections::BTreeSet;
use std::sync::Arc;

const NAMESPACE_LABEL: &str = "kubernetes.io/metadata.name";
/// The labels of the gateways' pods in Pollux's namespace.
pub(crate) const GATEWAY_LABELS: [(&str, &str); 2] =
    [("app.kubernetes.io/name", "pollux"), ("app.kubernetes.io/component", "gateway")];

/// Returns whether `selector` selects `labels`. A missing one selects all.
pub(crate) fn matches(selector: &Option<LabelSelector>, labels: &Labels) -> bool {
    Selector::try_from(selector.clone().unwrap_or_default()).is_ok_and(|selector| selector.matches(labels))
}

/// Returns whether the author of `selector` has meant the pods of a set.
fn names_set(selector: &Option<LabelSelector>) -> bool {
    let LabelSelector { match_labels, match_expressions } = selector.clone().unwrap_or_default();
    let mut expressions = match_expressions.into_iter().flatten();
    match_labels.is_some_and(|labels| labels.contains_key(SET_LABEL))
        || expressions.any(|expression| expression.key == SET_LABEL && matches!(&*expression.operator, "In" | "Exists"))
}

fn selector_of(labels: &[(&str, &str)]) -> Option<LabelSelector> {
    let labels = labels.iter().map(|(key, value)| (key.to_string(), value.to_string()));
    Some(LabelSelector { match_labels: Some(labels.collect()), match_expressions: None })
}

fn tcp_port(number: u16) -> Option<Vec<NetworkPolicyPort>> {
    Some(vec![NetworkPolicyPort { port: Some(IntOrString::Int(number.into())), ..Default::default() }])
}

fn is_empty<T>(list: &Option<Vec<T>>) -> bool {
    list.as_ref().is_none_or(Vec::is_empty)
}

/// A policy that a user has written.
struct Policy {
    name: String,
    spec: NetworkPolicySpec,
}

impl Policy {
    /// Returns the rules for incoming connections, or `None` if the policy does not restrict those.
    fn ingress(&self) -> Option<&[NetworkPolicyIngressRule]> {
        let is_restricted = is_empty(&self.spec.policy_types) || self.has_type("Ingress");
        is_restricted.then(|| self.spec.ingress.as_deref().unwrap_or_default())
    }

    fn egress(&self) -> Option<&[NetworkPolicyEgressRule]> {
        let is_implied = is_empty(&self.spec.policy_types) && !is_empty(&self.spec.egress);
        (is_implied || self.has_type("Egress")).then(|| self.spec.egress.as_deref().unwrap_or_default())
    }

    fn has_type(&self, name: &str) -> bool {
        self.spec.policy_types.iter().flatten().any(|other| other == name)
    }
}

/// Who may connect to a port of the workload.
#[derive(PartialEq, Eq, Debug)]
enum Access<'a> {
    Open,
    Closed,
    /// The policy with this name admits only pods with the workload's own labels, such as its other replicas.
    Replicas(&'a str),
    /// The policy with this name admits some other clients.
    Clients(&'a str),
}

/// The policies of one set's namespace.
pub(crate) struct Policies<'a> {
    workload: &'a Workload,
    template_labels: Labels,
    pod_labels: Labels,
    /// Those that would select the plain pod, and that the operator must apply.
    selecting: Vec<Policy>,
    others: Vec<Policy>,
    /// Whether the user has written a policy for the set's pods, and so has chosen to admit the gateways.
    has_pod_policy: bool,
}

impl<'a> Policies<'a> {
    pub(crate) fn new(workload: &'a Workload, all: &[Arc<NetworkPolicy>]) -> Self {
        let mut policies = Vec::new();
        for policy in all {
            if !policy.owner_references().iter().any(|reference| reference.kind == KIND) {
                policies.push(Policy { name: policy.name_any(), spec: policy.spec.clone().unwrap_or_default() });
            }
        }
        // The caches have no order, and the objects must not change without a cause.
        policies.sort_by(|left, right| left.name.cmp(&right.name));
        let template_labels = workload.template_labels();
        let pod_labels = workload.pod_labels();
        let selects_template = |policy: &Policy| matches(&policy.spec.pod_selector, &template_labels);
        let selects_pods = |policy: &Policy| matches(&policy.spec.pod_selector, &pod_labels);
        let has_pod_policy = policies.iter().any(|policy| selects_pods(policy) && names_set(&policy.spec.pod_selector));
        let must_apply = |policy: &Policy| selects_template(policy) && !(has_pod_policy && selects_pods(policy));
        let (selecting, others) = policies.into_iter().partition(must_apply);
        Self { workload, template_labels, pod_labels, selecting, others, has_pod_policy }
    }

    fn covers(&self, ports: &Option<Vec<NetworkPolicyPort>>, port: GuestPort) -> bool {
        let has_port = |entry: &NetworkPolicyPort| {
            let has_protocol = entry.protocol.as_deref().unwrap_or("TCP") == port.protocol();
            let Some(first) = &entry.port else { return has_protocol };
            let Some(first) = self.workload.port_number(first).map(i32::from) else { return false };
            has_protocol && (first..=entry.end_port.unwrap_or(first)).contains(&port.number.into())
        };
        is_empty(ports) || ports.iter().flatten().any(has_port)
    }

    /// Returns whether `peer` selects a pod of this namespace with `labels`. Of the namespace, only the name is known.
    fn selects_peer(&self, peer: &NetworkPolicyPeer, labels: &Labels) -> bool {
        let namespace = Labels::from([(NAMESPACE_LABEL.into(), self.workload.name.namespace.clone())]);
        let mut keys = peer.namespace_selector.iter().flat_map(|selector| selector.match_expressions.iter().flatten());
        let is_decidable = keys.all(|expression| expression.key == NAMESPACE_LABEL);
        peer.ip_block.is_none()
            && is_decidable
            && matches(&peer.namespace_selector, &namespace)
            && matches(&peer.pod_selector, labels)
    }

    /// Returns whether `peer` would select the plain pod, and does not select the set's.
    fn misses_pods(&self, peer: &NetworkPolicyPeer) -> bool {
        self.selects_peer(peer, &self.template_labels) && !self.selects_peer(peer, &self.pod_labels)
    }

    /// Returns whether `policy` admits the set's pods, or admits others to them, only because they lack some labels.
    fn is_widened(&self, policy: &Policy) -> bool {
        let selector = &policy.spec.pod_selector;
        let has_rules = !is_empty(&policy.spec.ingress) || !is_empty(&policy.spec.egress);
        let selects_only_pods = matches(selector, &self.pod_labels) && !matches(selector, &self.template_labels);
        let sources = policy.ingress().into_iter().flatten().flat_map(|rule| rule.from.iter().flatten());
        let destinations = policy.egress().into_iter().flatten().flat_map(|rule| rule.to.iter().flatten());
        let admits_only_pods = |peer: &NetworkPolicyPeer| {
            self.selects_peer(peer, &self.pod_labels)
                && !self.selects_peer(peer, &self.template_labels)
                && !names_set(&peer.pod_selector)
        };
        (has_rules && selects_only_pods && !names_set(selector)) || sources.chain(destinations).any(admits_only_pods)
    }

    fn access(&self, port: GuestPort) -> Access<'_> {
        let mut access = Access::Open;
        let mut is_restricted = false;
        for policy in &self.selecting {
            let Some(rules) = policy.ingress() else { continue };
            if !is_restricted {
                is_restricted = true;
                access = Access::Closed;
            }
            for rule in rules.iter().filter(|rule| self.covers(&rule.ports, port)) {
                if is_empty(&rule.from) {
                    return Access::Open;
                }
                if !rule.from.iter().flatten().all(|peer| self.misses_pods(peer)) {
                    access = Access::Clients(&policy.name);
                } else if access == Access::Closed {
                    access = Access::Replicas(&policy.name);
                }
            }
        }
        access
    }

    /// Returns whether the gateways may lead to `port`. They cannot tell clients apart.
    pub(crate) fn is_open(&self, port: GuestPort) -> bool {
        self.access(port) == Access::Open
    }

    /// `ports` are those to which Services lead.
    pub(crate) fn check(&self, ports: &BTreeSet<GuestPort>, findings: &mut Findings) {
        let has_open_port = ports.iter().any(|port| self.is_open(*port));
        for port in ports {
            let number = port.number;
            match self.access(*port) {
                Access::Open | Access::Closed => {}
                Access::Replicas(name) if has_open_port => findings.differs(format!(
                    "No Service leads to port {number}, which the NetworkPolicy {name} opens only to pods with the \
                     workload's own labels"
                )),
                Access::Replicas(name) | Access::Clients(name) => findings.refusals.push(Refusal::new(
                    format!("NetworkPolicy {name}"),
                    format!("it admits only some clients to port {number}, and the gateways cannot tell them apart"),
                    "admit all clients, or remove that port from the Services",
                )),
            }
        }
        let mut rules = self.selecting.iter().filter_map(Policy::egress).flatten();
        let allows_all = rules.any(|rule| is_empty(&rule.to) && is_empty(&rule.ports));
        if !allows_all && let Some(policy) = self.selecting.iter().find(|policy| policy.egress().is_some()) {
            findings.refusals.push(Refusal::new(
                format!("NetworkPolicy {}", policy.name),
                "it restricts outgoing connections, and the pods need the API server",
                format!("let it select {SET_LABEL}={}, and read \"Limits on Kubernetes\"", self.workload.name.name),
            ));
        }
        for policy in self.selecting.iter().chain(&self.others).filter(|policy| self.is_widened(policy)) {
            findings.refusals.push(Refusal::new(
                format!("NetworkPolicy {}", policy.name),
                "a selector excludes the template by labels that the set's pods lack",
                format!("let it exclude the label {SET_LABEL} too"),
            ));
        }
        if self.has_pod_policy {
            findings.differs("A NetworkPolicy that admits the gateways to the set's pods admits every client");
        }
        for policy in &self.others {
            let mut peers = policy.egress().into_iter().flatten().flat_map(|rule| rule.to.iter().flatten());
            if peers.any(|peer| self.selects_peer(peer, &self.template_labels)) {
                let name = &policy.name;
                findings.differs(format!("The pods of the NetworkPolicy {name} need a rule to reach the gateways"));
            }
        }
    }

    /// Returns the policies that the set must own. `system_namespace` has the gateways.
    pub(crate) fn wanted(&self, owner: &Owner, system_namespace: &str) -> Vec<NetworkPolicy> {
        let pods = NetworkPolicyPeer { pod_selector: Some(owner.selector()), ..Default::default() };
        let mut specs = Vec::new();
        if !self.selecting.is_empty() {
            specs.push(self.pod_policy(&pods, system_namespace));
        }
        if !self.workload.claims.is_empty() && (self.has_pod_policy || !self.selecting.is_empty()) {
            let rule = NetworkPolicyIngressRule { from: Some(vec![pods.clone()]), ports: tcp_port(pod::TRANSFER_PORT) };
            specs.push(ingress_policy(selector_of(&[(TRANSFER_LABEL, &owner.name)]), vec![rule]));
        }
        for policy in &self.others {
            let mut rules = Vec::new();
            for rule in policy.ingress().into_iter().flatten() {
                if rule.from.iter().flatten().any(|peer| self.misses_pods(peer)) {
                    rules.push(NetworkPolicyIngressRule { from: Some(vec![pods.clone()]), ports: rule.ports.clone() });
                }
            }
            if !rules.is_empty() {
                specs.push(ingress_policy(policy.spec.pod_selector.clone(), rules));
            }
        }
        let mut policies = Vec::new();
        for (index, spec) in specs.into_iter().enumerate() {
            let mut metadata = owner.metadata(&format!("{}-{index}", owner.private_name()));
            metadata.annotations = Some([(DIGEST_ANNOTATION.into(), short_digest(&spec))].into());
            policies.push(NetworkPolicy { metadata, spec: Some(spec) });
        }
        policies
    }

    /// Returns the rules of the plain pod for the set's pods, with the connections that Pollux needs.
    fn pod_policy(&self, pods: &NetworkPolicyPeer, system_namespace: &str) -> NetworkPolicySpec {
        let mut spec = NetworkPolicySpec { pod_selector: pods.pod_selector.clone(), ..Default::default() };
        for policy in &self.selecting {
            if let Some(rules) = policy.ingress() {
                spec.ingress.get_or_insert_default().extend_from_slice(rules);
            }
            if let Some(rules) = policy.egress() {
                spec.egress.get_or_insert_default().extend_from_slice(rules);
            }
        }
        let mut types = Vec::new();
        if let Some(rules) = &mut spec.ingress {
            types.push("Ingress".into());
            let gateways = NetworkPolicyPeer {
                namespace_selector: selector_of(&[(NAMESPACE_LABEL, system_namespace)]),
                pod_selector: selector_of(&GATEWAY_LABELS),
                ip_block: None,
            };
            rules.push(NetworkPolicyIngressRule { from: Some(vec![pods.clone()]), ports: None });
            rules.push(NetworkPolicyIngressRule { from: Some(vec![gateways]), ports: tcp_port(pod::LINK_PORT) });
            rules.push(NetworkPolicyIngressRule { from: None, ports: tcp_port(pod::HTTP_PORT) });
        }
        if let Some(rules) = &mut spec.egress {
            types.push("Egress".into());
            rules.push(NetworkPolicyEgressRule { to: Some(vec![pods.clone()]), ports: None });
        }
        spec.policy_types = Some(types);
        spec
    }
}

fn ingress_policy(pod_selector: Option<LabelSelector>, rules: Vec<NetworkPolicyIngressRule>) -> NetworkPolicySpec {
    NetworkPolicySpec { pod_selector, ingress: Some(rules), policy_types: Some(vec!["Ingress".into()]), egress: None }
}
