//! The metrics, and the alert rules and the Grafana dashboard in `contrib`.

use super::*;
use crate::cluster::gateway::Session;
use crate::common::{Process, Signal};
use std::process::{Command, Stdio};

const CONTRIB: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../contrib");

fn value(metrics: &str, series: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
}

#[test]
fn metrics_show_a_failover_and_a_workload_that_is_down() {
    let api = Api::start(3);
    let port = api.run_service("-v /data,size=16M");
    let [primary, backup] = api.cluster.wait_for_primary_and_backup();
    let third = 3 - primary - backup;
    let expect = |host, series: &str, is_right: fn(f64) -> bool| {
        let series = format!("pollux_{}", series.replace("{}", r#"{name="vm"}"#));
        eventually(&series, || value(&api.text(host, "GET /metrics"), &series).filter(|value| is_right(*value)))
    };
    Session::open(third, port).check();
    expect(primary, "output_delay_seconds_count{}", |count| count > 0.0);
    expect(primary, "lag_seconds_count{}", |count| count > 0.0);
    expect(backup, "failover_gap_seconds_count{}", |count| count == 0.0);
    // A suspended host closes no connection, so the gap includes the failure timeout of 300 ms.
    api.cluster.signal(primary, Signal::STOP);
    expect(backup, "failover_gap_seconds_sum{}", |seconds| seconds > 0.29);
    api.cluster.signal(primary, Signal::KILL);
    expect(third, "workload_failovers_total{}", |count| count == 1.0);
    api.cluster.wait_for_primary_and_backup();
    api.cluster.restart(primary);
    api.cluster.signal_all(&[backup, third], Signal::STOP);
    eventually("the daemon listens", || {
        std::net::TcpStream::connect(api.urls[primary].trim_start_matches("https://")).ok()
    });
    expect(primary, "workload_running{}", |flag| flag == 0.0);
    expect(primary, "workload_desired{}", |flag| flag == 1.0);
    expect(primary, &format!(r#"host_up{{host="host{}"}}"#, backup + 1), |flag| flag == 0.0);
}

#[test]
fn rules_and_panels_use_only_metrics_that_exist() {
    let metrics: Vec<_> =
        pollux_daemon::describe_metrics().into_iter().flat_map(|(_, rows)| rows).map(|[name, ..]| name).collect();
    for file in ["prometheus/alerts.yaml", "grafana/pollux.json"] {
        let text = std::fs::read_to_string(format!("{CONTRIB}/{file}")).expect("read the file");
        for word in
            text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| word.starts_with("pollux_"))
        {
            let histogram = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| word.strip_suffix(suffix));
            assert!(metrics.iter().any(|name| name == histogram.unwrap_or(word)), "{file}: {word}");
        }
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn prometheus_scrapes_the_hosts_and_accepts_the_rules_and_panels() {
    pollux_testing::require!("prometheus", "promtool");
    let rules = Command::new("promtool")
        .args(["test", "rules"])
        .arg(format!("{CONTRIB}/prometheus/alerts-test.yaml"))
        .output()
        .unwrap();
    assert!(rules.status.success(), "{rules:?}");
    let api = Api::start(2);
    let history = api.cluster.directory().join("history");
    api.run_service(&format!("-v data:/data,size=16M --history-dir {} --snapshot-interval 1h", history.display()));
    for host in 0..2 {
        let metrics = std::fs::File::open(api.write("metrics", &api.text(host, "GET /metrics"))).unwrap();
        let check = Command::new("promtool").args(["check", "metrics"]).stdin(metrics).output().unwrap();
        assert!(check.status.success(), "{check:?}");
    }
    let job = serde_json::json!({
        "job_name": "pollux", "scheme": "https", "scrape_interval": "1s",
        "authorization": { "credentials_file": api.write("token", &api.read) },
        "tls_config": { "ca_file": api.write("ca.pem", &api.ca) },
        "static_configs": [{ "targets": Vec::from_iter(api.urls.iter().map(|url| url.trim_start_matches("https://"))) }],
    });
    let config = api.write("prometheus.json", &serde_json::json!({ "scrape_configs": [job] }).to_string());
    let address = pollux_testbed::free_address().unwrap();
    let log = api.cluster.directory().join("prometheus.log");
    let mut command = Command::new("prometheus");
    command
        .args(["--config.file", &config, "--web.listen-address", &address, "--storage.tsdb.path"])
        .arg(log.with_extension("data"));
    let child =
        command.stdin(Stdio::null()).stderr(std::fs::File::create(&log).unwrap()).spawn().expect("start Prometheus");
    let _prometheus = Process { child, log };
    let first_value = |query: &str| {
        let mut response = api.agent.get(format!("http://{address}/api/v1/query")).query("query", query).call().ok()?;
        let result: Value = serde_json::from_str(&response.body_mut().read_to_string().ok()?).ok()?;
        Some(result["data"]["result"][0]["value"][1].as_str()?.to_owned())
    };
    eventually("both hosts are scraped", || first_value("sum(pollux_workload_protected)").filter(|sum| sum == "2"));
    let dashboard = std::fs::read_to_string(format!("{CONTRIB}/grafana/pollux.json")).expect("read the dashboard");
    let dashboard: Value = serde_json::from_str(&dashboard).expect("the dashboard is JSON");
    for target in dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap())
    {
        let query = target["expr"]
            .as_str()
            .unwrap()
            .replace("$job", ".*")
            .replace("$workload", ".*")
            .replace("$__rate_interval", "1m");
        eventually(&query, || first_value(&query));
    }
}
