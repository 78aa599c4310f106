//! Answers DNS queries for the names of a cluster's workloads: `NAME` and `NAME.pollux.internal`, and their aliases.
//!
//! Source: RFC 1035, 4.1. `.internal` is reserved for private use.

use crate::config::CLUSTER_DOMAIN;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

const HEADER_BYTES: usize = 12;
const TYPE_A_CLASS_IN: [u8; 4] = [0, 1, 0, 1];
/// Short, because a removed workload's address is reused.
const TTL_SECONDS: u32 = 5;
const NO_ERROR: u8 = 0;
const SERVER_FAILURE: u8 = 2;
const NAME_ERROR: u8 = 3;

/// The addresses that the resolver returns. All names are in lower case.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Names {
    /// The names that every guest resolves.
    pub common: BTreeMap<String, Ipv4Addr>,
    /// The names that only one guest resolves, by that guest's address. They take precedence.
    pub aliases: BTreeMap<Ipv4Addr, BTreeMap<String, Ipv4Addr>>,
    /// The groups of each guest. Two guests without a common group neither resolve nor reach each other.
    pub groups: BTreeMap<Ipv4Addr, BTreeSet<String>>,
    /// The server that resolves all other names for a guest, instead of the host's.
    pub servers: BTreeMap<Ipv4Addr, std::net::IpAddr>,
}

impl Names {
    /// Returns whether both addresses belong to guests, and these have no common group.
    pub(crate) fn are_separated(&self, first: Ipv4Addr, second: Ipv4Addr) -> bool {
        let groups = self.groups.get(&first).zip(self.groups.get(&second));
        first != second && groups.is_some_and(|(first, second)| first.is_disjoint(second))
    }
}

/// Returns the response to the `query` of `guest`, or `None` if it is malformed or for the upstream resolver.
pub(crate) fn respond(query: &[u8], (names, guest): (&Names, Ipv4Addr), has_upstream: bool) -> Option<Vec<u8>> {
    let (header, mut rest) = query.split_first_chunk::<HEADER_BYTES>()?;
    if header[2] & 0xf8 != 0 || header[4..6] != [0, 1] {
        return None;
    }
    let mut labels = Vec::new();
    while let (&length @ 1..64, tail) = rest.split_first()? {
        let (label, tail) = tail.split_at_checked(length.into())?;
        labels.push(String::from_utf8_lossy(label).to_ascii_lowercase());
        rest = tail;
    }
    let [0, kind @ ..] = *rest.first_chunk::<5>()? else { return None };
    let question = query.get(HEADER_BYTES..query.len() - rest.len() + 5).filter(|question| question.len() <= 259)?;
    let name = labels.join(".");
    let in_domain = name.strip_suffix(CLUSTER_DOMAIN).and_then(|name| name.strip_suffix('.'));
    let address = names
        .aliases
        .get(&guest)
        .into_iter()
        .chain([&names.common])
        .find_map(|names| names.get(in_domain.unwrap_or(&name)))
        .filter(|address| !names.are_separated(guest, **address));
    let code = match (address, in_domain) {
        (Some(_), _) => NO_ERROR,
        (None, Some(_)) => NAME_ERROR,
        (None, None) if has_upstream => return None,
        (None, None) => SERVER_FAILURE,
    };
    let answer = if kind == TYPE_A_CLASS_IN { address } else { None };
    // An authoritative response, with the query's recursion flag; recursion is available.
    let flags = [0x84 | header[2] & 1, 0x80 | code];
    let mut response = [&header[..2], &flags, &[0, 1, 0, answer.is_some().into(), 0, 0, 0, 0], question].concat();
    if let Some(address) = answer {
        let pointer_to_name = [0xc0, HEADER_BYTES as u8];
        response.extend([&pointer_to_name[..], &kind, &TTL_SECONDS.to_be_bytes(), &[0, 4], &address.octets()].concat());
    }
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(name: &str, kind: u8) -> Vec<u8> {
        let labels = name.split('.').flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat());
        [7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0].into_iter().chain(labels).chain([0, 0, kind, 0, 1]).collect()
    }

    #[test]
    fn only_workload_names_are_answered() {
        let [db, other] = [16, 17].map(|last| Ipv4Addr::new(10, 0, 2, last));
        let names = Names {
            common: [("db".into(), db)].into(),
            aliases: [(other, [("db".into(), other)].into())].into(),
            ..Names::default()
        };
        assert!(respond(&query("db", 1), (&names, other), true).unwrap().ends_with(&other.octets()));
        let names = (&names, db);
        let code_and_answers = |name, kind| respond(&query(name, kind), names, true).map(|r| (r[3] & 15, r[7]));
        assert_eq!(code_and_answers("DB", 1), Some((NO_ERROR, 1)));
        assert_eq!(code_and_answers("db.pollux.internal", 28), Some((NO_ERROR, 0)));
        assert_eq!(code_and_answers("web.pollux.internal", 1), Some((NAME_ERROR, 0)));
        assert_eq!(code_and_answers("db.example.com", 1), None);
        let query = query("db", 1);
        assert!(respond(&query, names, true).unwrap().ends_with(&[0, 4, 10, 0, 2, 16]));
        assert!((0..query.len()).all(|length| respond(&query[..length], names, false).is_none()));
    }
}
