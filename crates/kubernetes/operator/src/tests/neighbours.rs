//! NetworkPolicies, Services and disruption budgets that select a set's template.

use super::*;
use crate::policies::Policies;

fn object<K: serde::de::DeserializeOwned>(spec: &Value) -> Arc<K> {
    Arc::new(serde_json::from_value(json!({ "metadata": { "name": "n" }, "spec": spec })).expect("parse the object"))
}

fn selector(app: &str) -> Value {
    json!({ "matchLabels": { "app": app } })
}

/// Returns the policies, beside a Service with the ports 5432 and 9000.
fn with_policies(policies: &[Value]) -> Neighbours {
    let ports = json!([{ "name": "a", "port": 5432 }, { "name": "b", "port": 9000 }]);
    let service = object(&json!({ "selector": { "app": "db" }, "clusterIP": "10.96.0.5", "ports": ports }));
    Neighbours { services: vec![service], policies: policies.iter().map(object).collect(), budgets: Vec::new() }
}

fn open_ports(neighbours: &Neighbours) -> Vec<u16> {
    Services::new(&owner(), &workload(), neighbours).guest_ports().iter().map(|port| port.number).collect()
}

#[test]
fn gateways_get_only_the_ports_that_every_client_may_use() {
    let from = |app: &str| json!([{ "podSelector": selector(app) }]);
    let sql = json!({ "ports": [{ "port": "sql" }] });
    for (ingress, open, is_refused) in [
        (json!([{}]), vec![5432, 9000], false),
        (json!([]), vec![], false),
        (json!([sql]), vec![5432], false),
        (json!([{ "ports": [{ "port": 6000, "endPort": 9000 }] }]), vec![9000], false),
        (json!([{ "ports": [{ "port": 5432, "protocol": "UDP" }] }]), vec![], false),
        (json!([sql, { "ports": [{ "port": 9000 }], "from": from("db") }]), vec![5432], false),
        (json!([sql, { "ports": [{ "port": 9000 }], "from": from("web") }]), vec![5432], true),
        (json!([{ "from": from("db") }]), vec![], true),
        (json!([{ "from": [{ "ipBlock": { "cidr": "10.0.0.0/8" } }] }]), vec![], true),
    ] {
        for pod_selector in [selector("db"), json!({})] {
            let neighbours = with_policies(&[json!({ "podSelector": pod_selector, "ingress": ingress })]);
            assert_eq!(open_ports(&neighbours), open, "{ingress}");
            assert_eq!(!neighbours.review(&workload()).refusals.is_empty(), is_refused, "{ingress}");
        }
    }
}

#[test]
fn policies_add_up_and_others_do_not_count() {
    let deny = json!({ "podSelector": {}, "policyTypes": ["Ingress"] });
    let allow = |app: &str| json!({ "podSelector": selector(app), "ingress": [{ "ports": [{ "port": 9000 }] }] });
    assert_eq!(open_ports(&with_policies(&[deny.clone(), allow("db")])), [9000]);
    assert_eq!(open_ports(&with_policies(&[allow("other")])), [5432, 9000]);
    let for_pods = json!({ "podSelector": { "matchLabels": { "pollux.dev/set": "db" } }, "ingress": [{}] });
    let neighbours = with_policies(&[deny, for_pods]);
    assert_eq!(open_ports(&neighbours), [5432, 9000]);
    assert!(neighbours.review(&workload()).differences[0].contains("admits every client"));
}

#[test]
fn selector_that_excludes_the_template_must_not_admit_its_pods() {
    let others = json!({ "matchExpressions": [{ "key": "app", "operator": "NotIn", "values": ["db"] }] });
    let deny = json!({ "podSelector": {}, "policyTypes": ["Ingress"] });
    let as_target = json!({ "podSelector": others, "ingress": [{}] });
    let as_client = json!({ "podSelector": selector("vault"), "ingress": [{ "from": [{ "podSelector": others }] }] });
    for policy in [as_target, as_client] {
        let neighbours = with_policies(&[deny.clone(), policy]);
        assert!(open_ports(&neighbours).is_empty());
        assert!(neighbours.review(&workload()).refusals[0].to_string().contains("excludes the template"));
    }
}

#[test]
fn restricted_egress_is_refused_and_still_applies_to_the_pods() {
    let dns = json!({ "ports": [{ "port": 53 }] });
    let policy = |egress: Value| json!({ "podSelector": selector("db"), "policyTypes": ["Egress"], "egress": egress });
    assert_eq!(with_policies(&[policy(json!([dns, {}]))]).review(&workload()).refusals, []);
    let neighbours = with_policies(&[policy(json!([dns]))]);
    assert!(neighbours.review(&workload()).refusals[0].to_string().contains("outgoing"));
    let wanted = json!(Policies::new(&workload(), &neighbours.policies).wanted(&owner(), "pollux-system"));
    let pods = json!({ "matchLabels": { "pollux.dev/set": "db" } });
    let egress = json!([dns, { "to": [{ "podSelector": pods }] }]);
    assert_eq!(wanted[0]["spec"], json!({ "podSelector": pods, "policyTypes": ["Egress"], "egress": egress }));
}

#[test]
fn policy_that_admits_the_workload_as_a_client_admits_its_pods() {
    let ports = json!([{ "port": 3306 }]);
    let ingress = json!([{ "from": [{ "podSelector": selector("db") }], "ports": ports }]);
    let neighbours = with_policies(&[json!({ "podSelector": selector("other"), "ingress": ingress })]);
    let workload = workload();
    let wanted = Policies::new(&workload, &neighbours.policies).wanted(&owner(), "pollux-system");
    let ingress =
        json!([{ "from": [{ "podSelector": { "matchLabels": { "pollux.dev/set": "db" } } }], "ports": ports }]);
    let expected = json!({ "podSelector": selector("other"), "policyTypes": ["Ingress"], "ingress": ingress });
    assert_eq!(json!(wanted[0].spec), expected);

    let mut with_own = neighbours.policies;
    with_own.extend(wanted.iter().cloned().map(Arc::new));
    assert_eq!(Policies::new(&workload, &with_own).wanted(&owner(), "pollux-system"), wanted);
}

#[test]
fn service_that_would_bypass_the_gateways_is_refused() {
    for (labels, is_refused) in [(json!({ "app": "db", "team": "a" }), false), (json!({ "team": "a" }), true)] {
        let neighbours = Neighbours { services: vec![object(&json!({ "selector": labels }))], ..Neighbours::default() };
        assert_eq!(!neighbours.review(&workload()).refusals.is_empty(), is_refused, "{labels}");
    }
}

#[test]
fn budget_is_honoured_or_reported() {
    for (field, value, forbids, is_reported) in [
        ("maxUnavailable", json!(0), true, false),
        ("maxUnavailable", json!("0%"), true, false),
        ("maxUnavailable", json!(1), false, false),
        ("minAvailable", json!(1), false, true),
    ] {
        let budget = object(&json!({ "selector": selector("db"), field: value }));
        let neighbours = Neighbours { budgets: vec![budget], ..Neighbours::default() };
        assert_eq!(neighbours.forbids_evictions(&workload()), forbids);
        assert_eq!(neighbours.review(&workload()).differences[0].contains("budget"), is_reported);
    }
}
