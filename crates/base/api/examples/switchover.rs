//! Moves a workload's primary to its backup's host, through the HTTP API of a cluster.
//!
//! Usage: `cargo run -p pollux-api --example switchover CONTEXT-FILE NAME`. `pollux api token` writes the context file.

use pollux_api::{DaemonClient, Remote, Task};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [context_file, name] = args.as_slice() else {
        return Err("usage: switchover CONTEXT-FILE NAME".into());
    };
    let remote = Remote::from_toml(&std::fs::read_to_string(context_file)?)?;
    let client = DaemonClient::remote(remote);

    let job = client.queue_task(name, &Task::Switchover)?;
    client.wait(job, |job| println!("{}", job.progress))?;

    let workload = client.workload(name)?;
    if let Some(primary) = workload.primary {
        println!("{name} is {}, and its primary is on {primary}", workload.diagnosis.state);
    }
    Ok(())
}
