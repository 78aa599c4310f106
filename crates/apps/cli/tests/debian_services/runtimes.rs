//! Services on runtimes that generate code, with their default flags. Their background clients keep that code busy.

use super::connection::{Connection, number_after};
use super::load::LoadState;
use super::services::{HTTP, POSTGRES, Service, increment_in_postgres, log_in_to_postgres};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The pause after each request of a background client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(30);
/// What the pages `/work` compute: the total length of the numbers below 200,000.
const WORK_RESULT: &[u8] = b"1088890";

const TOMCAT: &str = r#"mkdir -p webapps/ROOT conf; cp /usr/share/tomcat10/etc/web.xml conf
cat > conf/server.xml <<END
<Server port="-1"><Service name="test">
    <Connector address="$ADDRESS" port="$PORT" maxKeepAliveRequests="-1" keepAliveTimeout="-1"/>
    <Engine name="test" defaultHost="test"><Host name="test"/></Engine>
</Service></Server>
END
echo '<%! java.util.concurrent.atomic.AtomicLong n = new java.util.concurrent.atomic.AtomicLong(); %><%= n.incrementAndGet() %>' \
    > webapps/ROOT/count.jsp
echo -n '<% long sum = 0; for (int n = 0; n < 200000; n++) sum += Integer.toString(n).length(); %><%= sum %>' \
    > webapps/ROOT/work.jsp
set -- /usr/lib/jvm/*/bin/java; home=/usr/share/tomcat10
exec $1 -Dcatalina.home=$home -Dcatalina.base=/tmp -cp $home/bin/bootstrap.jar:$home/bin/tomcat-juli.jar \
    org.apache.catalina.startup.Bootstrap start"#;

const EJABBERD: &str = r#"cat > ejabberd.yml <<END
hosts: [vm]
listen: [{ip: "$ADDRESS", port: $PORT, module: ejabberd_http, request_handlers: {/api: mod_http_api}}]
api_permissions: {everything: {who: all, what: "*"}}
modules: {mod_http_api: {}, mod_admin_extra: {}}
END
export EJABBERD_CONFIG_PATH=/tmp/ejabberd.yml EJABBERD_LOG_PATH=/tmp/ejabberd.log ERL_LIBS=/usr/lib/x86_64-linux-gnu
exec erl -noinput -sname ejabberd@localhost -mnesia dir '"/tmp/database"' -s ejabberd"#;

const DOTNET_PROJECT: &str = r#"<Project Sdk="Microsoft.NET.Sdk.Web"><PropertyGroup>
    <TargetFramework>net$(BundledNETCoreAppTargetFrameworkVersion)</TargetFramework>
    <ImplicitUsings>enable</ImplicitUsings><UseAppHost>false</UseAppHost><InvariantGlobalization>true</InvariantGlobalization>
</PropertyGroup></Project>"#;
const DOTNET_PROGRAM: &str = r#"var builder = WebApplication.CreateBuilder(args);
builder.Logging.SetMinimumLevel(LogLevel.Warning);
var app = builder.Build();
long count = 0;
app.MapGet("/count", () => Interlocked.Increment(ref count).ToString());
app.MapGet("/work", () => Enumerable.Range(0, 200000).Sum(n => n.ToString().Length).ToString());
app.Run();"#;
/// Builds the program, and copies the host's runtime beside it. The empty source keeps the build off the network.
const DOTNET_BUILD: &str = r#"mkdir empty; dotnet build --source empty --disable-build-servers -c Release -o files
runtime=$(dotnet --list-runtimes | sed -n 's,.*\[\(.*\)/shared/.*,\1,p' | head -n 1)
cp -rL "$runtime/dotnet" "$runtime/host" "$runtime/shared" files"#;

/// Debian has no .NET, so this takes the host's.
fn build_dotnet_server(dir: &Path) -> PathBuf {
    pollux_testing::require!("dotnet");
    let project = dir.join("project");
    std::fs::create_dir(&project).expect("create a directory");
    std::fs::write(project.join("server.csproj"), DOTNET_PROJECT).expect("write the project");
    std::fs::write(project.join("Program.cs"), DOTNET_PROGRAM).expect("write the program");
    let output = Command::new("sh").args(["-ec", DOTNET_BUILD]).current_dir(&project).output().expect("run sh");
    assert!(output.status.success(), "{output:?}");
    project.join("files")
}

/// Repeats `request` on one connection until the fault has happened, and once more.
fn repeat_until_fault(load: &LoadState, mut request: impl FnMut()) -> String {
    let mut count = 0;
    loop {
        let is_last = count > 0 && load.allow_fault();
        request();
        count += 1;
        if is_last {
            return format!("{count} computations");
        }
        std::thread::sleep(REQUEST_INTERVAL);
    }
}

fn request_work(load: &LoadState, request: &str) -> String {
    let mut connection = Connection::open(load.address).expect("connect to the service");
    repeat_until_fault(load, || assert_eq!(connection.http(request, "").as_deref(), Some(WORK_RESULT)))
}

/// Runs a query that the backend and its parallel workers each compile with LLVM.
fn query_with_jit(load: &LoadState) -> String {
    const QUERY: &str = "select sum(n % 7) from numbers where n % 3 = 0";
    let mut connection = Connection::open(load.address).expect("connect to the service");
    connection.log_in().expect("log in to PostgreSQL");
    let mut query = |text: &str| connection.query(text).expect("receive a response");
    query("create table numbers as select generate_series(1, 210000) as n");
    query("set jit_above_cost = 0; set parallel_setup_cost = 0; set min_parallel_table_scan_size = 0");
    let plan = query(&format!("explain (analyze, format json) {QUERY}"));
    assert!(plan.contains("\"JIT\"") && plan.contains("Workers Launched"), "{plan}");
    repeat_until_fault(load, || assert_eq!(query(QUERY), "210000"))
}

/// Registers a user, and returns the number of users.
fn register_user(connection: &mut Connection) -> Option<u64> {
    let count = |connection: &mut Connection| {
        number_after(&connection.http("POST /api/stats", r#"{"name": "registeredusers"}"#)?, "")
    };
    let user = format!(r#"{{"user": "user{}", "host": "vm", "password": "secret"}}"#, count(connection)?);
    connection.http("POST /api/register", &user)?;
    count(connection)
}

pub const RUNTIMES: &[Service] = &[
    Service {
        name: "tomcat",
        title: "Tomcat",
        packages: "tomcat10",
        script: TOMCAT,
        increment: |connection| number_after(&connection.http("GET /count.jsp", "")?, ""),
        background: |load| request_work(load, "GET /work.jsp"),
        ..HTTP
    },
    Service {
        name: "dotnet",
        title: "ASP.NET Core",
        packages: "libstdc++6",
        build_files: Some(build_dotnet_server),
        script: "exec /files/dotnet /files/server.dll --urls http://$ADDRESS:$PORT",
        background: |load| request_work(load, "GET /work"),
        ..HTTP
    },
    Service {
        name: "ejabberd",
        title: "ejabberd",
        packages: "ejabberd",
        script: EJABBERD,
        increment: register_user,
        ..HTTP
    },
    Service {
        name: "postgres-jit",
        title: "PostgreSQL with its JIT compiler",
        packages: "postgresql",
        script: POSTGRES,
        handshake: log_in_to_postgres,
        increment: increment_in_postgres,
        background: query_with_jit,
        ..HTTP
    },
];
