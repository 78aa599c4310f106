//! The daemon of a host in a cluster: starts VMs and their backups as processes of their own, says what it has, and carries
//! out what the cluster wants.
//!
//! ```text
//!  pollux vm … ── orders.sock ──► Desk ── records ──► store ◄── records, beats ── Daemon of every host
//!                                                                                    │ Steward: what is next?
//!                                             pollux run, pollux backup ◄── start ───┘ and control sockets
//! ```
//!
//! Invariant: a VM needs no daemon. One that dies, hangs or is replaced finds its VMs again by their locks and sockets.
//!
//! Not here: what to do next (`pollux-cluster`); VMs (`pollux-host`); where records are kept (`pollux-store`).
#![forbid(unsafe_code)]

pub mod bytes;
mod config;
mod findings;
#[doc(hidden)]
mod machine;
mod orders;
mod peers;
mod process;
mod records;
mod seat;
mod turn;

pub use config::{Config, Folder};
pub use machine::{Machine, MachineError};
pub use orders::{Move, Order, Shown};
pub use peers::{Membership, know_members, membership, tell_switch, trust};
pub use process::Post;
pub use records::{Numbered, RecordError, Store};
pub use seat::{HostNameError, check_host_name, holder};

use orders::Desk;
use pollux_cluster::Host;
use pollux_host::listen;
use serde_json::{Value, json};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::time::Duration;
use turn::{Daemon, Shared};

/// The longest order, in bytes.
const ORDER_BYTES_MAX: u64 = 64 * 1024;
/// The longest answer, in bytes.
const ANSWER_BYTES_MAX: u64 = 64 << 20;
/// How long whoever asks may take to say what.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long an answer may take: a VM's disks are copied when it is made.
const ANSWER_PATIENCE: Duration = Duration::from_secs(3600);

/// Why an order has no answer.
#[derive(Debug, thiserror::Error)]
pub enum OrderError {
    /// nobody there
    #[error("no daemon answers at {0}: {1}; start it: pollux host run")]
    Absent(std::path::PathBuf, io::Error),
    /// nonsense
    #[error("the daemon gave an answer that cannot be read: {0}")]
    Answer(String),
    /// refused
    #[error("{0}")]
    Refused(String),
}

/// Makes this host a member: says in the store that it is.
pub fn enlist(config: &Config, key: &str, mut store: impl Store) -> Result<(), RecordError> {
    let Config { name, address, rack, .. } = config.clone();
    records::enlist(&mut store, &Host { name, address, rack, key: key.into(), ..Host::default() })
}

/// Is this host's daemon, until the process ends. `peers`: where other hosts call.
pub fn run(config: Config, folder: Folder, store: impl Store, peers: TcpListener) -> io::Result<()> {
    let listener = listen::bind(&folder.socket())?;
    // Who was removed meanwhile is to be nobody before anybody may call.
    if let Err(error) = know_members(&trust(&folder), &mut store.clone()) {
        tracing::warn!(%error, "cannot look who the members are");
    }
    peers::serve(peers, config.clone(), folder.clone(), store.clone())?;
    let shared = Shared::default();
    let desk = Desk {
        me: config.name.clone(),
        folder: folder.clone(),
        store: store.clone(),
        shared: shared.clone(),
    };
    std::thread::Builder::new().name("orders".into()).spawn(move || {
        listen::serve(&listener, "orders", |stream| {
            let mut desk = desk.clone();
            // Who finds no thread is hung up on, and may ask again.
            let answer = move || drop(answer(&stream, |order| desk.take(order)));
            let _ = std::thread::Builder::new().name("order".into()).spawn(answer);
        })
    })?;
    Daemon::new(config, folder, store, shared).run()
}

fn answer(stream: &UnixStream, take: impl FnOnce(Order) -> Result<Value, RecordError>) -> io::Result<()> {
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_write_timeout(Some(PATIENCE))?;
    let mut line = String::new();
    BufReader::new(stream.take(ORDER_BYTES_MAX)).read_line(&mut line)?;
    let answer = match serde_json::from_str(&line) {
        Ok(order) => take(order).unwrap_or_else(|error| json!({ "error": error.to_string() })),
        Err(error) => json!({ "error": format!("not an order: {error}") }),
    };
    let mut stream = stream;
    writeln!(stream, "{answer}")
}

/// Asks the daemon of `folder`.
pub fn ask(folder: &Folder, order: &Order) -> Result<Value, OrderError> {
    let absent = |error| OrderError::Absent(folder.socket(), error);
    let mut stream = listen::connect_within(&folder.socket(), PATIENCE).map_err(absent)?;
    stream.set_read_timeout(Some(ANSWER_PATIENCE)).map_err(absent)?;
    let order = serde_json::to_string(order).map_err(|error| OrderError::Answer(error.to_string()))?;
    writeln!(stream, "{order}").map_err(absent)?;
    let mut line = String::new();
    BufReader::new(stream.take(ANSWER_BYTES_MAX)).read_line(&mut line).map_err(absent)?;
    let answer: Value = serde_json::from_str(&line).map_err(|error| OrderError::Answer(error.to_string()))?;
    match answer.get("error").and_then(Value::as_str) {
        Some(error) => Err(OrderError::Refused(error.into())),
        None => Ok(answer),
    }
}
