//! The services under test: their packages, their start scripts, and how a client increments a counter in each.

use super::background;
use super::connection::{Connection, number_after};
use super::load::LoadState;
use std::path::{Path, PathBuf};

/// A service and its clients.
pub struct Service {
    /// The name by which a test selects the program.
    pub name: &'static str,
    /// The name in the table of results.
    pub title: &'static str,
    pub packages: &'static str,
    /// Creates a directory below the given one, which the service finds at `/files`.
    pub build_files: Option<fn(&Path) -> PathBuf>,
    pub user: &'static str,
    /// A bash script that starts the service in `/tmp`. It listens on `$ADDRESS:$PORT`, and a download has
    /// `$BYTES` bytes.
    pub script: &'static str,
    /// Initialises a new connection. Returns `None` if the service is not ready.
    pub handshake: fn(&mut Connection) -> Option<()>,
    /// Increments the counter, and returns its new value.
    pub increment: fn(&mut Connection) -> Option<u64>,
    /// The least number of responses before the fault, and after it.
    pub min_responses: u64,
    /// Runs the background clients, and describes what they have checked.
    pub background: fn(&LoadState) -> String,
}

/// The defaults: an HTTP server that counts its requests.
pub const HTTP: Service = Service {
    name: "",
    title: "",
    packages: "",
    build_files: None,
    user: "65534:65534",
    script: "",
    handshake: |_| Some(()),
    increment: |connection| String::from_utf8(connection.http("GET /count", "")?).ok()?.trim().parse().ok(),
    min_responses: 200,
    background: |_| String::new(),
};

const NGINX: &str = r#"
head -c $BYTES /dev/urandom > large; sha256sum large > sum
cat > conf <<END
daemon off; worker_processes 2; error_log stderr; pid /tmp/pid; events {}
http {
    access_log off; sendfile on; keepalive_requests 100000000; client_body_temp_path /tmp/a;
    proxy_temp_path /tmp/b; fastcgi_temp_path /tmp/c; uwsgi_temp_path /tmp/d; scgi_temp_path /tmp/e;
    server { listen $ADDRESS:$PORT; root /tmp; location = /count { return 200 \$connection_requests; } }
}
END
exec nginx -c /tmp/conf"#;

const THREADS: &str = r#"exec python3 - <<END
import http.server, os, sqlite3, threading
db = sqlite3.connect('/tmp/db', check_same_thread=False)
db.execute('pragma journal_mode=wal')
db.execute('create table n (n integer)'); db.execute('insert into n values (0)'); db.commit()
lock = threading.Lock()
class Counter(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    disable_nagle_algorithm = True
    def do_GET(self):
        with lock:
            db.execute('update n set n = n + 1'); db.commit()
            said = str(db.execute('select n from n').fetchone()[0]).encode()
        self.send_response(200); self.send_header('Content-Length', str(len(said)))
        self.end_headers(); self.wfile.write(said)
    def log_message(self, *words): pass
http.server.ThreadingHTTPServer((os.environ['ADDRESS'], int(os.environ['PORT'])), Counter).serve_forever()
END"#;

const ASYNCIO: &str = r#"exec python3 - <<END
import asyncio, itertools
numbers = itertools.count(1)
async def serve(reader, writer):
    while await reader.readline():
        await asyncio.sleep(0.001)
        writer.write(b'%d\n' % await asyncio.to_thread(next, numbers))
async def main():
    await (await asyncio.start_server(serve, '$ADDRESS', $PORT)).serve_forever()
asyncio.run(main())
END"#;

const NODE: &str = r#"exec node -e "let n = 0
require('http').createServer({ keepAliveTimeout: 0 }, (_, answer) => answer.end(String(++n))).listen($PORT, '$ADDRESS')""#;

const JAVA: &str = r#"cat > Counter.java <<END
public class Counter {
    public static void main(String[] words) throws Exception {
        java.net.InetAddress.getLocalHost();
        var count = new java.util.concurrent.atomic.AtomicLong();
        var server = com.sun.net.httpserver.HttpServer.create(new java.net.InetSocketAddress("$ADDRESS", $PORT), 0);
        server.setExecutor(java.util.concurrent.Executors.newFixedThreadPool(4));
        server.createContext("/count", exchange -> {
            byte[] said = Long.toString(count.incrementAndGet()).getBytes();
            exchange.sendResponseHeaders(200, said.length);
            exchange.getResponseBody().write(said);
            exchange.close();
        });
        server.start();
    }
}
END
set -- /usr/lib/jvm/*/bin/java
exec $1 -Dsun.net.httpserver.nodelay=true Counter.java"#;

pub const POSTGRES: &str = r#"export TZ=UTC PATH=$PATH:$(echo /usr/lib/postgresql/*/bin)
initdb -D data -A trust --no-sync --locale=C
echo 'host all all all trust' >> data/pg_hba.conf
exec postgres -D data -h $ADDRESS -p $PORT -k /tmp"#;

const ZOOKEEPER: &str = r#"
printf '%s\n' dataDir=/tmp/zk clientPortAddress=$ADDRESS clientPort=$PORT admin.enableServer=false > zoo.cfg
set -- /usr/lib/jvm/*/bin/java
exec $1 -Xmx256m -cp /etc/zookeeper/conf_example:/usr/share/java/zookeeper.jar \
    org.apache.zookeeper.server.quorum.QuorumPeerMain /tmp/zoo.cfg"#;

/// Encodes a length-prefixed string in Jute, ZooKeeper's serialization format.
fn jute(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes()[..], bytes].concat()
}

/// Sends a request whose response is a line with a number.
pub fn request_number(connection: &mut Connection, request: &str) -> Option<u64> {
    connection.send(request.as_bytes())?;
    connection.read_line()?.trim_start_matches(':').parse().ok()
}

pub fn log_in_to_postgres(connection: &mut Connection) -> Option<()> {
    connection.log_in()?;
    connection.query("create table if not exists n as select 0 as n").map(drop)
}

pub fn increment_in_postgres(connection: &mut Connection) -> Option<u64> {
    connection.query("update n set n = n + 1 returning n")?.parse().ok()
}

/// Publishes a NATS request, and returns its reply.
fn publish(connection: &mut Connection, subject: &str, text: &str) -> Option<String> {
    connection.send(format!("PUB {subject} reply {}\r\n{text}\r\n", text.len()).as_bytes())?;
    loop {
        match connection.read_line()?.split(' ').next()? {
            "MSG" => return connection.read_line(),
            "PING" => connection.send(b"PONG\r\n")?,
            _ => {}
        }
    }
}

pub const SERVICES: &[Service] = &[
    Service {
        name: "redis",
        title: "redis, `appendfsync always`",
        packages: "redis-server",
        script: "exec redis-server --bind $ADDRESS --port $PORT --protected-mode no \
            --appendonly yes --appendfsync always",
        increment: |connection| request_number(connection, "INCR n\r\n"),
        ..HTTP
    },
    Service {
        name: "memcached",
        title: "memcached, 4 threads",
        packages: "memcached",
        script: "exec memcached -t 4 -l $ADDRESS -p $PORT",
        handshake: |connection| {
            connection.send(b"add n 0 0 1\r\n0\r\n")?;
            connection.read_line().map(drop)
        },
        increment: |connection| request_number(connection, "incr n 1\r\n"),
        ..HTTP
    },
    Service {
        name: "nginx",
        title: "nginx, 2 workers",
        packages: "nginx",
        user: "0:0",
        script: NGINX,
        background: background::download,
        ..HTTP
    },
    Service {
        name: "etcd",
        title: "etcd (Go)",
        packages: "etcd-server",
        script: "exec etcd --listen-peer-urls http://127.0.0.1:0 \
            --listen-client-urls http://$ADDRESS:$PORT --advertise-client-urls http://$ADDRESS:$PORT",
        handshake: |connection| connection.http("POST /v3/kv/put", r#"{"key": "bg=="}"#).map(drop),
        // Every write increments the key's version.
        increment: |connection| {
            let response = connection.http("POST /v3/kv/put", r#"{"key": "bg==", "prev_kv": true}"#)?;
            number_after(&response, "\"version\"")
        },
        background: background::lease_and_watch,
        ..HTTP
    },
    Service {
        name: "nats",
        title: "NATS (Go), a stream in files",
        packages: "nats-server",
        script: "exec nats-server -a $ADDRESS -p $PORT --jetstream --store_dir /tmp",
        handshake: |connection| {
            connection.send(b"CONNECT {\"verbose\": false}\r\nSUB reply 1\r\n")?;
            publish(connection, "$JS.API.STREAM.CREATE.n", r#"{"name": "n"}"#).map(drop)
        },
        increment: |connection| number_after(publish(connection, "n", "more")?.as_bytes(), "\"seq\""),
        ..HTTP
    },
    Service {
        name: "sqlite",
        title: "sqlite3, behind socat",
        packages: "sqlite3,socat",
        script: "sqlite3 db 'create table n (n integer primary key)'; \
            exec socat TCP4-LISTEN:$PORT,bind=$ADDRESS,fork 'EXEC:sqlite3 db'",
        increment: |connection| request_number(connection, "insert into n values (null); select count(*) from n;\n"),
        ..HTTP
    },
    Service { name: "threads", title: "python3: `http.server`, threads", packages: "python3", script: THREADS, ..HTTP },
    Service {
        name: "asyncio",
        title: "python3: `asyncio`",
        packages: "python3",
        script: ASYNCIO,
        increment: |connection| request_number(connection, "more\n"),
        ..HTTP
    },
    Service { name: "node", title: "Node.js", packages: "nodejs", script: NODE, ..HTTP },
    Service {
        name: "postgres",
        title: "PostgreSQL, `initdb` first",
        packages: "postgresql",
        script: POSTGRES,
        handshake: log_in_to_postgres,
        increment: increment_in_postgres,
        background: background::pgbench,
        ..HTTP
    },
    Service {
        name: "java",
        title: "OpenJDK: an HTTP server, from source",
        packages: "default-jdk-headless",
        script: JAVA,
        ..HTTP
    },
    Service {
        name: "zookeeper",
        title: "OpenJDK: ZooKeeper",
        packages: "zookeeper",
        script: ZOOKEEPER,
        handshake: |connection| {
            let hello = [&[0; 12][..], &30_000u32.to_be_bytes(), &[0; 8], &jute(&[0; 16])].concat();
            connection.send(&jute(&hello))?;
            // ZooKeeper ignores a connection that arrives before its database is loaded, also on Linux.
            connection.wait_readable(10)?;
            let len = connection.read_bytes(4)?;
            connection.read_bytes(u32::from_be_bytes(len.try_into().ok()?) as usize).map(drop)
        },
        // Creates a sequential znode, whose name ends with a counter.
        increment: |connection| {
            let access = [&1u32.to_be_bytes()[..], &31u32.to_be_bytes(), &jute(b"world"), &jute(b"anyone")];
            let call = [0, 0, 0, 1, 0, 0, 0, 1];
            let flags = 2u32.to_be_bytes();
            let create = [&call[..], &jute(b"/n"), &jute(b""), &access.concat(), &flags].concat();
            connection.send(&jute(&create))?;
            let len = connection.read_bytes(4)?;
            let response = connection.read_bytes(u32::from_be_bytes(len.try_into().ok()?) as usize)?;
            String::from_utf8(response.get(22..)?.to_vec()).ok()?.parse::<u64>().ok().map(|n| n + 1)
        },
        ..HTTP
    },
];
