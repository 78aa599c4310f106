//! Checks that a single machine without failures could have produced the clients' responses.
//!
//! Each shared redis key (a register, the counter or the list) is checked with `pollux_sim::is_linearizable`. Keys that
//! are written only once, and the values appended to the list, are compared directly with the final data.

use super::clients::{ClientHistory, Object, ReadBack, TOKEN_BYTES};
use pollux_sim::{Operation, is_linearizable};
use std::collections::BTreeMap;

/// Result of checking one round.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CheckResult {
    /// Number of responses checked.
    pub checked: u64,
    /// Number of acknowledged writes that are missing.
    pub lost: u64,
    /// Number of non-linearizable objects, plus appended values that are at the wrong position in the list.
    pub inconsistent: u64,
    /// Number of objects for which the linearizability search exceeded its state limit.
    pub undecided: u64,
    /// Descriptions of the failures.
    pub failures: Vec<String>,
}

/// Checks the clients' histories against each other and against the data read back at the end of the round.
pub fn check_histories(histories: &[ClientHistory], readback: &ReadBack) -> CheckResult {
    let mut result = CheckResult { lost: readback.lost, ..CheckResult::default() };
    result.checked = readback.replies + histories.iter().map(|client| client.times.len() as u64).sum::<u64>();
    if readback.lost > 0 {
        result.failures.push(format!("{} acknowledged keys are missing or have the wrong value", readback.lost));
    }
    let mut objects = BTreeMap::<Object, Vec<Operation>>::new();
    for (object, operation) in histories.iter().flat_map(|client| &client.operations) {
        objects.entry(*object).or_default().push(*operation);
    }
    for (object, operations) in objects {
        match is_linearizable(&operations) {
            Some(true) => {}
            None => result.undecided += 1,
            Some(false) => {
                result.inconsistent += 1;
                let count = operations.len();
                result.failures.push(format!("{object:?}: no order of its {count} operations explains the responses"));
            }
        }
    }
    check_list(histories, &readback.list, &mut result);
    result
}

/// Checks that each appended value (token) is at the position that redis reported for it.
fn check_list(histories: &[ClientHistory], list: &str, result: &mut CheckResult) {
    for (token, length) in histories.iter().flat_map(|client| &client.tokens) {
        let end = *length as usize * TOKEN_BYTES;
        let found = end.checked_sub(TOKEN_BYTES).and_then(|start| list.get(start..end));
        if found == Some(token) {
            continue;
        }
        if list.contains(token.as_str()) {
            result.inconsistent += 1;
            result.failures.push(format!("appended value {token} is not at its acknowledged position {length}"));
        } else {
            result.lost += 1;
            result.failures.push(format!("appended value {token} was acknowledged but is not in the list"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_sim::Effect;

    fn completed(object: Object, effect: Effect, invoked_ns: u64, response: u64) -> (Object, Operation) {
        (object, Operation { effect, invoked_ns, returned: Some((invoked_ns + 5, response)) })
    }

    fn history(operations: Vec<(Object, Operation)>, tokens: &[(&str, u64)]) -> ClientHistory {
        let tokens = tokens.iter().map(|(token, length)| ((*token).to_owned(), *length)).collect();
        ClientHistory { operations, tokens, ..ClientHistory::default() }
    }

    fn readback(list: &str) -> ReadBack {
        ReadBack { lost: 0, replies: 0, list: list.into() }
    }

    #[test]
    fn accepts_valid_history() {
        let a = history(
            vec![
                completed(Object::Counter, Effect::Add, 0, 1),
                completed(Object::Register(1), Effect::Write(7), 10, 0),
            ],
            &[("00000000", 1)],
        );
        let b = history(
            vec![completed(Object::Counter, Effect::Read, 20, 1), completed(Object::Register(1), Effect::Read, 30, 7)],
            &[("10000000", 2)],
        );
        let result = check_histories(&[a, b], &readback("0000000010000000"));
        assert_eq!((result.failures.len(), result.undecided), (0, 0), "{result:?}");
    }

    #[test]
    fn detects_rolled_back_state() {
        let repeated_increment =
            vec![completed(Object::Counter, Effect::Add, 0, 1), completed(Object::Counter, Effect::Add, 10, 1)];
        assert_eq!(check_histories(&[history(repeated_increment, &[])], &readback("")).inconsistent, 1);
        let lost_write = vec![
            completed(Object::Register(0), Effect::Write(3), 0, 0),
            completed(Object::Register(0), Effect::Read, 10, 0),
        ];
        assert_eq!(check_histories(&[history(lost_write, &[])], &readback("")).inconsistent, 1);
    }

    #[test]
    fn detects_lost_and_moved_tokens() {
        let tokens = [("00000000", 1), ("00000001", 2)];
        let result = check_histories(&[history(vec![], &tokens)], &readback("00000001"));
        assert_eq!((result.lost, result.inconsistent), (1, 1), "{result:?}");
        assert_eq!(check_histories(&[history(vec![], &tokens)], &readback("0000000000000001")), CheckResult::default());
    }

    #[test]
    fn detects_lost_keys() {
        let readback = ReadBack { lost: 2, replies: 9, list: String::new() };
        let result = check_histories(&[], &readback);
        assert_eq!((result.lost, result.checked, result.failures.len()), (2, 9, 1));
    }
}
