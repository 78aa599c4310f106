//! What the cluster reports about a failover.

use super::*;

#[test]
fn failover_and_switchover_differ_and_have_their_pauses() {
    let cluster = Cluster::start(2);
    run_service(&cluster, 0, "vm", "");
    let [first, second] = cluster.wait_for_primary_and_backup().map(|host| format!("host{}", host + 1));
    let output = cluster.run_ok(0, &["test-failover", "vm"]);
    let (failover, state) = output.split_once('\n').expect("the output has two lines");
    assert!(state.starts_with("vm: protected"), "{output}");
    let pause = failover.strip_prefix(&format!("vm has failed over from {first} to {second}, with a pause of "));
    let words = Vec::from_iter(pause.expect(&output).split(' '));
    let times_ms = Vec::from_iter(words.iter().filter_map(|word| word.parse::<f64>().ok()));
    assert_eq!([words[2], words[5], words[8], words[11]], ["detect", "claim", "replay", "resume"]);
    // Each of the five times is rounded to 0.1 ms.
    assert!(times_ms[0] > 0.0 && (times_ms[0] - times_ms[1..].iter().sum::<f64>()).abs() < 0.26, "{output}");

    cluster.run_ok(0, &["switchover", "vm"]);
    let events = |kind: &str| cluster.run_ok(1, &["events", "--until=0s", "--filter", &format!("event={kind}")]);
    let failovers = events("failed-over");
    assert!(failovers.lines().count() == 1 && failovers.contains(failover), "{failovers}");
    let switchovers = events("switched-over");
    let expected = format!("vm has switched over from {second} to {first}, with a pause of ");
    assert!(switchovers.lines().count() == 1 && switchovers.contains(&expected), "{switchovers}");
}
