//! Debian's PostgreSQL with its data in `/data`, and a client.

use super::{Process, eventually};
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};

pub const SCRIPT: &str = "export TZ=UTC PATH=$PATH:$(echo /usr/lib/postgresql/*/bin)
[ -e /data/pg ] || { initdb -D /data/pg -A trust -U postgres --locale=C; echo 'host all all all trust' >> /data/pg/pg_hba.conf; }
exec postgres -D /data/pg -h 0.0.0.0 -k /tmp";

/// One session of `psql`, which exits if its connection breaks.
pub struct Session {
    pub process: Process,
    output: BufReader<ChildStdout>,
}

impl Session {
    /// `wrapper` is a command prefix for `psql`.
    pub fn open(wrapper: &[String], server: SocketAddr, dir: &Path) -> Self {
        eventually("PostgreSQL accepts connections", || {
            let log = dir.join("psql.log");
            let mut command = Command::new("env");
            command.args(wrapper).args(["psql", "-XAtq", "-v", "ON_ERROR_STOP=1"]);
            command
                .args(["-h", &server.ip().to_string(), "-p", &server.port().to_string(), "-U", "postgres"])
                .stderr(std::fs::File::create(&log).ok()?);
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("run psql");
            let output = BufReader::new(child.stdout.take().expect("the stream is piped"));
            let mut session = Self { process: Process { child, log }, output };
            session.query("select 1").map(|_| session)
        })
    }

    /// Runs `sql`, and returns its single line of output.
    pub fn query(&mut self, sql: &str) -> Option<String> {
        writeln!(self.process.child.stdin.as_mut()?, "{sql};").ok()?;
        let mut line = String::new();
        (self.output.read_line(&mut line).ok()? > 0).then(|| line.trim().to_owned())
    }
}
