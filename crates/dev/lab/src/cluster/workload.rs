//! The workloads of the experiments, and how their clients reach them.

use anyhow::Result;
use clap::ValueEnum;
use pollux_demo::guest_files::DebianSource;
use std::path::Path;

const REDIS_COMMAND: &str = "/usr/bin/redis-server --dir /data --protected-mode no --appendonly yes --appendfsync always --enable-debug-command yes";
const POSTGRES_FILES: &str = "/usr/bin/bash /usr/bin/sh /usr/bin/locale /usr/share/postgresql /usr/share/zoneinfo \
    /usr/lib/postgresql/17/bin/initdb /usr/lib/postgresql/17/bin/postgres /usr/lib/postgresql/17/lib/plpgsql.so \
    /usr/lib/postgresql/17/lib/dict_snowball.so";
const POSTGRES_SCRIPT: &str = "export TZ=UTC PATH=$PATH:/usr/lib/postgresql/17/bin
[ -e /data/pg ] || { initdb -D /data/pg -A trust -U postgres --locale=C; echo 'host all all all trust' >> /data/pg/pg_hba.conf; }
exec postgres -D /data/pg -h 0.0.0.0 -k /tmp -c max_wal_size=64MB -c min_wal_size=32MB";

/// A program that acknowledges a write only when it is on the disk.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Service {
    /// Redis as a native workload with a volume
    Redis,
    /// PostgreSQL as a native workload with a volume
    Postgres,
    /// Redis in a RISC-V VM
    RedisVm,
}

impl Service {
    pub fn name(self) -> &'static str {
        match self {
            Self::Redis => "redis",
            Self::Postgres => "postgres",
            Self::RedisVm => "redis-vm",
        }
    }

    /// The port in the guest.
    pub fn port(self) -> u16 {
        match self {
            Self::Redis | Self::RedisVm => 6379,
            Self::Postgres => 5432,
        }
    }

    pub fn is_native(self) -> bool {
        self != Self::RedisVm
    }

    /// Returns the last arguments of `pollux run`. Builds the guest's files if they are not in the cache.
    fn machine_args(self) -> Result<Vec<String>> {
        let debian = DebianSource::default();
        match self {
            Self::Redis => {
                let root = debian.build_rootfs(&["redis-server"], &["/usr/bin/redis-server"])?;
                let mut args = vec![format!("--rootfs={}", root.display()), "--".into()];
                args.extend(REDIS_COMMAND.split(' ').map(String::from));
                Ok(args)
            }
            Self::Postgres => {
                let files: Vec<_> = POSTGRES_FILES.split(' ').collect();
                let root = debian.build_rootfs(&["postgresql"], &files)?;
                let mut args = vec![format!("--rootfs={}", root.display())];
                let rest = ["-u", "65534:65534", "--stop-signal", "SIGINT", "--", "bash", "-ec", POSTGRES_SCRIPT];
                args.extend(rest.map(String::from));
                Ok(args)
            }
            Self::RedisVm => Ok(crate::measure::image_args(&debian.build_with_redis()?)),
        }
    }
}

/// How clients reach a workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    FloatingAddress,
    /// A published port of a host that has no replicas.
    Gateway,
}

/// A workload that a [`super::deployment::Deployment`] starts.
#[derive(Clone, Debug)]
pub struct Workload {
    pub name: String,
    pub service: Service,
    pub access: Access,
    /// The size of a native workload's volume, such as `256M`.
    pub volume_size: String,
    /// Further flags of `pollux run`.
    pub flags: Vec<String>,
    machine_args: Vec<String>,
}

impl Workload {
    /// Returns a workload that is named after its service. This may have to download packages.
    pub fn prepare(service: Service, access: Access) -> Result<Self> {
        let machine_args = service.machine_args()?;
        Ok(Self {
            name: service.name().into(),
            service,
            access,
            volume_size: "256M".into(),
            flags: Vec::new(),
            machine_args,
        })
    }

    /// Gives a native workload this root file system instead of the few files that it needs.
    pub fn set_root(&mut self, root: &Path) {
        self.machine_args[0] = format!("--rootfs={}", root.display());
    }

    /// The name of a native workload's volume.
    pub fn volume_name(&self) -> String {
        format!("{}-data", self.name)
    }

    /// Returns the arguments of `pollux run -d`. `network_flag` gives access.
    pub fn run_args(&self, network_flag: String) -> Vec<String> {
        let mut args = vec![format!("--name={}", self.name), network_flag];
        if self.service.is_native() {
            args.push(format!("--volume={}:/data,size={}", self.volume_name(), self.volume_size));
        }
        args.extend_from_slice(&self.flags);
        args.extend_from_slice(&self.machine_args);
        args
    }
}
