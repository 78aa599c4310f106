//! What the hosts do when the replicas exchange their roles. [`pollux_protocol::exchange`] has the protocol.
//!
//! Before the primary gives anything up, the successor's host shows that a takeover would work: its disk takes a synced
//! write, and the store takes one from its process. It also opens a link to the primary's other backup.

use super::SystemIo;
use crate::election::claim::random_branch;
use crate::election::probe::StoreProbe;
use crate::errors::error_line;
use crate::host_io::spare_links::SpareLinks;
use anyhow::{Context, Result, ensure};
use pollux_api::{BranchId, HostFitness, ProtectionState, Role};
use pollux_codec::message::WireMessage;
use pollux_io::clock;
use pollux_io::link::EncodedMessage;
use pollux_protocol::Successor;
use pollux_replication::{Event, PeerId};
use pollux_storage::label::LABEL_TIMEOUT;
use pollux_trust::Policy;
use pollux_types::{Generation, LinkToken, PrimaryIdentity};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// A store that needs longer for a write would prolong the handover by as much.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// The file that shows that a directory takes a synced write.
const PROBE_FILE: &str = ".takeover-probe";

/// A replica's part in the preparation of an exchange.
#[derive(Debug, Default)]
pub(crate) struct ExchangeState {
    pub(crate) spare_links: SpareLinks,
    pub(crate) policy: Policy,
    /// The workload's directory, if a daemon runs this replica.
    pub(crate) state_dir: Option<PathBuf>,
    /// The successor and the ID of the last `PrepareTakeover` that this replica has sent.
    last_request: Option<(PeerId, u64)>,
    /// The thread of a check has a clone, so that a hung disk blocks only one.
    check_permit: Arc<()>,
}

/// What a backup's host checks before it takes over.
struct TakeoverCheck {
    directories: BTreeSet<PathBuf>,
    store: Option<StoreProbe>,
}

impl TakeoverCheck {
    /// Blocks. Fails with the reason why a takeover would not work.
    fn run(self) -> Result<(), String> {
        for directory in &self.directories {
            let file = directory.join(PROBE_FILE);
            let result = pollux_fs::replace(&file, 0o600, b"probe").and_then(|()| std::fs::remove_file(&file));
            result.map_err(|error| format!("it cannot write to {}: {error}", directory.display()))?;
        }
        let store = self.store.ok_or("it has no store")?;
        store.check(STORE_TIMEOUT).map_err(|cause| format!("it cannot write to the store: {cause}"))
    }
}

impl SystemIo {
    /// Implements [`pollux_replication::HostIo::prepare_takeover`].
    pub(super) fn request_takeover_check(&mut self, successor: PeerId, other: Option<PeerId>) {
        let id = self.exchange.last_request.map_or(0, |(_, id)| id + 1);
        self.exchange.last_request = Some((successor, id));
        let primary = self.status.lock().listen.clone().unwrap_or_default();
        let other = other.and_then(|other| self.addresses.get(&other)).cloned();
        self.links.send(successor, &EncodedMessage::new(&WireMessage::PrepareTakeover { id, primary, other }));
    }

    /// Handles [`WireMessage::PrepareTakeover`]. A thread sends the response.
    pub(super) fn start_takeover_check(&mut self, peer: PeerId, id: u64, primary: String, other: Option<String>) {
        let outbox = self.outbox.clone();
        let respond = move |link, refusal| outbox.send(Some(peer), WireMessage::TakeoverPrepared { id, link, refusal });
        if Arc::strong_count(&self.exchange.check_permit) > 1 {
            return respond(None, Some("its disk or the store has not finished an earlier write".into()));
        }
        self.addresses.insert(peer, primary);
        let check = TakeoverCheck { directories: self.written_directories(), store: self.join.probe().cloned() };
        let permit = self.exchange.check_permit.clone();
        let spare_links = self.exchange.spare_links.clone();
        let policy = self.exchange.policy.clone();
        let run = move || {
            let refusal = check.run().err();
            let mut link = None;
            if let Some(other) = other
                && refusal.is_none()
            {
                match spare_links.open(&other, &policy) {
                    Ok(token) => link = Some(token),
                    Err(error) => tracing::warn!(other, error = %error_line(&error), "cannot reach the other backup"),
                }
            }
            drop(permit);
            respond(link, refusal);
        };
        if let Err(error) = std::thread::Builder::new().name("takeover-check".into()).spawn(run) {
            tracing::warn!(%error, "cannot check whether this host could take over");
        }
    }

    /// Returns the directories in which a primary writes labels and records.
    fn written_directories(&self) -> BTreeSet<PathBuf> {
        let images = self.labeler.iter().flat_map(|labeler| labeler.image_files());
        let directories = images.filter_map(|image| image.parent()).map(|parent| PathBuf::from(".").join(parent));
        directories.chain(self.exchange.state_dir.clone()).collect()
    }

    /// Handles [`WireMessage::TakeoverPrepared`].
    pub(super) fn handle_takeover_check(
        &mut self,
        peer: PeerId,
        id: u64,
        link: Option<LinkToken>,
        refusal: Option<String>,
    ) {
        if self.exchange.last_request != Some((peer, id)) {
            return;
        }
        if let Some(cause) = &refusal {
            tracing::warn!(backup = self.addresses.get(&peer), "the backup could not take over: {cause}");
        }
        // The receiver is a part of this struct.
        let _ = self.sender.send(Event::TakeoverPrepared { is_ready: refusal.is_none(), link });
    }

    /// Implements [`pollux_replication::HostIo::can_become_backup`].
    pub(super) fn is_fit_for_backup(&self) -> bool {
        let status = self.status.lock();
        status.listen.is_some() && status.host_fitness != HostFitness::BadDisk
    }

    /// Implements [`pollux_replication::HostIo::adopt_link`].
    pub(super) fn use_spare_link(&mut self, token: LinkToken) -> Option<PeerId> {
        let link = self.exchange.spare_links.take(token)?;
        let peer = self.join.next_peer_id(|id| self.addresses.contains_key(&id));
        if let Err(error) = self.add_link_reader(peer, link.reader) {
            tracing::warn!(%error, "cannot poll the link to the other backup");
            return None;
        }
        let needed = Vec::from_iter(self.addresses.keys().copied());
        self.set_link(peer, link.address, link.sender, &needed);
        Some(peer)
    }

    /// Implements [`pollux_replication::HostIo::identity`].
    pub(super) fn own_identity(&self) -> PrimaryIdentity {
        let claimant = self.claimant.as_ref().expect("a backup has a store");
        let labeler = self.labeler.as_ref().expect("a replica with a store has a labeler");
        PrimaryIdentity { holder: claimant.holder.clone(), branch: labeler.branch().0 }
    }

    /// Implements [`pollux_replication::HostIo::follow_successor`].
    pub(super) fn become_backup(&mut self, generation: Generation, successor: &Successor) -> Result<()> {
        let Successor { id, identity } = successor;
        pollux_arbiter::validate_name(&identity.holder).context("the new primary's name is invalid")?;
        if self.is_primary {
            self.reopen_nets()?;
        }
        self.close_links_except(&[*id]);
        self.compressor = None;
        self.machine_replies.clear();
        // The label must not name the old branch when the successor's writes arrive.
        let labeler = self.labeler.as_mut().context("the replica has no store")?;
        labeler.follow(generation, BranchId(identity.branch), random_branch()?);
        ensure!(labeler.wait(generation, LABEL_TIMEOUT), "cannot label the disks");
        self.has_backup_label = true;
        self.update_lineages();
        self.claimant.as_ref().context("the replica has no store")?.add_holder(generation, &identity.holder);
        self.status.set_backups(Vec::new());
        self.status.set_role(Role::Backup, |status| {
            status.generation = generation.0;
            status.peer = self.addresses.get(id).cloned();
            status.protection = ProtectionState::Protected;
            status.timeline.joined_ns = clock::now().0;
            status.join_error = None;
            status.paused = false;
        });
        tracing::info!(%generation, "the roles have changed; continuing as a backup of the new primary");
        Ok(())
    }
}
