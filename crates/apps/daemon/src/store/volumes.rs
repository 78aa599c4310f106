//! Reads and changes the records of volumes.

use crate::store::authenticated::is_forged;
use crate::store::record_key::RecordKey;
use crate::store::records::{
    self, MAX_ATTEMPTS, Store, StoredWorkload, VOLUME_PREFIX, WorkloadRecord, store_unavailable,
};
use pollux_api::spec::Volume;
use pollux_api::{Error, ErrorCode};
use pollux_arbiter::kv::{Entry, WriteOutcome};
use pollux_cluster::{DiskFormat, VolumeRecord, WorkloadName};
use pollux_replica::ErrorExt;

pub(crate) fn not_found(name: &str) -> Error {
    Error::new(ErrorCode::NotFound, format!("cannot find volume {name:?}")).hint("`pollux volume ls` lists the volumes")
}

pub(crate) fn in_use(name: &str, user: &WorkloadName) -> Error {
    Error::new(ErrorCode::WrongState, format!("cannot use the volume {name}: it belongs to the workload {user}"))
        .hint(format!("one workload has a volume at a time; `pollux rm {user}` releases it, and keeps its data"))
}

fn get_entry(store: &mut impl Store, name: &str) -> Result<Option<Entry>, Error> {
    pollux_arbiter::validate_name(name).map_err(|_| not_found(name))?;
    store.get(&format!("{VOLUME_PREFIX}{name}")).map_err(store_unavailable)
}

/// An entry that no member has written counts as none. One that a member has written must be readable.
fn decode(entry: Option<&Entry>, key: &RecordKey, name: &str) -> Result<Option<VolumeRecord>, Error> {
    let Some(entry) = entry.filter(|entry| !is_forged(entry)) else { return Ok(None) };
    match records::decode_volume(entry, key) {
        Ok(record) => Ok(Some(record)),
        Err(_) => Err(records::newer_record(&format!("use the volume {name}"), name)),
    }
}

/// Returns the record of a volume, even of a deleted one. Fails if a newer version has written it.
pub(crate) fn get(store: &mut impl Store, key: &RecordKey, name: &str) -> Result<Option<VolumeRecord>, Error> {
    decode(get_entry(store, name)?.as_ref(), key, name)
}

/// Like [`get`], for a volume that exists.
pub(crate) fn require(store: &mut impl Store, key: &RecordKey, name: &str) -> Result<VolumeRecord, Error> {
    get(store, key, name)?.filter(|volume| !volume.is_deleted).ok_or_else(|| not_found(name))
}

/// Applies `change` to the current record, or to its absence, until the compare-and-swap succeeds.
pub(crate) fn modify<S: Store, O>(
    store: &mut S,
    key: &RecordKey,
    name: &str,
    mut change: impl FnMut(&mut S, &mut Option<VolumeRecord>) -> Result<O, Error>,
) -> Result<O, Error> {
    let store_key = format!("{VOLUME_PREFIX}{name}");
    for _ in 0..MAX_ATTEMPTS {
        let entry = get_entry(store, name)?;
        let mut record = decode(entry.as_ref(), key, name)?;
        let old = record.clone();
        let result = change(store, &mut record)?;
        if record == old {
            return Ok(result);
        }
        let value = record.map(|record| records::encode_encrypted(key, &store_key, &record)).transpose()?;
        let outcome = store.compare_and_swap(&store_key, entry.as_ref(), value.as_deref());
        if let WriteOutcome::Committed(_) = outcome.map_err(store_unavailable)? {
            return Ok(result);
        }
    }
    let message = format!("cannot change the volume {name}: other hosts keep changing it");
    Err(Error::new(ErrorCode::Failed, message).hint("try again"))
}

/// Replaces the record, or its absence, if it is still `old`.
pub(crate) fn replace(
    store: &mut impl Store,
    key: &RecordKey,
    name: &str,
    old: Option<&VolumeRecord>,
    new: Option<&VolumeRecord>,
) -> Result<(), Error> {
    modify(store, key, name, |_, record| {
        if record.as_ref() == old {
            *record = new.cloned();
        }
        Ok(())
    })
}

/// Returns the record for a new, empty volume. Without a `size` in bytes, it grows as needed. Fails with `DiskError` if no
/// volume can have that size.
pub(crate) fn new_record(name: &str, size: Option<u64>) -> Result<VolumeRecord, Error> {
    let id = u64::from_le_bytes(pollux_store::random::random_bytes().map_err(|error| Error::from_chain(&error))?);
    let mut volume =
        VolumeRecord { name: name.into(), id, size, created_ms: records::now_ms(), ..VolumeRecord::default() };
    volume.format = DiskFormat::Volume;
    volume.content.version = volume.empty_version();
    volume.content.capacity_bytes = size.unwrap_or(Volume::INITIAL_CAPACITY);
    volume.content.image_bytes = pollux_storage::volume::image_bytes(volume.content.capacity_bytes)
        .map_err(|error| Error { code: ErrorCode::DiskError, ..Error::from_chain(&error) })?;
    Ok(volume)
}

/// Writes the record of a new volume, and returns it as stored. Fails with `AlreadyExists` if the name is taken.
pub(crate) fn create(store: &mut impl Store, key: &RecordKey, new: &VolumeRecord) -> Result<VolumeRecord, Error> {
    modify(store, key, &new.name, |_, record| {
        let mut volume = new.clone();
        if let Some(old) = record {
            if !old.is_deleted {
                let message = format!("cannot create the volume {}: a volume has this name", new.name);
                return Err(Error::new(ErrorCode::AlreadyExists, message));
            }
            volume.replaced_id = Some(old.id);
            volume.changed_ms = old.changed_ms;
        }
        volume.mark_changed(records::now_ms());
        *record = Some(volume.clone());
        Ok(volume)
    })
}

/// Returns the owner of `volume`, unless the store lacks that workload. Fails if a newer version has written its record.
fn current_owner(
    store: &mut impl Store,
    key: &RecordKey,
    volume: &VolumeRecord,
) -> Result<Option<WorkloadName>, Error> {
    let Some(owner) = &volume.owner else { return Ok(None) };
    let name = &owner.workload;
    match records::get(store, key, &name.0) {
        Ok(StoredWorkload::Newer { .. }) => {
            Err(records::newer_record(&format!("use the volume {}", volume.name), &name.0))
        }
        Ok(StoredWorkload::Known(workload)) => Ok(volume.belongs_to(&workload.state).then(|| name.clone())),
        Err(error) if error.code == ErrorCode::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Marks a volume as deleted. Fails if a workload other than `user` has taken it.
pub(crate) fn delete(
    store: &mut impl Store,
    key: &RecordKey,
    name: &str,
    user: Option<&WorkloadName>,
) -> Result<(), Error> {
    modify(store, key, name, |store, record| {
        let volume = record.as_mut().filter(|volume| !volume.is_deleted).ok_or_else(|| not_found(name))?;
        if let Some(other) = current_owner(store, key, volume)?.filter(|other| Some(other) != user) {
            return Err(in_use(name, &other));
        }
        volume.is_deleted = true;
        volume.mark_changed(records::now_ms());
        Ok(())
    })
}

/// Deletes the anonymous volumes of a workload that was removed with its data.
pub(crate) fn delete_anonymous(
    store: &mut impl Store,
    key: &RecordKey,
    workload: &WorkloadRecord,
) -> Result<(), Error> {
    let attached = workload.state.attached.iter().map(|attachment| &*attachment.name);
    let named = records::volume_names(&workload.spec);
    for name in attached.chain(named) {
        if get(store, key, name)?.is_some_and(|volume| volume.is_anonymous && !volume.is_deleted) {
            delete(store, key, name, Some(&workload.state.name))?;
        }
    }
    Ok(())
}
