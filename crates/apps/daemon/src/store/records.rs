//! The cluster's records in its shared store, as JSON: `hosts/NAME`, `reports/NAME`, `workloads/NAME` and `volumes/NAME`. A workload's record
//! is encrypted, except for its state. All records are authenticated ([`super::authenticated`]).
//!
//! Invariant: a record is written only by compare-and-swap on the revision that it was derived from. A request without
//! a response may have been applied, so the caller reads again.

use crate::store::authenticated::{is_forged, strip_tag};
use crate::store::record_key::RecordKey;
use crate::store::sizes::{MAX_RECORD_BYTES, disk_count};
use pollux_api::spec::{Disk, DiskMode, Machine, Restart};
use pollux_api::{Error, ErrorCode, Spec, TokenInfo};
use pollux_arbiter::Arbiter;
use pollux_arbiter::kv::{Entry, KvStore, WriteOutcome};
use pollux_cluster::{
    Attachment, ClusterView, DesiredState, EXTENDED_FORMAT, Host, HostName, HostReport, Observation, RECORD_FORMAT,
    RecordId, Requirements, RestartPolicy, VolumeRecord, WorkloadName, WorkloadState,
};
use pollux_replica::ErrorExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// Maximum number of attempts of a compare-and-swap.
pub(crate) const MAX_ATTEMPTS: u32 = 20;
const UNDECRYPTABLE: &str = "it is damaged, or this host has another record.key";

/// The shared store: a key-value store that also provides primary election.
pub trait Store:
    KvStore<Error: std::error::Error> + Arbiter<Error: std::error::Error> + Clone + Send + 'static
{
}

impl<S: KvStore<Error: std::error::Error> + Arbiter<Error: std::error::Error> + Clone + Send + 'static> Store for S {}

pub(crate) fn store_unavailable(error: impl std::error::Error + 'static) -> Error {
    store_unavailable_because(&error.to_string()).with_hint_of(&error)
}

pub(crate) fn store_unavailable_because(cause: &str) -> Error {
    Error::new(ErrorCode::StoreUnavailable, format!("cannot reach the cluster's store: {cause}"))
}

pub(crate) fn not_found(name: &str) -> Error {
    Error::new(ErrorCode::NotFound, format!("cannot find workload {name:?}")).hint("`pollux ls` lists the workloads")
}

/// The error of an `action`, such as "change db", that needs the content of a record which a newer version has written.
pub(crate) fn newer_record(action: &str, record: &str) -> Error {
    let message = format!("cannot {action}: a newer version of Pollux has written the record of {record}");
    Error::new(ErrorCode::Unsupported, message).hint("upgrade Pollux on this host")
}

/// Validates a workload name from a request, because it becomes part of keys and paths.
pub(crate) fn name(name: &str) -> Result<WorkloadName, Error> {
    pollux_arbiter::validate_name(name).map(|()| WorkloadName(name.into())).map_err(|_| not_found(name))
}

/// Milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// The start of the key of each [`VolumeRecord`].
pub(crate) const VOLUME_PREFIX: &str = "volumes/";

/// The start of the key of each [`TokenRecord`].
pub(crate) const TOKEN_PREFIX: &str = "tokens/";

/// The record of a token of the HTTP API.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TokenRecord {
    pub(crate) info: TokenInfo,
    /// The SHA-256 digest of the token.
    pub(crate) digest: Vec<u8>,
    /// The record is a revocation (`host::revocations`).
    pub(crate) is_revoked: bool,
    /// The Unix time of the token's creation.
    #[serde(default)]
    pub(crate) created_ms: u64,
    /// The revocation covers every token with this name that was created until `created_ms`.
    #[serde(default)]
    pub(crate) covers_name: bool,
    /// The token that has created this one, the one that has created that, and so on. A revocation of any covers it.
    #[serde(default)]
    pub(crate) ancestors: Vec<TokenId>,
}

/// The fields of a [`TokenRecord`] that a revocation can match.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TokenId {
    pub(crate) name: String,
    pub(crate) digest: Vec<u8>,
    pub(crate) created_ms: u64,
}

impl TokenRecord {
    /// Returns this token, followed by its ancestors.
    pub(crate) fn chain(&self) -> Vec<TokenId> {
        let mut chain =
            vec![TokenId { name: self.info.name.clone(), digest: self.digest.clone(), created_ms: self.created_ms }];
        chain.extend_from_slice(&self.ancestors);
        chain
    }

    fn decode(entry: &Entry, key: &RecordKey) -> Result<Self, String> {
        decode_encrypted(entry, key)
    }
}

/// The record of a workload.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct WorkloadRecord {
    /// A random number that distinguishes this workload's directories from those of an earlier one with its name.
    pub(crate) id: RecordId,
    /// Milliseconds since 1970.
    pub(crate) created_ms: u64,
    /// The desired state and the reconciler's decisions.
    #[serde(default)]
    pub(crate) state: WorkloadState,
    /// Relative paths name files in the workload's directory, which are the same on every host. Each volume has a name,
    /// and no `source`.
    pub(crate) spec: Spec,
    /// The size in bytes of each of those files.
    pub(crate) files: BTreeMap<PathBuf, u64>,
    /// The address on the cluster network.
    #[serde(default)]
    pub(crate) address: Option<std::net::Ipv4Addr>,
    /// The SHA-256 digest of each boot file, in hexadecimal.
    pub(crate) digests: BTreeMap<PathBuf, String>,
    /// What a rollback returns to. The hosts keep its boot files.
    #[serde(default)]
    pub(crate) previous: Option<Box<Version>>,
    /// The capacity in bytes that an operator has last given to each volume, by its ID.
    #[serde(default)]
    pub(crate) capacities: BTreeMap<u64, u64>,
    /// A digest of each archive of read-only files of the host that leaves out their times.
    #[serde(default)]
    pub(crate) contents: BTreeMap<PathBuf, String>,
    #[serde(default, skip_serializing_if = "Observation::is_empty")]
    pub(crate) observation: Observation,
}

/// The fields of a [`WorkloadRecord`] that `pollux apply` replaces.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Version {
    pub(crate) spec: Spec,
    pub(crate) files: BTreeMap<PathBuf, u64>,
    address: Option<std::net::Ipv4Addr>,
    pub(crate) digests: BTreeMap<PathBuf, String>,
}

/// A workload's record as the store has it.
#[derive(Serialize, Deserialize)]
struct StoredRecord<State> {
    state: State,
    /// All other fields of [`WorkloadRecord`].
    #[serde(default)]
    encrypted: String,
}

impl WorkloadRecord {
    /// The record of a workload whose files are in `directory`.
    pub(crate) fn new(
        state: WorkloadState,
        spec: Spec,
        directory: &Path,
        digests: BTreeMap<PathBuf, String>,
    ) -> io::Result<Self> {
        let size = |file: PathBuf| Ok((file.clone(), directory.join(file).metadata()?.len()));
        let files = directory_files(&spec).into_iter().map(size).collect::<io::Result<_>>()?;
        let id = RecordId(u64::from_le_bytes(pollux_store::random::random_bytes()?));
        Ok(Self { id, created_ms: now_ms(), state, spec, files, address: None, digests, ..Self::default() })
    }

    /// Returns the current version.
    pub(crate) fn version(&self) -> Box<Version> {
        let Self { spec, files, address, digests, .. } = self.clone();
        Box::new(Version { spec, files, address, digests })
    }

    /// Returns the record with its previous version as the only one.
    pub(crate) fn reverted(&self) -> Option<Self> {
        let Version { spec, files, address, digests } = *self.previous.clone()?;
        let mut reverted = Self { spec, files, address, digests, previous: None, ..self.clone() };
        reverted.state.requirements = reverted.requirements();
        Some(reverted)
    }

    /// Returns the names of the volumes that no other workload may take. A change that is reverted needs its old ones.
    pub(crate) fn used_volumes(&self) -> Vec<&str> {
        if self.state.requested.desired == DesiredState::Deleted {
            return Vec::new();
        }
        let mut names = Vec::from_iter(self.state.wanted_volumes().iter().map(String::as_str));
        names.extend(self.state.attached.iter().map(|attachment| &*attachment.name));
        if let Some(previous) = self.previous.as_ref()
            && self.state.pending_rollout().is_some()
        {
            names.extend(volume_names(&previous.spec));
        }
        names
    }

    /// Returns the attachment of the volume `name`, if the workload has it.
    pub(crate) fn attachment(&self, name: &str) -> Option<&Attachment> {
        self.state.attached.iter().find(|attachment| attachment.name == name)
    }

    /// Returns the boot files of both versions, with their digests.
    pub(crate) fn all_digests(&self) -> BTreeMap<&PathBuf, &String> {
        self.previous.iter().flat_map(|previous| &previous.digests).chain(&self.digests).collect()
    }

    /// Whether `file` is in `directory` with the recorded size.
    pub(crate) fn has_file(&self, directory: &Path, file: &Path) -> bool {
        directory.join(file).metadata().is_ok_and(|metadata| self.files.get(file) == Some(&metadata.len()))
    }

    pub(crate) fn encode(&self, key: &RecordKey) -> Result<Vec<u8>, Error> {
        let mut fields = serde_json::to_value(self).map_err(encode_error)?;
        if let Some(fields) = fields.as_object_mut() {
            fields.remove("state");
        }
        let encrypted = key.encrypt(&self.state.name.0, encode(&fields)?).map_err(encode_error)?;
        let value = encode(&StoredRecord { state: &self.state, encrypted })?;
        // The store's refusal would count as its failure, which stops the steps of all workloads.
        if value.len() > MAX_RECORD_BYTES {
            return Err(encode_error(format_args!(
                "it has {} bytes, and the limit is {MAX_RECORD_BYTES}",
                value.len()
            )));
        }
        Ok(value)
    }

    fn requirements(&self) -> Requirements {
        let spec = &self.spec;
        Requirements {
            memory_bytes: spec.memory_bytes(),
            backups: if spec.protection.enabled == Some(true) { spec.protection.backups.into() } else { 0 },
            needs_kvm: spec.machine.kind() == pollux_api::spec::MachineKind::Kvm,
            has_published_ports: !spec.ports.is_empty(),
            stays_on_net_loss: spec.protection.on_net_loss == pollux_api::spec::OnNetLoss::Stay,
            disks: disk_count(spec),
            has_data: !self.state.attached.is_empty(),
            volumes: volume_names(spec).into_iter().map(String::from).collect(),
            record_id: self.id,
            restart: match spec.restart.unwrap_or_default() {
                Restart::No => RestartPolicy::No,
                Restart::OnFailure => RestartPolicy::OnFailure,
                Restart::Always => RestartPolicy::Always,
            },
            has_containers: !spec.containers().is_empty(),
            stop_timeout: spec.stop_timeout.0,
            min_healthy_time: spec.update.unwrap_or_default().min_healthy_time.0,
            healthy_deadline: spec.update.unwrap_or_default().healthy_deadline.0,
            preferred_hosts: spec.protection.prefer.iter().cloned().map(HostName).collect(),
        }
    }
}

/// What this version of Pollux can read of a workload's record.
#[derive(Clone, Debug)]
pub(crate) enum StoredWorkload {
    Known(Arc<WorkloadRecord>),
    /// Another version has written the record. It has another format, or it is authentic and has a key or a variant that
    /// this version does not know.
    Newer {
        name: WorkloadName,
        format: u32,
    },
}

impl StoredWorkload {
    /// Parses an entry.
    fn decode(entry: &Entry, key: &RecordKey) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
            name: WorkloadName,
        }
        let Header { format, name } = decode::<StoredRecord<Header>>(entry)?.state;
        check_key(entry, &name.0)?;
        if format != RECORD_FORMAT {
            return Ok(Self::Newer { name, format });
        }
        let Ok(StoredRecord { state, encrypted }) = decode(entry) else {
            return Ok(Self::Newer { name, format: EXTENDED_FORMAT });
        };
        let fields = key.decrypt(&name.0, &encrypted).ok_or(UNDECRYPTABLE)?;
        let Ok(fields) = serde_json::from_slice(&fields) else {
            return Ok(Self::Newer { name, format: EXTENDED_FORMAT });
        };
        let mut record = WorkloadRecord { state, ..fields };
        let WorkloadRecord { spec, previous, state, .. } = &record;
        // These files are written and removed on every host, so none may lie outside the workload's directory.
        let is_simple_file_name =
            |file: &PathBuf| file.to_str().is_some_and(|file| pollux_arbiter::validate_name(file).is_ok());
        let is_valid = |spec: &Spec| spec.name == name.0 && own_files(spec).iter().all(is_simple_file_name);
        if !is_valid(spec) || previous.as_ref().is_some_and(|previous| !is_valid(&previous.spec)) {
            return Err("its specification names another workload, or a file outside its directory".into());
        }
        let is_valid = |attachment: &Attachment| pollux_arbiter::validate_name(&attachment.name).is_ok();
        if !state.attached.iter().all(is_valid) || spec.machine.volumes().iter().any(|volume| volume.name.is_none()) {
            return Err("it has a volume without a valid name".into());
        }
        record.state.requirements = record.requirements();
        Ok(Self::Known(Arc::new(record)))
    }

    pub(crate) fn name(&self) -> &WorkloadName {
        match self {
            Self::Known(record) => &record.state.name,
            Self::Newer { name, .. } => name,
        }
    }

    pub(crate) fn known(&self) -> Option<&Arc<WorkloadRecord>> {
        match self {
            Self::Known(record) => Some(record),
            Self::Newer { .. } => None,
        }
    }

    /// Returns the record. Fails with `Unsupported`, as "cannot `verb` NAME", if it is newer.
    pub(crate) fn require_known(&self, verb: &str) -> Result<&WorkloadRecord, Error> {
        match self {
            Self::Known(record) => Ok(record),
            Self::Newer { name, format } if *format < RECORD_FORMAT => {
                let message = format!(
                    "cannot {verb} {name}: its record has format {format}, and this version reads {RECORD_FORMAT}"
                );
                Err(Error::new(ErrorCode::Unsupported, message).hint("use the version of Pollux that has created it"))
            }
            Self::Newer { name, .. } => Err(newer_record(&format!("{verb} {name}"), &name.0)),
        }
    }

    /// Returns the state for `pollux-cluster`, which diagnoses a newer format, and takes no step for it.
    pub(crate) fn view_state(&self) -> Cow<'_, WorkloadState> {
        match self {
            Self::Known(record) => Cow::Borrowed(&record.state),
            Self::Newer { name, format } => {
                Cow::Owned(WorkloadState { format: *format, name: name.clone(), ..WorkloadState::default() })
            }
        }
    }
}

/// Returns the files that a new workload gets from its client: the boot files, and then the replicated disks of a VM.
pub(crate) fn own_files(spec: &Spec) -> Vec<PathBuf> {
    let mut files = spec.machine.boot_files();
    if let Machine::Riscv(vm) | Machine::Kvm(vm) = &spec.machine {
        files.extend(vm.disks.iter().filter(|disk| disk.mode == DiskMode::Replicated).map(|disk| disk.path.clone()));
    }
    files
}

/// Returns those of [`own_files`] that stay in the workload's directory, because they are no volumes.
pub(crate) fn directory_files(spec: &Spec) -> Vec<PathBuf> {
    let volumes = vm_volumes(spec);
    let mut files = own_files(spec);
    files.retain(|file| !volumes.contains(&file.as_path()));
    files
}

/// Whether the cluster keeps this disk of a VM as a volume. In a record, its `path` is then the volume's name.
pub(crate) fn is_volume(disk: &Disk) -> bool {
    disk.mode == DiskMode::Replicated && !disk.readonly
}

/// Returns the paths of the disks of a VM that are volumes.
pub(crate) fn vm_volumes(spec: &Spec) -> Vec<&Path> {
    let (Machine::Riscv(vm) | Machine::Kvm(vm)) = &spec.machine else { return Vec::new() };
    vm.disks.iter().filter(|disk| is_volume(disk)).map(|disk| disk.path.as_path()).collect()
}

/// Returns the names of the volumes in a record's specification, in slot order.
pub(crate) fn volume_names(spec: &Spec) -> Vec<&str> {
    let mounted = spec.machine.volumes().iter().filter_map(|volume| volume.name.as_deref());
    mounted.chain(vm_volumes(spec).into_iter().filter_map(Path::to_str)).collect()
}

pub(crate) fn decode_volume(entry: &Entry, key: &RecordKey) -> Result<VolumeRecord, String> {
    let volume: VolumeRecord = decode_encrypted(entry, key)?;
    check_key(entry, &volume.name).map(|()| volume)
}

/// Checks that `name` is valid and matches the entry's key, because it is also used as a directory name on each host.
fn check_key(entry: &Entry, name: &str) -> Result<(), String> {
    let matches = entry.key.rsplit_once('/').is_some_and(|(_, key)| key == name);
    let is_valid = matches && pollux_arbiter::validate_name(name).is_ok();
    if is_valid { Ok(()) } else { Err(format!("it has the name {name:?}")) }
}

fn decode_host(entry: &Entry) -> Result<Host, String> {
    let host: Host = decode(entry)?;
    check_key(entry, &host.name.0).map(|()| host)
}

pub(crate) fn decode<T: DeserializeOwned>(entry: &Entry) -> Result<T, String> {
    if is_forged(entry) {
        return Err("no member of this cluster has written it, or this host has another record.key".into());
    }
    serde_json::from_slice(&entry.value).map_err(|error| error.to_string())
}

fn encode_error(error: impl Display) -> Error {
    Error::new(ErrorCode::InvalidSpec, format!("cannot store the record: {error}"))
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(value).map_err(encode_error)
}

/// Logs and skips an invalid record, so that it does not hide the others.
pub(crate) fn ok_or_warn<T>(entry: &Entry, decoded: Result<T, String>) -> Option<T> {
    decoded.inspect_err(|error| tracing::warn!(key = entry.key, error, "cannot use a record of the cluster")).ok()
}

/// The records of one kind by name, each with the entry that it was read from.
pub(crate) type Decoded<K, T> = BTreeMap<K, (Entry, Arc<T>)>;

/// All records except the events.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterRecords {
    /// Includes removed hosts.
    pub(crate) hosts: Vec<Host>,
    pub(crate) workloads: Decoded<WorkloadName, StoredWorkload>,
    /// Includes deleted volumes.
    pub(crate) volumes: Decoded<String, VolumeRecord>,
    pub(crate) reports: Decoded<HostName, HostReport>,
    pub(crate) tokens: Decoded<String, TokenRecord>,
}

impl ClusterRecords {
    /// Reads the store, and decodes the entries that have changed.
    pub(crate) fn refresh(&mut self, store: &mut impl Store, key: &RecordKey) -> Result<(), Error> {
        // A report must not be older than the record that was derived from it.
        refresh(store, "workloads/", &mut self.workloads, WorkloadName, |entry| StoredWorkload::decode(entry, key))?;
        // A volume's record changes before that of the workload which loses it.
        refresh(store, VOLUME_PREFIX, &mut self.volumes, |name| name, |entry| decode_volume(entry, key))?;
        refresh(store, "reports/", &mut self.reports, HostName, decode)?;
        refresh(store, TOKEN_PREFIX, &mut self.tokens, |name| name, |entry| TokenRecord::decode(entry, key))?;
        self.hosts = hosts(store)?;
        Ok(())
    }

    pub(crate) fn workload(&self, name: &WorkloadName) -> Option<&StoredWorkload> {
        self.workloads.get(name).map(|(_, stored)| &**stored)
    }

    /// Like [`Self::workload`], but `None` for a record that a newer version has written.
    pub(crate) fn known_workload(&self, name: &WorkloadName) -> Option<&Arc<WorkloadRecord>> {
        self.workload(name)?.known()
    }

    /// Returns the records of all workloads, except those that a newer version has written.
    pub(crate) fn known_workloads(&self) -> impl Iterator<Item = &WorkloadRecord> + Clone {
        self.workloads.values().filter_map(|(_, stored)| stored.known().map(Arc::as_ref))
    }

    /// Returns the record of a volume, even of a deleted one.
    pub(crate) fn volume(&self, name: &str) -> Option<&VolumeRecord> {
        self.volumes.get(name).map(|(_, record)| &**record)
    }

    /// Returns the workload that uses each volume, by the volume's name: its owner, or else one that wants it.
    pub(crate) fn volume_users(&self) -> BTreeMap<&str, &StoredWorkload> {
        let mut users = BTreeMap::new();
        for (_, stored) in self.workloads.values() {
            if let Some(record) = stored.known() {
                users.extend(record.used_volumes().into_iter().map(|name| (name, &**stored)));
            }
        }
        for (name, (_, volume)) in &self.volumes {
            if let Some(owner) = &volume.owner
                && let Some(stored) = self.workload(&owner.workload)
                && volume.belongs_to(&stored.view_state())
            {
                users.insert(&**name, stored);
            }
        }
        users
    }

    /// Returns a view of the members, their reports and the workloads.
    pub(crate) fn to_view(&self) -> ClusterView {
        let mut view = ClusterView::default();
        view.hosts =
            self.hosts.iter().filter(|host| !host.is_removed).map(|host| (host.name.clone(), host.clone())).collect();
        let reports = self.reports.iter().filter(|(host, _)| view.hosts.contains_key(host));
        view.reports = reports.map(|(host, (_, report))| (host.clone(), HostReport::clone(report))).collect();
        for report in view.reports.values_mut() {
            report.replicas.retain(|name, replica| {
                self.known_workload(name).zip(replica.record_id).is_none_or(|(record, id)| record.id == id)
            });
        }
        view.workloads =
            self.workloads.iter().map(|(name, (_, stored))| (name.clone(), stored.view_state().into_owned())).collect();
        view.volumes =
            self.volumes.iter().map(|(name, (_, volume))| (name.clone(), VolumeRecord::clone(volume))).collect();
        view
    }
}

fn refresh<K: Ord, T>(
    store: &mut impl Store,
    prefix: &str,
    records: &mut Decoded<K, T>,
    to_name: fn(String) -> K,
    decode: impl Fn(&Entry) -> Result<T, String>,
) -> Result<(), Error> {
    let entries = store.list(prefix).map_err(store_unavailable)?.0;
    let mut previous = std::mem::take(records);
    for entry in entries {
        let name = to_name(entry.key.strip_prefix(prefix).unwrap_or_default().into());
        let unchanged = previous.remove(&name).filter(|(old, _)| *old == entry).map(|(_, record)| record);
        let record = unchanged.or_else(|| ok_or_warn(&entry, decode(&entry)).map(Arc::new));
        records.extend(record.map(|record| (name, (entry, record))));
    }
    Ok(())
}

/// The members, and removed hosts.
pub(crate) fn hosts(store: &mut impl Store) -> Result<Vec<Host>, Error> {
    let entries = store.list("hosts/").map_err(store_unavailable)?.0;
    Ok(entries.iter().filter_map(|entry| ok_or_warn(entry, decode_host(entry))).collect())
}

/// Like [`hosts`], for a caller without the cluster's key. `store` returns the entries with their tags.
pub(crate) fn unverified_hosts(store: &mut impl Store) -> Result<Vec<Host>, Error> {
    let mut hosts = Vec::new();
    for entry in store.list("hosts/").map_err(store_unavailable)?.0 {
        let entry = Entry { value: strip_tag(&entry.value).into(), ..entry };
        hosts.extend(ok_or_warn(&entry, decode_host(&entry)));
    }
    Ok(hosts)
}

/// Removes the entry `key` if no member has written it. Returns whether there was such an entry.
pub(crate) fn remove_if_forged(store: &mut impl Store, key: &str) -> Result<bool, Error> {
    let Some(entry) = store.get(key).map_err(store_unavailable)?.filter(is_forged) else { return Ok(false) };
    tracing::warn!(key, "removing a record that no member of this cluster has written");
    store.remove(&entry).map_err(store_unavailable)?;
    Ok(true)
}

/// Like [`get`]. Fails with `Unsupported` if a newer version has written the record.
pub(crate) fn get_known(store: &mut impl Store, key: &RecordKey, workload: &str) -> Result<WorkloadRecord, Error> {
    get(store, key, workload)?.require_known("use").cloned()
}

/// Reads the record of one workload. Fails with `NotFound` if there is no valid one.
pub(crate) fn get(store: &mut impl Store, key: &RecordKey, workload: &str) -> Result<StoredWorkload, Error> {
    let entry = store.get(&format!("workloads/{}", name(workload)?)).map_err(store_unavailable)?;
    entry.and_then(|entry| ok_or_warn(&entry, StoredWorkload::decode(&entry, key))).ok_or_else(|| not_found(workload))
}

/// Adds `host`, or updates its record.
pub(crate) fn register_host(store: &mut impl Store, host: &Host) -> Result<(), Error> {
    let name = &host.name;
    let key = format!("hosts/{}", host.name);
    remove_if_forged(store, &key)?;
    if create(store, &key, &Host { key_since_ms: Some(now_ms()), ..host.clone() })? {
        return Ok(());
    }
    modify_record(store, &key, decode_host, |mut old| {
        if !old.is_removed && old.key != host.key {
            return Err(Error::new(
                ErrorCode::AlreadyExists,
                format!("cannot add host {name}: another host has this name"),
            )
            .hint(format!("choose another name, or run `pollux cluster remove {name}`")));
        }
        old.replace(host.clone(), now_ms());
        Ok((encode(&old)?, ()))
    })
}

/// Replaces `expected`. Returns false if the entry has changed since it was read.
pub(crate) fn replace(store: &mut impl Store, expected: &Entry, value: &[u8]) -> Result<bool, Error> {
    Ok(matches!(store.replace(expected, value).map_err(store_unavailable)?, WriteOutcome::Committed(_)))
}

/// Creates an entry. Returns false if the key exists.
pub(crate) fn create(store: &mut impl Store, key: &str, value: &impl Serialize) -> Result<bool, Error> {
    Ok(matches!(store.create(key, &encode(value)?).map_err(store_unavailable)?, WriteOutcome::Committed(_)))
}

/// Like [`create`], for a value that is encrypted as a whole.
pub(crate) fn create_encrypted(
    store: &mut impl Store,
    key: &RecordKey,
    name: &str,
    value: &impl Serialize,
) -> Result<bool, Error> {
    let outcome = store.create(name, &encode_encrypted(key, name, value)?).map_err(store_unavailable)?;
    Ok(matches!(outcome, WriteOutcome::Committed(_)))
}

/// Returns the value for the entry `name`.
pub(crate) fn encode_encrypted(key: &RecordKey, name: &str, value: &impl Serialize) -> Result<Vec<u8>, Error> {
    encode(&key.encrypt(name, encode(value)?).map_err(encode_error)?)
}

pub(crate) fn decode_encrypted<T: DeserializeOwned>(entry: &Entry, key: &RecordKey) -> Result<T, String> {
    let json = key.decrypt(&entry.key, &decode::<String>(entry)?).ok_or(UNDECRYPTABLE)?;
    serde_json::from_slice(&json).map_err(|error| error.to_string())
}

/// Creates a workload's record. Returns false if the name is taken.
pub(crate) fn create_workload(store: &mut impl Store, key: &RecordKey, record: &WorkloadRecord) -> Result<bool, Error> {
    let outcome = store.create(&format!("workloads/{}", record.state.name), &record.encode(key)?);
    Ok(matches!(outcome.map_err(store_unavailable)?, WriteOutcome::Committed(_)))
}

/// Like [`create_workload`], but also replaces the record of a workload that was removed.
pub(crate) fn create_or_replace_removed(
    store: &mut impl Store,
    key: &RecordKey,
    record: &WorkloadRecord,
) -> Result<bool, Error> {
    let entry = store.get(&format!("workloads/{}", record.state.name)).map_err(store_unavailable)?;
    if let Some(entry) = entry
        && let Ok(StoredWorkload::Known(old)) = StoredWorkload::decode(&entry, key)
        && old.state.requested.desired == DesiredState::Deleted
        && replace(store, &entry, &record.encode(key)?)?
    {
        return Ok(true);
    }
    create_workload(store, key, record)
}

/// Applies an operator's change to the current record until the compare-and-swap succeeds.
pub(crate) fn modify_workload<O>(
    store: &mut impl Store,
    key: &RecordKey,
    workload: &str,
    mut modify: impl FnMut(&mut WorkloadRecord) -> Result<O, Error>,
) -> Result<O, Error> {
    let decode = |entry: &Entry| StoredWorkload::decode(entry, key);
    let changed = modify_record(store, &format!("workloads/{}", name(workload)?), decode, |stored| {
        let mut record = stored.require_known("change")?.clone();
        record.state.requested.changed_ms = now_ms().max(record.state.requested.changed_ms.saturating_add(1));
        let outcome = modify(&mut record)?;
        Ok((record.encode(key)?, outcome))
    });
    changed.map_err(|error| if error.code == ErrorCode::NotFound { not_found(workload) } else { error })
}

/// Applies an observer's change to the record `id`, and returns the result. It writes nothing if nothing changes.
pub(crate) fn modify_observation(
    store: &mut impl Store,
    key: &RecordKey,
    name: &WorkloadName,
    id: RecordId,
    mut modify: impl FnMut(&mut Observation),
) -> Result<WorkloadRecord, Error> {
    let mut apply = |stored: StoredWorkload| {
        let mut record = stored.require_known("observe")?.clone();
        if record.id != id {
            return Err(not_found(&name.0));
        }
        let before = record.observation.clone();
        modify(&mut record.observation);
        Ok((record.observation != before, record))
    };
    if let (false, record) = apply(get(store, key, &name.0)?)? {
        return Ok(record);
    }
    modify_record(
        store,
        &format!("workloads/{name}"),
        |entry| StoredWorkload::decode(entry, key),
        |stored| {
            let (_, record) = apply(stored)?;
            Ok((record.encode(key)?, record))
        },
    )
}

/// Like [`modify_workload`], for a host.
pub(crate) fn modify_host(store: &mut impl Store, host: &HostName, modify: impl Fn(&mut Host)) -> Result<(), Error> {
    modify_record(store, &format!("hosts/{host}"), decode_host, |mut host| {
        modify(&mut host);
        Ok((encode(&host)?, ()))
    })
}

/// Records an operator's confirmation that `host` is off. The host's next report ends that.
pub(crate) fn confirm_off(store: &mut impl Store, host: &HostName) -> Result<(), Error> {
    let key = format!("reports/{host}");
    if create(store, &key, &HostReport { is_confirmed_off: true, ..HostReport::default() })? {
        return Ok(());
    }
    modify_record(store, &key, decode, |report| Ok((encode(&HostReport { is_confirmed_off: true, ..report })?, ())))
}

/// `modify` returns the entry's new value, and the result for the caller.
fn modify_record<T, O>(
    store: &mut impl Store,
    key: &str,
    decode: impl Fn(&Entry) -> Result<T, String>,
    mut modify: impl FnMut(T) -> Result<(Vec<u8>, O), Error>,
) -> Result<O, Error> {
    let change_error = |code, cause: &str| Error::new(code, format!("cannot change the record {key}: {cause}"));
    for _ in 0..MAX_ATTEMPTS {
        let entry = store
            .get(key)
            .map_err(store_unavailable)?
            .ok_or_else(|| change_error(ErrorCode::NotFound, "it does not exist"))?;
        let record = decode(&entry).map_err(|cause| change_error(ErrorCode::Failed, &cause))?;
        let (value, outcome) = modify(record)?;
        if replace(store, &entry, &value)? {
            return Ok(outcome);
        }
    }
    Err(change_error(ErrorCode::Failed, "other hosts keep changing it").hint("try again"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::spec::{Disk, VmSpec};
    use pollux_store::DirectoryStore;

    #[test]
    fn record_with_an_unknown_key_in_its_specification_counts_as_newer() {
        let directory = tempfile::tempdir().unwrap();
        DirectoryStore::init(directory.path()).unwrap();
        let mut store = DirectoryStore::open(directory.path()).unwrap();
        let key = RecordKey([0; 32]);
        let state = WorkloadState { format: RECORD_FORMAT, name: WorkloadName("a".into()), ..WorkloadState::default() };
        let mut fields = serde_json::to_value(WorkloadRecord::default()).unwrap();
        fields["spec"]["new-key"] = true.into();
        let encrypted = key.encrypt("a", encode(&fields).unwrap()).unwrap();
        assert!(create(&mut store, "workloads/a", &StoredRecord { state, encrypted }).unwrap());
        assert!(matches!(get(&mut store, &key, "a"), Ok(StoredWorkload::Newer { format: EXTENDED_FORMAT, .. })));
        assert_eq!(get_known(&mut store, &key, "a").unwrap_err().code, ErrorCode::Unsupported);
        let error = modify_workload(&mut store, &key, "a", |_| Ok(())).unwrap_err();
        assert_eq!(error.code, ErrorCode::Unsupported);
    }

    #[test]
    fn record_with_a_path_outside_its_directory_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        DirectoryStore::init(directory.path()).unwrap();
        let mut store = DirectoryStore::open(directory.path()).unwrap();
        for (key, name, kernel, disk) in [
            ("a", "a", "kernel", "disk0.img"),
            ("b", "a", "kernel", "disk0.img"),
            ("c", "../../..", "kernel", "disk0.img"),
            ("d", "d", "/etc/passwd", "disk0.img"),
            ("e", "e", "kernel", "../a/disk0.img"),
        ] {
            let disks = vec![Disk { path: disk.into(), ..Disk::default() }];
            let machine = Machine::Riscv(VmSpec { kernel: Some(kernel.into()), disks, ..VmSpec::default() });
            let spec = Spec { name: name.into(), machine, ..Spec::default() };
            let record = WorkloadRecord {
                state: WorkloadState {
                    format: RECORD_FORMAT,
                    name: WorkloadName(name.into()),
                    ..WorkloadState::default()
                },
                spec,
                ..WorkloadRecord::default()
            };
            store.create(&format!("workloads/{key}"), &record.encode(&RecordKey([0; 32])).unwrap()).unwrap();
            assert!(
                create(&mut store, &format!("hosts/{key}"), &Host { name: HostName(name.into()), ..Host::default() })
                    .unwrap()
            );
        }
        let mut records = ClusterRecords::default();
        records.refresh(&mut store, &RecordKey([0; 32])).unwrap();
        assert_eq!(records.workloads.into_keys().collect::<Vec<_>>(), [WorkloadName("a".into())]);
        assert_eq!(records.hosts.into_iter().map(|host| host.name.0).collect::<Vec<_>>(), ["a", "d", "e"]);
    }
}
