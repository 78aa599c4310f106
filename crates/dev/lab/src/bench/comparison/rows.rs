//! The programs that are measured, their loads, and the targets.
//!
//! Every server listens on [`PORT`]. One that stores data has it in `/data`, and syncs it as it does by default. Client
//! scripts get `$HOST` and `$PORT`, and a load also gets the number of requests or of seconds, `$N`. It may print lines
//! `NAME VALUE` with the figures that it has measured: `requests`, `rate` for requests per second, `p50_us` and `p99_us`.

use super::environment::CpuLayout;

/// The port that the scripts name.
pub const PORT: u16 = 8000;

/// The Debian packages of the one root file system from which servers and clients are taken.
const PACKAGES: &str = "postgresql,mariadb-server,redis-server,gunicorn,apache2,libapache2-mod-php,postfix,\
                            nginx-light,memcached,sqlite3,wrk,nodejs,golang-go,default-jdk-headless,tomcat10,\
                            xz-utils,make,gcc,libc6-dev";

/// Returns the packages for `rows`. All of them take many minutes to install, which a check of Redis does not need.
pub fn packages(rows: &[&Row]) -> &'static str {
    if rows.iter().all(|row| row.program.paths == REDIS.paths) { "redis-server" } else { PACKAGES }
}

/// Returns the rows with `names`, or all if there is no name.
pub fn select(names: &[String]) -> Vec<&'static Row> {
    ROWS.iter().filter(|row| names.is_empty() || names.iter().any(|name| name == row.name)).collect()
}

/// A server program. The scripts are for `sh -e`.
pub struct Program {
    /// The paths of its root file system, apart from libraries, `/etc` and a shell. Patterns are expanded.
    pub paths: &'static str,
    /// A source file, which `build` finds in `$SOURCE`.
    pub source: &'static str,
    /// Runs once in an empty directory of the Debian root. What it leaves there is copied into the program's root.
    pub build: &'static str,
    /// Runs once on the host's kernel, in that root, and creates configuration and data.
    pub setup: &'static str,
    pub start: &'static str,
    /// A client script that succeeds once the server is ready.
    pub probe: &'static str,
    pub standby: Option<StandbyScripts>,
}

/// What runs before [`Program::start`] in two containers, so that one is the synchronous standby of the other.
pub struct StandbyScripts {
    pub primary: &'static str,
    /// `$SERVER` is the primary's address.
    pub standby: &'static str,
}

/// See `jobs.c`. `$MIB` is the row's [`Row::resident_mib`].
const JOBS: Program =
    Program { paths: "", source: "", build: "", setup: "", start: "exec /jobs $MIB", probe: "", standby: None };

const SQLITE: Program = Program {
    paths: "/usr/bin/sqlite3 /usr/bin/yes /usr/bin/head",
    setup: r#"sqlite3 /tmp/db 'create table t (n integer primary key, b); create index i on t (b)'
        echo 'yes "insert into t values (null, randomblob(100));" | head -n $1 | sqlite3 -bail /data/db' > /sqlite.sh"#,
    start: "cp /tmp/db /data/db; exec /jobs $MIB",
    ..JOBS
};

const POSTGRES: Program = Program {
    paths: "/usr/lib/postgresql/*/bin/postgres /usr/lib/postgresql/*/bin/initdb /usr/lib/postgresql/*/bin/pg_ctl \
            /usr/lib/postgresql/*/bin/pgbench /usr/lib/postgresql/*/lib/plpgsql.so \
            /usr/lib/postgresql/*/lib/libpqwalreceiver.so /usr/lib/postgresql/*/lib/dict_snowball.so \
            /usr/share/postgresql /usr/share/zoneinfo",
    setup: "bin=$(echo /usr/lib/postgresql/*/bin)
        as postgres $bin/initdb -D /tmp/data -A trust --no-sync --locale=C --wal-segsize=4
        printf 'host %s all all trust\\n' all replication >> /tmp/data/pg_hba.conf
        as postgres $bin/pg_ctl -D /tmp/data -o '-k /tmp' -w start
        as postgres $bin/pgbench -h /tmp -i -s 4 -q
        as postgres $bin/pg_ctl -D /tmp/data -w stop",
    start: "cp -a /tmp/data /data/pg
        as postgres /usr/lib/postgresql/*/bin/postgres -D /data/pg -h 0.0.0.0 -p 8000 -k /tmp",
    // The commit waits for the standby, if there is one.
    probe: "/usr/lib/postgresql/*/bin/psql -Xq -h $HOST -p $PORT -U postgres -c 'create temporary table probe ()'",
    standby: Some(StandbyScripts {
        primary: r#"echo "synchronous_standby_names = '*'" >> /tmp/data/postgresql.conf"#,
        standby: r#"printf '%s\n' "primary_conninfo = 'host=$SERVER port=8000 user=postgres'" \
            'wal_retrieve_retry_interval = 100' >> /tmp/data/postgresql.conf; : > /tmp/data/standby.signal"#,
    }),
    ..JOBS
};

const MARIADB: Program = Program {
    paths: "/usr/sbin/mariadbd /usr/share/mariadb /var/lib/mysql",
    setup: r#"printf '%s;\n' 'create database b' 'create table b.t (n serial, v int)' \
        "create user b identified by 'b'" 'grant all on b.* to b' > /init.sql"#,
    start: "cp -a /var/lib/mysql /data/mysql
        exec mariadbd --no-defaults --user=mysql --datadir=/data/mysql --socket=/tmp/socket --port=8000 \
            --skip-name-resolve --init-file=/init.sql",
    probe: "sql -e 'select 1'",
    ..JOBS
};

const REDIS: Program = Program {
    paths: "/usr/bin/redis-server",
    setup: "",
    start: "exec redis-server --port 8000 --protected-mode no --save '' --dir /data --appendonly yes \
            --enable-debug-command yes",
    probe: "redis-cli -e -h $HOST -p $PORT set key:__rand_int__ abc",
    ..JOBS
};

const HTTP_PROBE: &str = "http -n 1";

const GUNICORN: Program = Program {
    paths: "/usr/bin/gunicorn /usr/bin/python3* /usr/lib/python3*",
    setup: r#"printf '%s\n' 'import json' 'def app(environ, start):' \
        '    start("200 OK", [("Content-Type", "application/json")])' \
        '    return [json.dumps({"squares": [n * n for n in range(50)]}).encode()]' > /tmp/app.py"#,
    start: "exec gunicorn -w 3 -b 0.0.0.0:8000 --chdir /tmp app:app",
    probe: HTTP_PROBE,
    ..JOBS
};

const APACHE: Program = Program {
    paths: "/usr/sbin/apache2 /usr/lib/apache2/modules/libphp* /usr/lib/apache2/modules/mod_mpm_prefork.so \
            /usr/lib/apache2/modules/mod_authz_core.so /usr/share/zoneinfo",
    setup: r#"mkdir /www; rm -r /etc/php; cd /usr/lib/apache2/modules
        echo '<?php echo json_encode(array_map(fn($n) => $n * $n, range(0, 49)));' > /www/page
        printf '%s\n' "LoadModule mpm_prefork_module $PWD/mod_mpm_prefork.so" "LoadModule php_module $(echo $PWD/libphp*)" \
            "LoadModule authz_core_module $PWD/mod_authz_core.so" 'Listen 0.0.0.0:8000' 'ServerName bench' 'User www-data' \
            'Group www-data' 'PidFile /tmp/pid' 'ErrorLog /tmp/log' 'DocumentRoot /www' \
            'SetHandler application/x-httpd-php' > /apache.conf"#,
    start: "exec apache2 -f /apache.conf -DFOREGROUND",
    probe: HTTP_PROBE,
    ..JOBS
};

const POSTFIX: Program = Program {
    paths: "/usr/lib/postfix /usr/sbin/postconf /var/spool/postfix /var/lib/postfix",
    setup: "printf '%s\n' compatibility_level=3.9 myhostname=bench.test mynetworks=0.0.0.0/0 inet_protocols=ipv4 \
            default_transport=discard smtpd_peername_lookup=no in_flow_delay=0 alias_maps= \
            queue_directory=/data/queue > /etc/postfix/main.cf
        postconf -MX smtp/inet; postconf -M '8000/inet=8000 inet n - n - - smtpd'; postconf -F '*/*/chroot=n'
        cd /var/spool/postfix; queues='private public incoming active deferred defer bounce flush hold trace maildrop'
        mkdir -p pid $queues; chown postfix $queues /var/lib/postfix",
    start: "cp -a /var/spool/postfix /data/queue; /usr/lib/postfix/sbin/master -d; exit",
    probe: "mail -m 1",
    ..JOBS
};

const NGINX: Program = Program {
    paths: "/usr/sbin/nginx /var/lib/nginx /var/log/nginx /usr/bin/head",
    setup: "mkdir /www; head -c 4096 /usr/sbin/nginx > /www/page
        echo 'daemon off; worker_processes 2; user www-data; pid /tmp/pid; events {}
            http { access_log off; server { listen 8000; root /www; } }' > /nginx.conf",
    start: "exec nginx -c /nginx.conf",
    probe: HTTP_PROBE,
    ..JOBS
};

const MEMCACHED: Program =
    Program { paths: "/usr/bin/memcached", start: "exec memcached -u daemon -t 4 -p 8000", ..JOBS };

const NODE: Program = Program {
    paths: "/usr/bin/node /usr/share/nodejs",
    setup: r#"echo 'require("http").createServer((request, response) => {
            response.setHeader("Content-Type", "application/json");
            response.end(JSON.stringify({ squares: Array.from({ length: 50 }, (_, n) => n * n) }));
        }).listen(8000, "0.0.0.0")' > /json.js"#,
    start: "exec node /json.js",
    probe: HTTP_PROBE,
    ..JOBS
};

const GO: Program = Program {
    source: include_str!("json.go"),
    build: r#"printf %s "$SOURCE" > json.go; CGO_ENABLED=0 GOCACHE=$PWD/cache go build json.go; rm -r cache"#,
    start: "exec /json",
    probe: HTTP_PROBE,
    ..JOBS
};

const JAVA: Program = Program {
    paths: "/usr/lib/jvm/java-??-*/bin/java /usr/lib/jvm/java-??-*/lib /usr/lib/jvm/java-??-*/conf",
    source: include_str!("Json.java"),
    build: r#"printf %s "$SOURCE" > Json.java; javac Json.java"#,
    start: "exec /usr/lib/jvm/java-??-*/bin/java -cp / Json",
    probe: HTTP_PROBE,
    ..JOBS
};

/// The page is a JSP, which Tomcat compiles into a servlet at the first request.
const TOMCAT: Program = Program {
    paths: "/usr/lib/jvm/java-??-*/bin/java /usr/lib/jvm/java-??-*/lib /usr/lib/jvm/java-??-*/conf \
            /usr/share/tomcat10 /usr/share/java",
    setup: r#"mkdir -p /tomcat/webapps/ROOT /tomcat/conf; cp /etc/tomcat10/web.xml /tomcat/conf
        echo '<Server port="-1"><Service name="bench"><Connector address="0.0.0.0" port="8000"/>
            <Engine name="bench" defaultHost="bench"><Host name="bench"/></Engine></Service></Server>' \
            > /tomcat/conf/server.xml
        echo '<%@ page contentType="application/json" session="false" %>{"squares":[0<%
            for (int n = 1; n < 50; n++) out.print("," + n * n); %>]}' > /tomcat/webapps/ROOT/page.jsp"#,
    start: "home=/usr/share/tomcat10
        exec /usr/lib/jvm/java-??-*/bin/java -Dcatalina.home=$home -Dcatalina.base=/tomcat \
            -cp $home/bin/bootstrap.jar:$home/bin/tomcat-juli.jar org.apache.catalina.startup.Bootstrap start",
    probe: "PAGE=page.jsp http -n 1",
    ..JOBS
};

const XZ: Program = Program {
    paths: "/usr/bin/xz /usr/bin/head",
    build: "cat /usr/lib/postgresql/*/bin/postgres /usr/sbin/mariadbd > input",
    setup: "echo 'head -c $(($1 * 256))K /input | xz -T2 --block-size=1MiB > /dev/null' > /xz.sh",
    ..JOBS
};

const MAKE: Program = Program {
    paths: "/usr/bin/make /usr/bin/seq /usr/bin/gcc* /usr/bin/as /usr/bin/*-gnu-gcc* /usr/bin/*-gnu-as /usr/include \
            /usr/libexec/gcc/*/*/cc1 /usr/lib/gcc/*/*/include /usr/lib/linux",
    source: include_str!("jobs.c"),
    build: r#"printf %s "$SOURCE" > source.c"#,
    setup: r#"echo '%.o: /source.c; gcc -O2 -c $< -o $@' > /Makefile
        echo 'make -rsB -j2 -f /Makefile $(seq -f %.0f.o $1)' > /make.sh"#,
    ..JOBS
};

const JAVA_TREES: Program = Program {
    paths: JAVA.paths,
    source: include_str!("Trees.java"),
    build: r#"printf %s "$SOURCE" > Trees.java; javac Trees.java"#,
    setup: "echo '/usr/lib/jvm/java-??-*/bin/java -XX:+UseG1GC -Xms256m -Xmx256m -cp / Trees $1' > /trees.sh",
    ..JOBS
};

const GO_TREES: Program = Program {
    source: include_str!("trees.go"),
    build: r#"printf %s "$SOURCE" > trees.go; CGO_ENABLED=0 GOCACHE=$PWD/cache go build trees.go; rm -r cache"#,
    setup: "echo '/trees $1' > /trees.sh",
    ..JOBS
};

const BUSY: Program = Program {
    source: crate::measure::BUSY_SOURCE,
    build: r#"printf %s "$SOURCE" | gcc -O2 -static -pthread -x c -o busy -"#,
    start: "exec /busy 8000",
    ..JOBS
};

/// Shell functions for a program's scripts.
pub const SERVER_FUNCTIONS: &str = r#"export PATH=/usr/sbin:/usr/bin HOME=/tmp LC_ALL=C; cd /tmp
as() { user=$1; shift; setpriv --reuid $user --regid $user --clear-groups "$@"; }"#;

/// Shell functions for client scripts, which bash runs.
///
/// The timer of pgbench includes the time in which its clients connect, which can exceed a sample's. The function
/// therefore sends the timer's signal itself, `$N` seconds after the first transactions have appeared in the log.
pub const CLIENT_FUNCTIONS: &str = r#"export PATH=/usr/sbin:/usr/bin LC_ALL=C PAGE=page; set -o pipefail
job() { exec 3<>/dev/tcp/$HOST/$PORT; echo "$1 $N" >&3; [ "$(tail -c 3 <&3 | tr -d '\0')" = ok ]; }
get() { redis-benchmark -h $HOST -p $PORT -q -t get -n $N "$@"; }
set_get() { redis-benchmark -h $HOST -p $PORT --csv -t set,get -n $((N / 2)) "$@" |
    awk -F '"' 'NR > 1 && $14 * 1000 > worst { worst = $14 * 1000 } END { print "p99_us", worst }'; }
pgbench() { log=/tmp/pgbench.$$
    /usr/lib/postgresql/*/bin/pgbench -h $HOST -p $PORT -U postgres -n -c 4 -T 3600 -l --log-prefix $log "$@" postgres \
        > $log-report &
    until [ -s $log.$! ]; do kill -0 $!; sleep 0.05; done; sleep $N; kill -ALRM $!; wait $!
    awk '/actually processed/ { print "requests", $6 } /^tps/ { print "rate", $3 }' $log-report
    cut -d ' ' -f 3 $log.* | sort -n | awk '{ us[NR] = $1 }
        END { print "p50_us", us[int(NR / 2) + 1]; print "p99_us", us[int(NR * 0.99) + 1] }'; rm $log.* $log-report; }
json() { wrk -t 1 -c 16 -d $N --timeout 20 --latency http://$HOST:$PORT/$PAGE |
    awk '/Non-2xx|Socket errors/ { print > "/dev/stderr"; exit 1 } /requests in/ { print "requests", $1 }
        /^Requests/ { print "rate", $2 } $1 == "99%" { print "p99_us", $2 * ($2 ~ /us/ ? 1 : $2 ~ /ms/ ? 1e3 : 1e6) }'; }
sql() { mariadb --no-defaults --skip-ssl -h $HOST -P $PORT -u b -pb b "$@"; }
mail() { smtp-source -f a@bench.test -t b@example.test -l 1000 "$@" $HOST:$PORT; }
http() { out=$(ab -q "$@" http://$HOST:$PORT/$PAGE); [[ $out =~ Failed\ requests:\ +0 && $out != *Non-2xx* ]]; }"#;

/// What a row measures.
#[derive(Clone, Copy)]
pub enum Load {
    /// Requests per second of a client script. `$N` is a multiple of 16, raised until the script runs long enough.
    Script(&'static str),
    /// The same with a fixed `$N`, and without a warm-up.
    Fixed(&'static str, u64),
    /// The `rate` that a script prints, which runs for `$N` seconds. It starts when the server has had this load for so
    /// many seconds. If the previous row has had the same program and script, its server continues.
    Timed(&'static str, u64),
    /// The median response time in ms that a script prints, which sends at a fixed rate for `$N` seconds.
    Paced(&'static str),
    /// Requests per second of so many clients, which each send this request and wait for a line.
    Clients(usize, &'static str),
    /// This percentile of the response time of one such client, in ms.
    Latency(f64, &'static str),
    /// The 99th percentile of the intervals of the job `tick` after its first second, in ms.
    Ticks,
    /// The CPU use without clients, in percent of a core, of the busier replica.
    Idle,
    /// The seconds that it takes to add a backup.
    Join,
    /// The seconds from a second start, for which the hosts have the image, to the first response.
    Start,
    /// The MiB of the program or of its primary, while this script runs.
    Memory(&'static str),
}

/// One measurement.
#[derive(Clone, Copy)]
pub struct Row {
    /// The value for `--only`.
    pub name: &'static str,
    pub title: &'static str,
    pub program: &'static Program,
    pub load: Load,
    /// A client script that runs once before the load.
    pub prepare: &'static str,
    /// A client script that runs beside the load.
    pub background: &'static str,
    /// The memory that [`JOBS`] fills.
    pub resident_mib: u32,
    /// The number of CPUs of the workload, and of the program on Linux.
    pub cpus: u32,
    /// What is added to each round trip between the hosts, in µs.
    pub round_trip_us: u64,
}

const fn row(name: &'static str, title: &'static str, program: &'static Program, load: Load) -> Row {
    Row { name, title, program, load, prepare: "", background: "", resident_mib: 0, cpus: 1, round_trip_us: 0 }
}

const fn on_two_cpus(row: Row) -> Row {
    Row { cpus: 2, ..row }
}

const fn distant(round_trip_us: u64, row: Row) -> Row {
    Row { round_trip_us, ..row }
}

impl Row {
    /// Returns whether the server's host has enough CPUs.
    pub fn fits(&self, layout: CpuLayout) -> bool {
        self.cpus as usize <= layout.server_cpu_count()
    }

    /// Returns whether the value is a rate, which the report divides by the kernel's.
    pub fn is_speed(&self) -> bool {
        matches!(self.load, Script(_) | Fixed(..) | Timed(..) | Clients(..))
    }

    /// Returns whether the server works only during a sample, so that other servers can have theirs in between.
    pub fn can_interleave(&self) -> bool {
        self.background.is_empty() && !matches!(self.load, Ticks | Start | Join | Memory(_))
    }

    /// Returns whether this row is measured on the server of `previous`, whose load is a part of its warm-up.
    pub fn continues(&self, previous: &Self) -> bool {
        let (Timed(script, _), Timed(previous_script, _)) = (self.load, previous.load) else { return false };
        script == previous_script && self.cpus == previous.cpus && self.program.start == previous.program.start
    }
}

use Load::{Clients, Fixed, Idle, Join, Latency, Memory, Paced, Script, Start, Ticks, Timed};

const LARGE_VALUE: &str = "redis-benchmark -h $HOST -p $PORT -q -t set -d 60000 -n 1 -c 1";
const INSERTS: &str = "seq -f 'insert into t (v) values (%.0f);' $N | sql";
const PARALLEL_QUERIES: &str = "seq -f 'select sum(hashtext(filler || aid)) + %.0f from pgbench_accounts;' $N |
    PGOPTIONS='-c max_parallel_workers_per_gather=1 -c parallel_setup_cost=0 -c jit=off' \
    /usr/lib/postgresql/*/bin/psql -Xq -v ON_ERROR_STOP=1 -h $HOST -p $PORT -U postgres";
const GIBIBYTE: &str = "redis-cli -e -h $HOST -p $PORT debug populate 1000000 key 1000";
const MODERATE_LOAD: Load = Paced("pgbench -S -c 16 -R 1000");
const SET: &str = "SET key:1 abc\r\n";
const PING: &str = "PING\r\n";

#[rustfmt::skip]
pub const ROWS: &[Row] = &[
    row("token", "4 processes pass a token and write 100 pages each turn", &JOBS, Script("job token")),
    row("fork", "`fork`", &JOBS, Script("job fork")),
    row("exec", "`fork` and `exec`", &JOBS, Script("job exec")),
    row("pgbench", "pgbench, 4 clients", &POSTGRES, Timed("pgbench", 2)),
    row("pgbench-select", "read-only pgbench, 4 clients", &POSTGRES, Timed("pgbench -S", 2)),
    row("pgbench-32", "pgbench `-N`, 32 clients", &POSTGRES, Timed("pgbench -N -c 32", 2)),
    row("node", "Node.js, JSON over HTTP, 16 clients", &NODE, Timed("json", 3)),
    row("go", "Go, the same", &GO, Timed("json", 1)),
    row("java", "Java, the same, after 5 s of load", &JAVA, Timed("json", 5)),
    row("java-warm", "the same after 45 s", &JAVA, Timed("json", 45)),
    row("tomcat", "Tomcat, the same, after 30 s", &TOMCAT, Timed("PAGE=page.jsp json", 30)),
    row("gunicorn", "gunicorn, 3 workers, 4 clients", &GUNICORN, Script("http -c 4 -n $N")),
    row("apache", "Apache with PHP, 4 clients", &APACHE, Script("http -k -c 4 -n $N")),
    row("postfix", "Postfix, 4 clients", &POSTFIX, Script("mail -s 4 -m $N")),
    row("redis-1", "Redis, `SET` and `GET`, 1 client", &REDIS, Script("set_get -c 1")),
    row("redis-50", "Redis, `SET` and `GET`, 50 clients", &REDIS, Script("set_get -c 50")),
    row("redis-pipelined", "Redis, 50 clients, 16 pipelined", &REDIS, Script("set_get -c 50 -P 16")),
    Row { prepare: LARGE_VALUE,
        ..row("redis-60k", "Redis, `GET`, 1 client, values of 60 KB", &REDIS, Script("get -c 1")) },
    Row { background: "while sql -e 'select benchmark(20000000, md5(1))'; do :; done",
        ..row("mariadb", "MariaDB inserts beside a computing query", &MARIADB, Script(INSERTS)) },
    Row { resident_mib: 200,
        ..row("sleeps", "200 sleeps of 2 ms beside a spinning thread, 200 MB", &JOBS, Fixed("job sleep", 200)) },
    row("compute", "2 computing processes", &JOBS, Script("job compute")),
    row("download", "download (64 KiB)", &JOBS, Script("job download")),
    row("nginx", "nginx, 2 workers, 16 clients", &NGINX, Script("http -k -c 16 -n $N")),
    row("memcached", "memcached, 4 threads, 8 clients", &MEMCACHED, Clients(8, "set k 0 0 3\r\nabc\r\n")),
    row("sqlite", "SQLite, one insert in each transaction", &SQLITE, Script("job sqlite")),
    row("latency", "Redis, median response time, ms", &REDIS, Latency(50.0, PING)),
    row("moderate", "PostgreSQL at 1,000 queries per second, median, ms", &POSTGRES, MODERATE_LOAD),
    distant(200, row("moderate-0.2ms", "the same, 0.2 ms between the hosts", &POSTGRES, MODERATE_LOAD)),
    distant(1000, row("moderate-1ms", "the same, 1 ms between the hosts", &POSTGRES, MODERATE_LOAD)),
    distant(5000, row("moderate-5ms", "the same, 5 ms between the hosts", &POSTGRES, MODERATE_LOAD)),
    distant(200, row("redis-0.2ms", "Redis, 50 clients, 0.2 ms between the hosts", &REDIS, Script("set_get -c 50"))),
    distant(1000, row("redis-1ms", "Redis, 50 clients, 1 ms between the hosts", &REDIS, Script("set_get -c 50"))),
    distant(5000, row("redis-5ms", "Redis, 50 clients, 5 ms between the hosts", &REDIS, Script("set_get -c 50"))),
    Row { resident_mib: 700,
        ..row("timer", "10 ms timer beside a computing thread, 700 MB, p99, ms", &JOBS, Ticks) },
    Row { prepare: "redis-cli -e -h $HOST -p $PORT debug populate 1000000",
        background: "while redis-cli -h $HOST -p $PORT bgsave; do sleep 0.05; done",
        ..row("bgsave", "Redis during `BGSAVE`, p99, ms", &REDIS, Latency(99.0, PING)) },
    row("start", "start of Node.js from a known image, to the first response, s", &NODE, Start),
    row("memory-node", "memory of Node.js, MiB", &NODE, Memory("json")),
    row("memory-java", "memory of Java, MiB", &JAVA, Memory("json")),
    row("memory-postgres", "memory of PostgreSQL, MiB", &POSTGRES, Memory("pgbench -S")),
    row("idle", "idle workload, % of a core on the busier host", &JOBS, Idle),
    Row { background: "mail -s 4 -m 100000000",
        ..row("join", "new backup for Postfix under full load, s", &POSTFIX, Join) },
    on_two_cpus(row("cpus-xz", "2 CPUs: `xz -T2`, per 256 KiB", &XZ, Script("job xz"))),
    on_two_cpus(row("cpus-query", "2 CPUs: a parallel PostgreSQL query", &POSTGRES, Script(PARALLEL_QUERIES))),
    on_two_cpus(row("cpus-make", "2 CPUs: `make -j2`, per file", &MAKE, Script("job make"))),
    on_two_cpus(row("cpus-java", "2 CPUs: Java allocates trees", &JAVA_TREES, Fixed("job trees", 8000))),
    on_two_cpus(row("cpus-java-long", "the same, four times as many", &JAVA_TREES, Fixed("job trees", 32000))),
    on_two_cpus(row("cpus-go", "2 CPUs: Go allocates trees", &GO_TREES, Script("job trees"))),
    on_two_cpus(row("cpus-busy", "2 CPUs: requests of 2 ms, 32 clients", &BUSY, Clients(32, PING))),
    row("busy", "the same with 1 CPU and `lockstep`", &BUSY, Clients(32, PING)),
    on_two_cpus(Row { prepare: "job read",
        ..row("cpus-read", "2 CPUs: two threads read a cached file, per MiB", &JOBS, Script("job read")) }),
    on_two_cpus(row("cpus-pgbench", "2 CPUs: pgbench, 4 clients", &POSTGRES, Timed("pgbench", 2))),
    on_two_cpus(row("cpus-redis", "2 CPUs: Redis, `SET` and `GET`, 50 clients", &REDIS, Script("set_get -c 50"))),
    on_two_cpus(row("cpus-http-go", "2 CPUs: Go, JSON over HTTP, 16 clients", &GO, Timed("json", 1))),
    on_two_cpus(row("cpus-http-java", "2 CPUs: Java, the same, after 5 s of load", &JAVA, Timed("json", 5))),
    on_two_cpus(row("cpus-gunicorn", "2 CPUs: gunicorn, 3 workers, 4 clients", &GUNICORN, Script("http -c 4 -n $N"))),
    on_two_cpus(row("cpus-nginx", "2 CPUs: nginx, 2 workers, 16 clients", &NGINX, Script("http -k -c 16 -n $N"))),
    on_two_cpus(Row { prepare: GIBIBYTE,
        ..row("cpus-latency", "2 CPUs: Redis with 1 GiB, median time of `SET`, ms", &REDIS, Latency(50.0, SET)) }),
    on_two_cpus(row("cpus-idle", "2 CPUs: idle workload, % of a core", &JOBS, Idle)),
];
