//! Watches the sets and what depends on them, and reconciles each set.
//!
//! Invariants:
//! - A set whose objects are current costs no request. Each object has a digest of what was written, and is compared in
//!   a cache.
//! - A set that cannot be accepted changes no object, so its earlier version keeps running.

use crate::conflicts::{self, START_EMPTY_ANNOTATION};
use crate::endpoints::{self, GatewayPod, SERVICE_LABEL, Services};
use crate::fields::Refusal;
use crate::objects::{self, DIGEST_ANNOTATION, Installation, Owner};
use crate::pods;
use crate::ports::{self, GuestPort, MAX_NAMESPACE_PORTS, PortTable, RESERVATION_S, SetName};
use crate::resource::{self, SET_LABEL};
use crate::watch::{Watched, list, watch};
use crate::workload::{GRACE_PERIOD_S, Workload};
use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::StreamExt;
use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, Event, PersistentVolumeClaim, Pod, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, ListParams, ObjectMeta, Patch, PatchParams};
use kube::runtime::controller::{self, Action};
use kube::runtime::reflector::{self, ObjectRef, Store};
use kube::runtime::{Controller, WatchStreamExt, watcher};
use kube::{Api, Client, Resource, ResourceExt};
use pollux_kubernetes::{ConditionKind, SetStatus};
use ring::rand::SystemRandom;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

const FIELD_MANAGER: &str = "pollux-operator";
/// Keeps the store and the credentials until the guest has shut down.
const FINALIZER: &str = "pollux.dev/stop-workload";
/// The Secret with the gateways' key pair, and the seed of the record keys.
const GATEWAY_SECRET: &str = "pollux-gateway";
/// Selects the gateways' pods in Pollux's namespace.
const GATEWAY_SELECTOR: &str = "app.kubernetes.io/name=pollux,app.kubernetes.io/component=gateway";
/// How many sets are reconciled at a time.
const CONCURRENCY: u16 = 8;
/// The most ports of one set, so that it cannot take all those of the gateways.
const MAX_PORTS: usize = 100;
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A set whose pods are not ready is looked at again after half of its age, within these bounds.
const MIN_POLL_DELAY: Duration = Duration::from_secs(5);
const MAX_POLL_DELAY: Duration = Duration::from_secs(60);
/// How much longer than its guest's stop timeout the deletion of a set waits for its pods. A node may be down.
const DELETION_MARGIN_S: i64 = 30;

#[derive(clap::Args, Debug)]
pub(crate) struct Settings {
    /// The image from which a set's pods copy `pollux`; a change replaces the pods one by one, and restarts no guest
    #[arg(long)]
    image: String,
    /// The pull policy of that image
    #[arg(long, default_value = "IfNotPresent", value_parser = ["Always", "IfNotPresent", "Never"])]
    image_pull_policy: String,
    /// A variable for reading an image's entry point from its registry, such as POLLUX_INSECURE_REGISTRIES; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_variable)]
    registry_env: Vec<String>,
}

fn parse_variable(text: &str) -> Result<String, &'static str> {
    if text.contains('=') { Ok(text.into()) } else { Err("expected NAME=VALUE") }
}

type SetRef = ObjectRef<DynamicObject>;

struct Context {
    client: Client,
    installation: Installation,
    sets: Store<DynamicObject>,
    stateful_sets: Store<StatefulSet>,
    services: Store<Service>,
    policies: Store<NetworkPolicy>,
    slices: Store<EndpointSlice>,
    gateways: Store<Pod>,
    /// The ConfigMap with the [`PortTable`] as it was last read or written, or `None` after an error.
    ports: Mutex<Option<ConfigMap>>,
}

/// `kube` needs an error type that implements [`std::error::Error`].
type ReconcileError = std::io::Error;

fn set_ref(namespace: Option<&String>, name: &str) -> SetRef {
    ObjectRef::new_with(name, resource::api_resource()).within(namespace.map_or("", |namespace| namespace))
}

/// Returns the set for which the operator has created `object`.
fn labelled_set(object: &impl Resource) -> Option<SetRef> {
    Some(set_ref(object.meta().namespace.as_ref(), object.labels().get(SET_LABEL)?))
}

fn all_sets(sets: &Store<DynamicObject>) -> Vec<SetRef> {
    sets.state().iter().map(|set| set_ref(set.metadata.namespace.as_ref(), &set.name_any())).collect()
}

/// Keeps a cache of the objects that `selector` selects, and queues the sets that `affected` returns for each change.
async fn cache<K>(
    api: Api<Watched<K>>,
    selector: &str,
    (queue, sets): (UnboundedSender<SetRef>, Store<DynamicObject>),
    affected: impl Fn(&K) -> Vec<SetRef> + Send + 'static,
) -> Result<Store<K>>
where
    K: Resource<DynamicType = ()> + Clone + serde::de::DeserializeOwned + std::fmt::Debug + Send + Sync + 'static,
{
    let (store, writer) = reflector::store();
    let events = watch(api, watcher::Config::default().labels(selector)).default_backoff();
    let mut events = events.reflect(writer).boxed();
    tokio::spawn(async move {
        while let Some(event) = events.next().await {
            let changed = match event {
                Ok(watcher::Event::Apply(object) | watcher::Event::Delete(object)) => affected(&object),
                Ok(watcher::Event::InitDone) => all_sets(&sets),
                Ok(watcher::Event::Init | watcher::Event::InitApply(_)) => continue,
                Err(error) => {
                    tracing::warn!(%error, "cannot watch {}", K::plural(&()));
                    continue;
                }
            };
            if changed.into_iter().try_for_each(|set| queue.send(set)).is_err() {
                return;
            }
        }
    });
    store.wait_until_ready().await?;
    Ok(store)
}

/// Runs until the process is told to terminate.
pub(crate) async fn run(client: Client, settings: Settings) -> Result<()> {
    let Settings { image, image_pull_policy, registry_env } = settings;
    let mut secret = gateway_secret(&client).await.context("cannot provide the gateways' key")?;
    let mut take = |key: &str| secret.remove(key).with_context(|| format!("the Secret {GATEWAY_SECRET} lacks {key}"));
    let gateway_secret = take("key.pem")?.0;
    let seed = take("seed")?.0;
    let sets_api = Api::all_with(client.clone(), &resource::api_resource());
    let writer = reflector::store::Writer::new(resource::api_resource());
    let sets = writer.as_reader();
    let changed_sets = watch(sets_api, watcher::Config::default()).reflect(writer).applied_objects();
    let controller = Controller::for_stream_with(changed_sets, sets.clone(), resource::api_resource());
    let (queue, mut queued) = unbounded_channel();
    let link = || (queue.clone(), sets.clone());

    let stateful_sets =
        cache(Api::all(client.clone()), SET_LABEL, link(), |object| Vec::from_iter(labelled_set(object))).await?;
    let slices =
        cache(Api::all(client.clone()), SET_LABEL, link(), |slice| Vec::from_iter(labelled_set(slice))).await?;
    let known_sets = sets.clone();
    let known_slices = slices.clone();
    let affected = move |service: &Service| sets_of_service(service, &known_sets, &known_slices);
    let services = cache(Api::all(client.clone()), "", link(), affected).await?;
    let known_sets = sets.clone();
    let affected = move |policy: &NetworkPolicy| {
        Vec::from_iter(all_sets(&known_sets).into_iter().filter(|set| set.namespace == policy.metadata.namespace))
    };
    let policies = cache(Api::all(client.clone()), "", link(), affected).await?;
    let known_sets = sets.clone();
    let gateways =
        cache(Api::default_namespaced(client.clone()), GATEWAY_SELECTOR, link(), move |_| all_sets(&known_sets))
            .await?;

    let installation = Installation { image, image_pull_policy, registry_env, gateway_secret, seed };
    let ports = Mutex::default();
    let context =
        Arc::new(Context { client, installation, sets, stateful_sets, services, policies, slices, gateways, ports });
    let on_error = |set: Arc<DynamicObject>, error: &ReconcileError, _| {
        tracing::warn!(namespace = set.namespace(), set = set.name_any(), "{error}");
        Action::requeue(RETRY_DELAY)
    };
    let run_once = |set: Arc<DynamicObject>, context: Arc<Context>| async move {
        context.reconcile(&set).await.map_err(|error| ReconcileError::other(format!("{error:#}")))
    };
    tracing::info!("watching the ProtectedSets of all namespaces");
    let mut results = controller
        .with_config(controller::Config::default().concurrency(CONCURRENCY))
        .reconcile_on(futures_util::stream::poll_fn(move |task| queued.poll_recv(task)))
        .shutdown_on_signal()
        .run(run_once, on_error, context)
        .boxed();
    while let Some(result) = results.next().await {
        if let Err(controller::Error::QueueError(error)) = result {
            tracing::warn!(%error, "cannot watch the ProtectedSets");
        }
    }
    Ok(())
}

/// Returns the sets that `service` selects, has selected, or belongs to.
fn sets_of_service(service: &Service, sets: &Store<DynamicObject>, slices: &Store<EndpointSlice>) -> Vec<SetRef> {
    let namespace = &service.metadata.namespace;
    let mut affected = Vec::from_iter(labelled_set(service));
    for set in sets.state().iter().filter(|set| set.metadata.namespace == *namespace) {
        let labels = resource::template(set).metadata.and_then(|metadata| metadata.labels);
        if endpoints::selects(service, &labels.unwrap_or_default()) {
            affected.push(set_ref(namespace.as_ref(), &set.name_any()));
        }
    }
    for slice in slices.state().iter().filter(|slice| slice.metadata.namespace == *namespace) {
        if slice.labels().get(SERVICE_LABEL) == service.metadata.name.as_ref() {
            affected.extend(labelled_set(&**slice));
        }
    }
    affected
}

/// Returns the data of [`GATEWAY_SECRET`]. Creates it at the first start; it outlives `helm uninstall`.
async fn gateway_secret(client: &Client) -> Result<BTreeMap<String, ByteString>> {
    let secrets = Api::<Secret>::default_namespaced(client.clone());
    if let Some(secret) = secrets.get_opt(GATEWAY_SECRET).await? {
        return Ok(secret.data.unwrap_or_default());
    }
    let seed =
        ring::rand::generate::<[u8; 32]>(&SystemRandom::new()).map_err(|_| anyhow!("cannot get random bytes"))?;
    let directory = tempfile::tempdir()?;
    pollux_trust::Trust::at(directory.path()).key()?;
    let data = BTreeMap::from([
        ("key.pem".into(), ByteString(std::fs::read(directory.path().join("key.pem"))?)),
        ("seed".into(), ByteString(seed.expose().into())),
    ]);
    let metadata = ObjectMeta { name: Some(GATEWAY_SECRET.into()), ..ObjectMeta::default() };
    let secret = Secret { metadata, data: Some(data), immutable: Some(true), ..Secret::default() };
    Ok(secrets.create(&Default::default(), &secret).await?.data.unwrap_or_default())
}

fn has_status(error: &kube::Error, code: u16) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == code)
}

/// Treats the HTTP status `code` as a success.
fn tolerate<T>(result: kube::Result<T>, code: u16) -> kube::Result<()> {
    match result {
        Err(error) if !has_status(&error, code) => Err(error),
        _ => Ok(()),
    }
}

const FORBIDDEN: u16 = 403;
const NOT_FOUND: u16 = 404;
const CONFLICT: u16 = 409;

fn is_owned(object: &impl Resource, owner: &Owner) -> bool {
    object.owner_references().iter().any(|reference| reference.uid == owner.uid)
}

/// Returns whether `existing` is what the operator has written for `wanted`.
fn is_current(existing: &impl Resource, wanted: &impl Resource) -> bool {
    existing.annotations().get(DIGEST_ANNOTATION) == wanted.annotations().get(DIGEST_ANNOTATION)
}

impl Context {
    /// Returns the API for the kind and the namespace of `object`. Only the metadata of its responses is parsed.
    fn api_of<K: Resource<DynamicType = ()>>(&self, object: &K) -> Api<DynamicObject> {
        let namespace = object.namespace().unwrap_or_default();
        Api::namespaced_with(self.client.clone(), &namespace, &ApiResource::erase::<K>(&()))
    }

    async fn apply(&self, object: &(impl Resource<DynamicType = ()> + Serialize)) -> kube::Result<()> {
        let patch = Patch::Apply(serde_json::to_value(object).map_err(kube::Error::SerdeError)?);
        self.api_of(object).patch(&object.name_any(), &PatchParams::apply(FIELD_MANAGER).force(), &patch).await?;
        Ok(())
    }

    /// Creates `object`, unless one has its name.
    async fn create(&self, object: &(impl Resource<DynamicType = ()> + Serialize)) -> kube::Result<()> {
        let dynamic = serde_json::to_value(object).and_then(serde_json::from_value).map_err(kube::Error::SerdeError)?;
        tolerate(self.api_of(object).create(&Default::default(), &dynamic).await, CONFLICT)
    }

    fn sets_api(&self, owner: &Owner) -> Api<DynamicObject> {
        Api::namespaced_with(self.client.clone(), &owner.namespace, &resource::api_resource())
    }

    async fn reconcile(&self, set: &DynamicObject) -> Result<Action> {
        let owner = Owner {
            namespace: set.namespace().unwrap_or_default(),
            name: set.name_any(),
            uid: set.uid().unwrap_or_default(),
        };
        let mut finalizers = set.finalizers().to_vec();
        let has_finalizer = finalizers.iter().any(|finalizer| finalizer == FINALIZER);
        if let Some(deleted_at) = &set.metadata.deletion_timestamp {
            if has_finalizer && !self.stop(set, &owner, deleted_at.0).await? {
                return Ok(Action::requeue(RETRY_DELAY));
            }
            finalizers.retain(|finalizer| finalizer != FINALIZER);
        } else if !has_finalizer {
            finalizers.push(FINALIZER.into());
        } else {
            return self.reconcile_live(set, &owner).await;
        }
        if finalizers != set.finalizers() {
            let patch = json!({ "metadata": { "resourceVersion": set.resource_version(), "finalizers": finalizers } });
            // After a conflict, the watch brings the newer set.
            tolerate(
                self.sets_api(&owner).patch(&owner.name, &Default::default(), &Patch::Merge(patch)).await,
                CONFLICT,
            )?;
        }
        Ok(Action::await_change())
    }

    fn cached_stateful_set(&self, owner: &Owner) -> Option<Arc<StatefulSet>> {
        self.stateful_sets
            .get(&ObjectRef::new(&owner.name).within(&owner.namespace))
            .filter(|cached| is_owned(&**cached, owner))
    }

    /// Ends the pods of a deleted set, which shut the guest down. Returns whether the set may go.
    async fn stop(&self, set: &DynamicObject, owner: &Owner, deleted_at: Timestamp) -> Result<bool> {
        if let Some(existing) = self.cached_stateful_set(owner) {
            if existing.spec.as_ref().is_some_and(|spec| spec.replicas != Some(0)) {
                let api = Api::<StatefulSet>::namespaced(self.client.clone(), &owner.namespace);
                let patch = Patch::Merge(json!({ "spec": { "replicas": 0 } }));
                tolerate(api.patch(&owner.name, &Default::default(), &patch).await, NOT_FOUND)?;
            }
            let grace_period_s = resource::template(set).spec.and_then(|pod| pod.termination_grace_period_seconds);
            let timeout_s = grace_period_s.unwrap_or(GRACE_PERIOD_S).saturating_add(DELETION_MARGIN_S);
            let has_pods = existing.status.as_ref().is_some_and(|status| status.replicas > 0);
            if has_pods && Timestamp::now().as_second() - deleted_at.as_second() < timeout_s {
                return Ok(false);
            }
        }
        self.assign_ports(owner, &BTreeSet::new()).await?;
        Ok(true)
    }

    async fn reconcile_live(&self, set: &DynamicObject, owner: &Owner) -> Result<Action> {
        let old = SetStatus::deserialize(&set.data["status"]).unwrap_or_default();
        let mut status = SetStatus { observed_generation: set.metadata.generation, ..old.clone() };
        let mut action = Action::await_change();
        let workload = Workload::new(&owner.name, &set.data);
        let mut refusal = match &workload {
            Ok(workload) => match self.find_conflict(set, owner, workload).await? {
                Some(conflict) => Some(("Conflict", conflict.to_string())),
                None => self.apply_objects(owner, workload).await?.map(|message| ("Rejected", message)),
            },
            Err(refusals) => Some(("Invalid", Vec::from_iter(refusals.iter().map(ToString::to_string)).join(". "))),
        };
        let is_valid = workload.is_ok();
        let accepted = if refusal.is_none() { workload.ok() } else { None };
        if let Some(workload) = &accepted {
            status.revision = Some(objects::revision(owner, workload));
        }
        let mut must_poll = false;
        if let Some(existing) = self.cached_stateful_set(owner) {
            must_poll = !self.describe_pods(owner, &existing, &mut status).await?;
            // The Services must follow the gateways and the workload's readiness, even while a change is refused.
            if let Some(running) = accepted.or_else(|| running_workload(owner, &existing))
                && let Err(error) = self.apply_endpoints(owner, &running, status.is_true(ConditionKind::Ready)).await
            {
                refusal = refusal.or(Some(("NoEndpoints", format!("{error:#}"))));
            }
        } else if let Some((_, message)) = &refusal {
            status.set_not_running("Invalid", message);
        }
        if let Some((reason, message)) = &refusal {
            status.set_condition(ConditionKind::Accepted, false, reason, message);
            // The status matters more than the Event.
            if status != old
                && let Err(error) = self.create(&objects::refusal_event(owner, reason, message)).await
            {
                tracing::warn!(%error, "cannot create an Event");
            }
        } else {
            status.set_condition(ConditionKind::Accepted, true, "Accepted", "Pollux can honour every field");
        }
        // The cause of a refusal may lie in another object.
        must_poll |= is_valid && refusal.is_some();
        if must_poll {
            let age = set.creation_timestamp().map(|at| Timestamp::now().duration_since(at.0).unsigned_abs());
            action = Action::requeue((age.unwrap_or_default() / 2).clamp(MIN_POLL_DELAY, MAX_POLL_DELAY));
        }
        if let Some(patch) = status.patch_from(&old, &set.resource_version().unwrap_or_default()) {
            let result =
                self.sets_api(owner).patch_status(&owner.name, &Default::default(), &Patch::Merge(patch)).await;
            tolerate(result, CONFLICT).context("cannot write the status")?;
        }
        Ok(action)
    }

    async fn find_conflict(&self, set: &DynamicObject, owner: &Owner, workload: &Workload) -> Result<Option<Refusal>> {
        let namespace = Some(&owner.namespace);
        let policies = self.policies.state_filter(|policy| policy.metadata.namespace.as_ref() == namespace);
        let services = self.services.state_filter(|service| service.metadata.namespace.as_ref() == namespace);
        let by_policies = policies.iter().filter_map(|policy| conflicts::check_policy(owner, workload, policy));
        let by_services = services.iter().filter_map(|service| conflicts::check_service(owner, workload, service));
        // The caches have no order, and the status must not change without a cause.
        if let Some(refusal) = by_policies.chain(by_services).min_by_key(ToString::to_string) {
            return Ok(Some(refusal));
        }
        if let Some(existing) = self.cached_stateful_set(owner) {
            return Ok(running_workload(owner, &existing).and_then(|old| conflicts::check_volume_names(&old, workload)));
        }
        if set.annotations().get(START_EMPTY_ANNOTATION).is_some_and(|value| value == "true") {
            return Ok(None);
        }
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), &owner.namespace);
        for volume in workload.volume_names().iter().filter(|name| *name != "pollux") {
            let name = format!("{volume}-{}-0", owner.name);
            if claims.get_metadata_opt(&name).await?.is_some() {
                return Ok(Some(conflicts::refuse_old_claim(&name)));
            }
        }
        Ok(None)
    }

    /// Writes the account of the pods, and their disruption budget.
    async fn apply_prerequisites(&self, owner: &Owner) -> kube::Result<()> {
        let objects::Prerequisites { account, role, binding, budget } = objects::prerequisites(owner);
        self.apply(&account).await?;
        self.apply(&role).await?;
        self.apply(&binding).await?;
        self.apply(&budget).await?;
        // The operator may not read secrets, so it cannot patch one.
        self.create(&objects::secret(owner, &self.installation)).await
    }

    /// Creates or updates the StatefulSet and what it needs. Returns why the API server does not accept them.
    async fn apply_objects(&self, owner: &Owner, workload: &Workload) -> Result<Option<String>> {
        let wanted = objects::stateful_set(owner, workload, &self.installation);
        let cached = self.cached_stateful_set(owner);
        let replicas = |set: &StatefulSet| set.spec.as_ref().and_then(|spec| spec.replicas);
        if cached.as_deref().is_some_and(|cached| is_current(cached, &wanted) && replicas(cached) == replicas(&wanted))
        {
            return Ok(None);
        }
        if cached.is_none()
            && let Some(existing) = self.api_of(&wanted).get_opt(&owner.name).await?
        {
            if !is_owned(&existing, owner) {
                let hint = "delete that one, so that the workload does not run twice; its volumes stay";
                return Ok(Some(format!("metadata.name: a StatefulSet has the same name; {hint}")));
            }
            if is_current(&existing, &wanted) {
                return Ok(None);
            }
        }
        let apply_all = async {
            self.apply_prerequisites(owner).await?;
            self.apply(&wanted).await
        };
        match apply_all.await {
            Ok(()) => Ok(None),
            Err(kube::Error::Api(status)) if matches!(status.code, 400 | 403 | 422) => Ok(Some(status.message)),
            Err(error) => Err(error).context("cannot write the StatefulSet"),
        }
    }

    /// Updates the condition `PodsReady`, and the state of a workload without pods. Returns whether all pods are ready.
    async fn describe_pods(&self, owner: &Owner, existing: &StatefulSet, status: &mut SetStatus) -> Result<bool> {
        let wanted = existing.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0);
        let own = existing.status.clone().unwrap_or_default();
        let ready = own.ready_replicas.unwrap_or(0);
        status.replicas = Some(own.replicas.min(1));
        if wanted == 0 && own.replicas == 0 {
            status.set_condition(ConditionKind::PodsReady, false, "Stopped", "spec.replicas is 0");
            status.set_not_running("Stopped", "spec.replicas is 0");
            return Ok(true);
        }
        let summary = format!("{ready} of {wanted} pods are ready");
        if ready == wanted {
            status.set_condition(ConditionKind::PodsReady, wanted > 0, "PodsReady", &summary);
            return Ok(true);
        }
        // A backup that cannot use the API server is not ready. Its account may have been deleted.
        if !matches!(status.state.as_deref(), None | Some("Pending")) {
            // A namespace that is being deleted forbids it.
            tolerate(self.apply_prerequisites(owner).await, FORBIDDEN).context("cannot write the pods' account")?;
        }
        let selection = ListParams::default().labels(&format!("{SET_LABEL}={}", owner.name));
        let mut pods = list::<Pod>(Api::namespaced(self.client.clone(), &owner.namespace), &selection).await?;
        // An update waits for its newest pod. The others may have an earlier template.
        pods.sort_by_key(|pod| std::cmp::Reverse(pod.creation_timestamp()));
        let problem = match pods.iter().find_map(pods::problem) {
            Some(problem) => Some(problem),
            None if (pods.len() as i32) < wanted => self.last_warning(owner, existing.uid()).await?,
            None => self.last_warning(owner, pods.iter().find(|pod| !pods::is_ready(pod)).and_then(Pod::uid)).await?,
        };
        let message = problem.map_or_else(|| summary.clone(), |problem| format!("{summary}: {problem}"));
        status.set_condition(ConditionKind::PodsReady, false, "PodsNotReady", &message);
        if matches!(status.state.as_deref(), None | Some("Invalid" | "Stopped")) && wanted > 0 {
            status.set_not_running("Pending", "no pod is ready yet; the condition PodsReady has the cause");
        } else if status.state.as_deref() != Some("Pending") && pods::is_status_orphaned(status, &pods) {
            status.set_not_running("Down", "the workload's pod is not ready; the condition PodsReady has the cause");
        }
        Ok(false)
    }

    /// Returns the text of the last Event of the type Warning about the object with this UID.
    async fn last_warning(&self, owner: &Owner, uid: Option<String>) -> Result<Option<String>> {
        let Some(uid) = uid else { return Ok(None) };
        // A readiness probe fails once at each start.
        let selection =
            ListParams::default().fields(&format!("involvedObject.uid={uid},type=Warning,reason!=Unhealthy"));
        let events = list::<Event>(Api::namespaced(self.client.clone(), &owner.namespace), &selection).await?;
        Ok(events.into_iter().max_by_key(|event| event.last_timestamp.clone()).and_then(|event| event.message))
    }

    /// Writes or deletes the Service to which the headless ones lead. `all` are the Services of the namespace.
    async fn apply_own_service(&self, owner: &Owner, services: &Services<'_>, all: &[Arc<Service>]) -> Result<()> {
        match (services.wanted_own(), &services.own) {
            (Some(wanted), own) if own.as_deref().is_none_or(|service| !is_current(service, &wanted)) => {
                let name = wanted.name_any();
                // An earlier set with this name may have left its Service, which has the annotation.
                let is_foreign = |service: &Arc<Service>| {
                    name == service.name_any() && !service.annotations().contains_key(DIGEST_ANNOTATION)
                };
                ensure!(
                    own.is_some() || !all.iter().any(is_foreign),
                    "it needs the name of the Service {name:?}; rename that"
                );
                self.apply(&wanted).await.context("cannot write the set's own Service")?;
            }
            (None, Some(own)) => {
                let api = Api::<Service>::namespaced(self.client.clone(), &owner.namespace);
                tolerate(api.delete(&own.name_any(), &Default::default()).await, NOT_FOUND)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// If one Service cannot be served, the others still follow the gateways.
    async fn apply_endpoints(&self, owner: &Owner, workload: &Workload, is_ready: bool) -> Result<()> {
        let namespace = Some(&owner.namespace);
        let all = self.services.state_filter(|service| service.metadata.namespace.as_ref() == namespace);
        let services = Services::new(owner, workload, &all);
        let mut result = self.apply_own_service(owner, &services, &all).await;
        let gateway_ports = match self.assign_ports(owner, &services.guest_ports()).await {
            Ok(assigned) => assigned,
            Err(error) => {
                result = Err(error);
                self.assigned_ports(owner).await?
            }
        };
        let mut gateways: Vec<_> = self.gateways.state().iter().filter_map(|pod| GatewayPod::of(pod)).collect();
        gateways.sort();
        let wanted = services.slices(&gateways, &gateway_ports, is_ready);
        let existing = self.slices.state_filter(|slice| is_owned(slice, owner));
        for slice in wanted.iter().filter(|slice| !existing.iter().any(|cached| is_current(&**cached, *slice))) {
            if let Err(error) = self.apply(slice).await {
                result = Err(error).context("cannot write an EndpointSlice");
            }
        }
        for name in existing.iter().map(|slice| slice.name_any()) {
            if !wanted.iter().any(|slice| slice.name_any() == name) {
                let api = Api::<EndpointSlice>::namespaced(self.client.clone(), &owner.namespace);
                tolerate(api.delete(&name, &Default::default()).await, NOT_FOUND)?;
            }
        }
        result
    }

    /// Returns the gateways' ports that the set has now.
    async fn assigned_ports(&self, owner: &Owner) -> Result<BTreeMap<GuestPort, u16>> {
        let api = Api::<ConfigMap>::default_namespaced(self.client.clone());
        let config_map = api.get_opt(ports::CONFIG_MAP).await?.unwrap_or_default();
        let table = PortTable::parse(&config_map.data.unwrap_or_default());
        Ok(table.ports_of(&SetName { namespace: owner.namespace.clone(), name: owner.name.clone() }))
    }

    /// Makes `wanted` the ports of the set, and returns the gateways' port for each.
    async fn assign_ports(&self, owner: &Owner, wanted: &BTreeSet<GuestPort>) -> Result<BTreeMap<GuestPort, u16>> {
        ensure!(wanted.len() <= MAX_PORTS, "its Services have more than {MAX_PORTS} ports; remove some");
        let api = Api::<ConfigMap>::default_namespaced(self.client.clone());
        let mut known = self.ports.lock().await;
        let mut config_map = match known.take() {
            Some(config_map) => config_map,
            None => api.get_opt(ports::CONFIG_MAP).await?.unwrap_or_default(),
        };
        let old = config_map.data.as_ref().map(PortTable::parse).unwrap_or_default();
        let mut table = old.clone();
        let set = SetName { namespace: owner.namespace.clone(), name: owner.name.clone() };
        let now_s = Timestamp::now().as_second();
        let assigned = table.assign(&set, wanted, now_s).with_context(|| {
            format!(
                "the gateways have no free port, or the namespace would exceed its {MAX_NAMESPACE_PORTS}; \
                 a released port counts for another {RESERVATION_S} s"
            )
        })?;
        if table != old {
            // A set whose finalizer was removed by hand has left its ports.
            table.release(now_s, |target| {
                self.sets.get(&set_ref(Some(&target.set.namespace), &target.set.name)).is_none()
            });
            config_map.metadata.name = Some(ports::CONFIG_MAP.into());
            config_map.data = Some(table.to_data());
            let written = match config_map.metadata.resource_version {
                Some(_) => api.replace(ports::CONFIG_MAP, &Default::default(), &config_map).await,
                None => api.create(&Default::default(), &config_map).await,
            };
            config_map = written.context("cannot write the gateways' ports")?;
        }
        *known = Some(config_map);
        Ok(assigned)
    }
}

/// Returns the last version of a set that was accepted.
fn running_workload(owner: &Owner, existing: &StatefulSet) -> Option<Workload> {
    let object = serde_json::from_str(existing.annotations().get(objects::ACCEPTED_ANNOTATION)?).ok()?;
    Workload::new(&owner.name, &object).ok()
}
