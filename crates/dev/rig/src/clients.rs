//! Clients that keep one connection each, on every node, and check what the services acknowledge.
//!
//! All clients of a service increment one counter. A write that is lost, or a second primary, would give two of them the
//! same value. They connect to the Service's address from their node's network namespace, through kube-proxy's rules.

use crate::cluster::{Cluster, NODES, Node, eventually};
use crate::installation::PASSWORD;
use anyhow::{Context, Result, bail, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CLIENTS_PER_NODE: usize = 2;
/// The pause after each request, which leaves the machine's cores to the nodes.
const REQUEST_PAUSE: Duration = Duration::from_millis(20);

/// A connection to Redis or PostgreSQL.
pub(crate) struct Connection {
    reader: BufReader<TcpStream>,
    is_postgres: bool,
}

impl Connection {
    /// Connects from `node` to the first port of the Service `name`.
    pub(crate) fn open(cluster: &Cluster, name: &str, node: Node) -> Result<Self> {
        let spec = cluster.get(&format!("service {name}"))?["spec"].take();
        let address = format!("{}:{}", spec["clusterIP"].as_str().unwrap_or_default(), spec["ports"][0]["port"]);
        Self::open_at(cluster, address.parse()?, name == "postgres", node)
    }

    pub(crate) fn open_at(cluster: &Cluster, address: SocketAddr, is_postgres: bool, node: Node) -> Result<Self> {
        let namespace = cluster.network_namespace(node)?;
        // A socket stays in the namespace of the thread that has created it.
        let connect = move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
        };
        let stream = std::thread::spawn(connect).join().ok().context("the thread has panicked")??;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(CONNECT_TIMEOUT * 5))?;
        let mut connection = Self { reader: BufReader::new(stream), is_postgres };
        if is_postgres {
            connection.send_message(b"", b"\0\x03\0\0user\0postgres\0\0")?;
            connection.send_message(b"p", format!("{PASSWORD}\0").as_bytes())?;
            connection.receive_result()?;
            connection.query("CREATE TABLE IF NOT EXISTS counter AS SELECT 0::bigint AS n")?;
        }
        Ok(connection)
    }

    /// Source: PostgreSQL, "Frontend/Backend Protocol", "Message Formats".
    fn send_message(&mut self, tag: &[u8], body: &[u8]) -> Result<()> {
        let length = u32::try_from(body.len() + 4)?.to_be_bytes();
        Ok(self.reader.get_ref().write_all(&[tag, &length, body].concat())?)
    }

    /// Reads until the server is ready. Returns the only column of the last row.
    fn receive_result(&mut self) -> Result<String> {
        let mut column = String::new();
        loop {
            let mut header = [0; 5];
            self.reader.read_exact(&mut header)?;
            let [tag, length @ ..] = header;
            let mut body = vec![0; (u32::from_be_bytes(length) as usize).saturating_sub(4)];
            self.reader.read_exact(&mut body)?;
            match tag {
                b'D' => column = String::from_utf8_lossy(body.get(6..).unwrap_or_default()).into(),
                b'E' => bail!("{}", body.escape_ascii()),
                b'Z' => return Ok(column),
                _ => {}
            }
        }
    }

    fn query(&mut self, query: &str) -> Result<String> {
        self.send_message(b"Q", format!("{query}\0").as_bytes())?;
        self.receive_result()
    }

    /// Increments the counter, and returns its new value. PostgreSQL has synced it by then.
    pub(crate) fn increment(&mut self) -> Result<u64> {
        if self.is_postgres {
            return Ok(self.query("UPDATE counter SET n = n + 1 RETURNING n")?.parse()?);
        }
        self.reader.get_ref().write_all(b"INCR counter\r\n")?;
        let mut line = String::new();
        self.reader.read_line(&mut line)?;
        Ok(line.trim().strip_prefix(':').with_context(|| format!("Redis has sent {line:?}"))?.parse()?)
    }
}

#[derive(Debug, Default)]
struct Record {
    values: Vec<u64>,
    /// The longest time for one request.
    longest_wait: Duration,
    /// When the last request that has a response was sent.
    last_sent_at: Option<Instant>,
    error: Option<String>,
}

struct Client {
    service: &'static str,
    node: Node,
    stream: TcpStream,
    /// Whether its connection must stay open.
    is_checked: bool,
    record: Arc<Mutex<Record>>,
}

impl Client {
    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&mut self) {
        self.is_checked = false;
        // This fails only if the connection has ended already.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

fn increment_until_closed(mut connection: Connection, record: &Mutex<Record>) {
    loop {
        let sent_at = Instant::now();
        let result = connection.increment();
        let mut record = record.lock().unwrap_or_else(PoisonError::into_inner);
        match result {
            Ok(value) => record.values.push(value),
            Err(error) => {
                record.error = Some(format!("{error:#}"));
                return;
            }
        }
        record.longest_wait = record.longest_wait.max(sent_at.elapsed());
        record.last_sent_at = Some(sent_at);
        drop(record);
        std::thread::sleep(REQUEST_PAUSE);
    }
}

pub(crate) struct Clients<'a> {
    cluster: &'a Cluster,
    services: &'static [&'static str],
    clients: Vec<Client>,
}

impl Drop for Clients<'_> {
    fn drop(&mut self) {
        for client in &mut self.clients {
            client.close();
        }
    }
}

impl<'a> Clients<'a> {
    /// Starts clients of `services` on every node.
    pub(crate) fn start(cluster: &'a Cluster, services: &'static [&'static str]) -> Result<Self> {
        let mut clients = Self { cluster, services, clients: Vec::new() };
        for node in NODES {
            clients.start_on(node)?;
        }
        Ok(clients)
    }

    /// Starts the clients of one node, once that has a gateway.
    pub(crate) fn start_on(&mut self, node: Node) -> Result<()> {
        for service in self.services {
            for _ in 0..CLIENTS_PER_NODE {
                let (connection, value) = eventually(&format!("node {node} reaches {service}"), || {
                    self.require_own_gateway(service, node)?;
                    let mut connection = Connection::open(self.cluster, service, node)?;
                    let value = connection.increment()?;
                    Ok((connection, value))
                })?;
                let stream = connection.reader.get_ref().try_clone()?;
                stream.set_read_timeout(None)?;
                let record = Arc::new(Mutex::new(Record { values: vec![value], ..Record::default() }));
                let shared = record.clone();
                std::thread::spawn(move || increment_until_closed(connection, &shared));
                self.clients.push(Client { service, node, stream, is_checked: true, record });
            }
        }
        Ok(())
    }

    /// Fails unless kube-proxy sends the node's clients only to its own gateway. While that one starts, they get another.
    fn require_own_gateway(&self, service: &str, node: Node) -> Result<()> {
        let rules = self.cluster.run_on_node(node, "/opt/bin/iptables-save -t nat", std::process::Stdio::null())?;
        let targets: Vec<_> = rules.lines().filter(|rule| rule.contains(&format!("/{service} -> "))).collect();
        ensure!(matches!(targets[..], [only] if only.contains(&format!("-> 10.244.{node}."))), "{targets:?}");
        Ok(())
    }

    /// Ends the clients of a node that has lost its power. What they were told still counts.
    pub(crate) fn stop_on(&mut self, node: Node) {
        for client in self.clients.iter_mut().filter(|client| client.node == node) {
            client.close();
        }
    }

    /// Returns the highest value that `service` has acknowledged.
    pub(crate) fn highest_value(&self, service: &str) -> u64 {
        let clients = self.clients.iter().filter(|client| client.service == service);
        clients.filter_map(|client| client.record().values.last().copied()).max().unwrap_or(0)
    }

    /// Returns how many writes were acknowledged.
    pub(crate) fn write_count(&self) -> usize {
        self.clients.iter().map(|client| client.record().values.len()).sum()
    }

    /// Waits until each client outside `except` has had a response to a new request, on its first connection. Fails if
    /// any two responses contradict each other. Returns the longest wait of each service's clients since the last call.
    pub(crate) fn check(&self, except: Option<Node>) -> Result<Vec<Duration>> {
        let called_at = Instant::now();
        let mut waits = vec![Duration::ZERO; self.services.len()];
        for client in self.clients.iter().filter(|client| client.is_checked && Some(client.node) != except) {
            let Client { service, node, .. } = client;
            let error = eventually(&format!("a client of {service} on node {node} gets a response"), || {
                let record = client.record();
                ensure!(record.error.is_some() || record.last_sent_at > Some(called_at), "it still waits");
                Ok(record.error.clone())
            })?;
            if let Some(error) = error {
                bail!("a client of {service} on node {node} has lost its connection: {error}");
            }
            let index = self.services.iter().position(|name| name == service).unwrap_or_default();
            waits[index] = waits[index].max(std::mem::take(&mut client.record().longest_wait));
        }
        for service in self.services {
            let mut seen = BTreeSet::new();
            for client in self.clients.iter().filter(|client| client.service == *service) {
                let record = client.record();
                ensure!(record.values.is_sorted(), "the counter of {service} has gone back on node {}", client.node);
                if let Some(value) = record.values.iter().find(|value| !seen.insert(**value)) {
                    bail!("{service} has acknowledged {value} twice");
                }
            }
        }
        Ok(waits)
    }
}
