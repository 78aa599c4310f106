//! Checks that a single machine without failures could have produced the clients' responses.
//!
//! Each redis key is checked with `pollux_sim::is_linearizable`. The values that were appended to the list are also
//! compared with its final content.

use super::history::{History, Object, TOKEN_BYTES, Token};
use pollux_sim::{Operation, is_linearizable};
use std::collections::BTreeMap;

/// The result of checking one round.
#[derive(PartialEq, Eq, Debug, Default)]
pub struct CheckResult {
    /// The keys for which the search has reached its limit of states.
    pub undecided_keys: u64,
    pub failures: Vec<String>,
}

/// Checks the histories against each other, and against the content of the list at the end of the round.
pub fn check_histories(histories: &[History], list: &str) -> CheckResult {
    let mut result = CheckResult::default();
    let mut objects = BTreeMap::<Object, Vec<Operation>>::new();
    for (object, operation) in histories.iter().flat_map(|history| &history.operations) {
        objects.entry(*object).or_default().push(*operation);
    }
    for (object, operations) in objects {
        match is_linearizable(&operations) {
            Some(true) => {}
            None => result.undecided_keys += 1,
            Some(false) => {
                let count = operations.len();
                result.failures.push(format!("{object:?}: no order of its {count} operations explains the responses"));
            }
        }
    }
    for Token { text, position } in histories.iter().flat_map(|history| &history.tokens) {
        let end = *position as usize * TOKEN_BYTES;
        let found = end.checked_sub(TOKEN_BYTES).and_then(|start| list.get(start..end));
        if found != Some(text) {
            result.failures.push(format!("{text} was appended at position {position}, where the list has {found:?}"));
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_sim::Effect;

    fn completed(object: Object, effect: Effect, invoked_ns: u64, response: u64) -> (Object, Operation) {
        (object, Operation { effect, invoked_ns, returned: Some((invoked_ns + 5, response)) })
    }

    fn history(operations: Vec<(Object, Operation)>, tokens: &[(&str, u64)]) -> History {
        let tokens = tokens.iter().map(|&(text, position)| Token { text: text.into(), position }).collect();
        History { operations, tokens, disconnects: 0 }
    }

    fn failures(operations: Vec<(Object, Operation)>) -> usize {
        check_histories(&[history(operations, &[])], "").failures.len()
    }

    #[test]
    fn accepts_valid_history() {
        let writes = vec![
            completed(Object::Counter, Effect::Add, 0, 1),
            completed(Object::Register(1), Effect::Write(7), 10, 0),
        ];
        let reads =
            vec![completed(Object::Counter, Effect::Read, 20, 1), completed(Object::Register(1), Effect::Read, 30, 7)];
        let histories = [history(writes, &[("00000000", 1)]), history(reads, &[("10000000", 2)])];
        assert_eq!(check_histories(&histories, "0000000010000000"), CheckResult::default());
    }

    #[test]
    fn detects_rolled_back_state() {
        let increment = |at_ns| completed(Object::Counter, Effect::Add, at_ns, 1);
        assert_eq!(failures(vec![increment(0), increment(10)]), 1);
        let write = completed(Object::Register(0), Effect::Write(3), 0, 0);
        assert_eq!(failures(vec![write, completed(Object::Register(0), Effect::Read, 10, 0)]), 1);
    }

    #[test]
    fn operation_without_response_counts_at_most_once() {
        let unanswered = (Object::Counter, Operation { effect: Effect::Add, invoked_ns: 0, returned: None });
        let read = |value| completed(Object::Counter, Effect::Read, 10, value);
        assert_eq!([0, 1, 2].map(|value| failures(vec![unanswered, read(value)])), [0, 0, 1]);
    }

    #[test]
    fn detects_lost_and_moved_tokens() {
        let histories = [history(vec![], &[("00000000", 1), ("00000001", 2)])];
        assert_eq!(check_histories(&histories, "00000001").failures.len(), 2);
        assert_eq!(check_histories(&histories, "0000000000000001"), CheckResult::default());
    }
}
