//! Watches the sets and what depends on them, and reconciles each set.
//!
//! Invariants:
//! - A set whose objects are current costs no request. Each object has a digest of what was written, and is compared in
//!   a cache.
//! - A set that cannot be accepted changes no object, so its earlier version keeps running.

mod transfer;

use crate::conflicts::{self, Neighbours};
use crate::data::Step;
use crate::endpoints::{self, GatewayPod, SERVICE_LABEL, Services};
use crate::fields::Refusal;
use crate::objects::{self, DIGEST_ANNOTATION, Installation, Owner};
use crate::pods;
use crate::policies::{GATEWAY_LABELS, Policies};
use crate::ports::{self, GuestPort, MAX_NAMESPACE_PORTS, PortTable, RESERVATION_S};
use crate::resource::{self, SET_LABEL};
use crate::watch::{Watched, list, watch};
use crate::workload::{self, GRACE_PERIOD_S, Workload};
use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::StreamExt;
use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, Event, PersistentVolumeClaim, Pod, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, ListParams, ObjectMeta, Patch, PatchParams};
use kube::runtime::controller::{self, Action};
use kube::runtime::reflector::{self, ObjectRef, Store};
use kube::runtime::{Controller, WatchStreamExt, watcher};
use kube::{Api, Client, Resource, ResourceExt};
use pollux_kubernetes::{ConditionKind, DataPhase, SetStatus};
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
const RELEASED_CAUSE: &str =
    "the set has given its data back; to run it again, remove the annotation pollux.dev/release";
/// The Secret with the gateways' key pair, and the seed of the record keys.
const GATEWAY_SECRET: &str = "pollux-gateway";
/// How many sets are reconciled at a time.
const CONCURRENCY: u16 = 8;
/// The most ports of one set, so that it cannot take all those of the gateways.
const MAX_PORTS: usize = 100;
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How soon the next step of a transfer follows. The operator does not watch pods.
const STEP_DELAY: Duration = Duration::from_millis(200);
const TRANSFER_POLL_DELAY: Duration = Duration::from_secs(1);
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
    budgets: Store<PodDisruptionBudget>,
    claims: Store<PersistentVolumeClaim>,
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

/// Returns a function that finds the sets in the namespace of an object.
fn sets_in_namespace<K: Resource>(sets: &Store<DynamicObject>) -> impl Fn(&K) -> Vec<SetRef> + use<K> {
    let sets = sets.clone();
    move |object| all_sets(&sets).into_iter().filter(|set| set.namespace == object.meta().namespace).collect()
}

fn in_namespace<K: Resource<DynamicType = ()> + Clone>(store: &Store<K>, owner: &Owner) -> Vec<Arc<K>> {
    store.state_filter(|object| object.meta().namespace.as_ref() == Some(&owner.namespace))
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
    let policies = cache(Api::all(client.clone()), "", link(), sets_in_namespace(&sets)).await?;
    let budgets = cache(Api::all(client.clone()), "", link(), sets_in_namespace(&sets)).await?;
    let claims = cache(Api::all(client.clone()), "", link(), sets_in_namespace(&sets)).await?;
    let known_sets = sets.clone();
    let selector = GATEWAY_LABELS.map(|(key, value)| format!("{key}={value}")).join(",");
    let gateways =
        cache(Api::default_namespaced(client.clone()), &selector, link(), move |_| all_sets(&known_sets)).await?;

    let installation = Installation { image, image_pull_policy, registry_env, gateway_secret, seed };
    let ports = Mutex::default();
    let context = Arc::new(Context {
        client,
        installation,
        sets,
        stateful_sets,
        services,
        policies,
        budgets,
        claims,
        slices,
        gateways,
        ports,
    });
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
        let labels = resource::template(set).metadata.and_then(|metadata| metadata.labels).unwrap_or_default();
        if endpoints::selects(service, &workload::with_pod_identity(labels, &set.name_any())) {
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

fn age(set: &DynamicObject) -> Duration {
    set.creation_timestamp().map(|at| Timestamp::now().duration_since(at.0).unsigned_abs()).unwrap_or_default()
}

fn has_just_begun_to_wait(status: &SetStatus) -> bool {
    let since = status.condition(ConditionKind::Waiting).and_then(|waiting| waiting.last_transition_time.parse().ok());
    since.is_some_and(|since| Timestamp::now().duration_since(since).unsigned_abs() < MAX_POLL_DELAY)
}

/// Why the current generation of a set is not accepted.
struct Rejection {
    reason: &'static str,
    message: String,
}

impl Rejection {
    fn of(reason: &'static str, refusals: &[Refusal]) -> Self {
        Self { reason, message: Vec::from_iter(refusals.iter().map(ToString::to_string)).join(". ") }
    }
}

/// Sets the condition that `kubectl wait` and Helm wait for. The endpoints must have been written for `status`.
fn describe_readiness(status: &mut SetStatus, is_stopped: bool) {
    if is_stopped && status.state.as_deref() == Some("Stopped") && status.is_true(ConditionKind::Accepted) {
        // Helm would wait for ever for a set without replicas.
        status.remove_condition(ConditionKind::Ready);
        return;
    }
    match status.unready_cause() {
        Some((reason, message)) => status.set_condition(ConditionKind::Ready, false, &reason, &message),
        None => status.set_condition(ConditionKind::Ready, true, "Serving", "the current generation serves"),
    }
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
            .get(&ObjectRef::new(&owner.object_name()).within(&owner.namespace))
            .filter(|cached| is_owned(&**cached, owner))
    }

    /// Ends the pods of a deleted set, which shut the guest down. Returns whether the set may go.
    async fn stop(&self, set: &DynamicObject, owner: &Owner, deleted_at: Timestamp) -> Result<bool> {
        if let Some(existing) = self.cached_stateful_set(owner) {
            if existing.spec.as_ref().is_some_and(|spec| spec.replicas != Some(0)) {
                let api = Api::<StatefulSet>::namespaced(self.client.clone(), &owner.namespace);
                let patch = Patch::Merge(json!({ "spec": { "replicas": 0 } }));
                tolerate(api.patch(&owner.object_name(), &Default::default(), &patch).await, NOT_FOUND)?;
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
        let neighbours = Neighbours {
            services: in_namespace(&self.services, owner),
            policies: in_namespace(&self.policies, owner),
            budgets: in_namespace(&self.budgets, owner),
        };
        let existing = self.cached_stateful_set(owner);
        let earlier = existing.as_deref().and_then(|existing| running_workload(owner, existing));
        let mut accepted = self.accept(set, owner, &neighbours, earlier.as_ref(), &mut status);
        if let Ok(workload) = &accepted
            && let Some(message) = self.apply_objects(owner, workload, &neighbours, status.data).await?
        {
            accepted = Err(Rejection { reason: "Rejected", message });
        }
        // The earlier version follows the policies, the gateways and its data, even while a change is refused.
        let (running, mut rejection) = match accepted {
            Ok(workload) => {
                let revision = Some(objects::revision(owner, &workload));
                if status.revision != revision && status.is_true(ConditionKind::Applied) {
                    status.set_condition(ConditionKind::Applied, false, "Updating", "the template has changed");
                }
                status.revision = revision;
                (Some(workload), None)
            }
            Err(rejection) => {
                if let Some(earlier) = &earlier {
                    self.apply_objects(owner, earlier, &neighbours, status.data).await?;
                }
                (earlier, Some(rejection))
            }
        };
        // The cause of a rejection may lie in an object that is not watched.
        let mut must_poll = rejection.as_ref().is_some_and(|rejection| rejection.reason != "Invalid");
        let mut delay = None;
        if let Some(existing) = &existing {
            must_poll |= !self.describe_pods(owner, existing, &mut status).await?;
        }
        if let Some(running) = &running {
            match self.move_data(set, owner, running, &mut status).await? {
                Step::Done => {}
                Step::Wait(_) if has_just_begun_to_wait(&status) => delay = Some(TRANSFER_POLL_DELAY),
                // The pods report the end of a transfer, and the user may never do what the set waits for.
                Step::Wait(_) | Step::AwaitTransfer => delay = Some(MIN_POLL_DELAY),
                _ => delay = Some(STEP_DELAY),
            }
            if let Err(error) = self.apply_endpoints(owner, running, &neighbours, &status).await {
                must_poll = true;
                rejection.get_or_insert(Rejection { reason: "NoEndpoints", message: format!("{error:#}") });
            }
        } else if let Some(rejection) = &rejection
            && existing.is_none()
        {
            status.set_not_running("Invalid", &rejection.message);
        }
        match &rejection {
            Some(Rejection { reason, message }) => {
                status.set_condition(ConditionKind::Accepted, false, reason, message);
                // The status matters more than the Event.
                if status.condition(ConditionKind::Accepted) != old.condition(ConditionKind::Accepted)
                    && let Err(error) = self.create(&objects::refusal_event(owner, reason, message)).await
                {
                    tracing::warn!(%error, "cannot create an Event");
                }
            }
            None => {
                let message = "the condition Differences lists what is not as in a pod";
                status.set_condition(ConditionKind::Accepted, true, "Accepted", message);
            }
        }
        describe_readiness(&mut status, running.is_some_and(|running| !running.should_run()));
        if let Some(patch) = status.patch_from(&old, &set.resource_version().unwrap_or_default()) {
            let result =
                self.sets_api(owner).patch_status(&owner.name, &Default::default(), &Patch::Merge(patch)).await;
            tolerate(result, CONFLICT).context("cannot write the status")?;
        }
        if must_poll {
            delay.get_or_insert((age(set) / 2).clamp(MIN_POLL_DELAY, MAX_POLL_DELAY));
        }
        Ok(delay.map_or_else(Action::await_change, Action::requeue))
    }

    /// Checks the current generation of `set`, and lists its differences in `status`. `earlier` is the one that runs.
    fn accept(
        &self,
        set: &DynamicObject,
        owner: &Owner,
        neighbours: &Neighbours,
        earlier: Option<&Workload>,
        status: &mut SetStatus,
    ) -> Result<Workload, Rejection> {
        let workload =
            Workload::new(&owner.set_name(), &set.data).map_err(|refusals| Rejection::of("Invalid", &refusals))?;
        let mut findings = neighbours.review(&workload);
        findings.refusals.extend(earlier.and_then(|earlier| conflicts::check_claims(earlier, &workload)));
        findings.refusals.extend(self.find_older_layout(owner));
        if !findings.refusals.is_empty() {
            return Err(Rejection::of("Conflict", &findings.refusals));
        }
        status.set_condition(ConditionKind::Differences, true, "Listed", &(findings.differences.join(". ") + "."));
        Ok(workload)
    }

    /// The StatefulSet of an earlier Pollux has the set's own name. The new one would start without that one's data.
    fn find_older_layout(&self, owner: &Owner) -> Option<Refusal> {
        let name = format!("pollux-{}-0", owner.name);
        let claim = self.claims.get(&ObjectRef::new(&name).within(&owner.namespace))?;
        let cause = format!("the claim {name} has the data of a set of an earlier Pollux");
        let hint = "dump that data, then delete the set and its claims, and create it again";
        (claim.labels().get(SET_LABEL) == Some(&owner.name)).then(|| Refusal::new("metadata.name", cause, hint))
    }

    /// Writes the account of the pods.
    async fn apply_prerequisites(&self, owner: &Owner) -> kube::Result<()> {
        let objects::Prerequisites { account, role, binding } = objects::prerequisites(owner);
        self.apply(&account).await?;
        self.apply(&role).await?;
        self.apply(&binding).await?;
        // The operator may not read secrets, so it cannot patch one.
        self.create(&objects::secret(owner, &self.installation)).await
    }

    /// Writes the objects that stand in for the plain workload's NetworkPolicies and disruption budgets.
    async fn apply_restrictions(
        &self,
        owner: &Owner,
        workload: &Workload,
        neighbours: &Neighbours,
    ) -> kube::Result<()> {
        let budget = objects::budget(owner, neighbours.forbids_evictions(workload));
        if !neighbours.budgets.iter().any(|cached| is_owned(&**cached, owner) && is_current(&**cached, &budget)) {
            self.apply(&budget).await?;
        }
        let wanted = Policies::new(workload, &neighbours.policies).wanted(owner, self.client.default_namespace());
        let existing = Vec::from_iter(neighbours.policies.iter().filter(|policy| is_owned(&***policy, owner)));
        for policy in &wanted {
            if !existing.iter().any(|cached| cached.name_any() == policy.name_any() && is_current(&***cached, policy)) {
                self.apply(policy).await?;
            }
        }
        for cached in existing {
            if !wanted.iter().any(|policy| policy.name_any() == cached.name_any()) {
                tolerate(self.api_of(&**cached).delete(&cached.name_any(), &Default::default()).await, NOT_FOUND)?;
            }
        }
        Ok(())
    }

    /// Returns the StatefulSet, or `None` while a claim is missing that decides the size of the pods' own.
    fn wanted_stateful_set(&self, owner: &Owner, workload: &Workload, phase: Option<DataPhase>) -> Option<StatefulSet> {
        let claim = match self.cached_stateful_set(owner) {
            // It cannot change.
            Some(existing) => existing.spec.clone()?.volume_claim_templates.and_then(|mut claims| claims.pop()),
            None => {
                let sources = in_namespace(&self.claims, owner);
                let exists = |name: &String| sources.iter().any(|source| source.name_any() == *name);
                if workload.claims.iter().any(|claim| claim.template.is_none() && !exists(&claim.name)) {
                    return None;
                }
                objects::claim_template(workload, &sources)
            }
        };
        let has_pods = match phase {
            None | Some(DataPhase::InSet) => workload.should_run(),
            Some(DataPhase::Importing | DataPhase::Exporting) => true,
            Some(DataPhase::Released) => false,
        };
        Some(objects::stateful_set(owner, workload, &self.installation, claim, has_pods))
    }

    /// Creates or updates the StatefulSet and what it needs. Returns why the API server does not accept them.
    async fn apply_objects(
        &self,
        owner: &Owner,
        workload: &Workload,
        neighbours: &Neighbours,
        phase: Option<DataPhase>,
    ) -> Result<Option<String>> {
        let Some(wanted) = self.wanted_stateful_set(owner, workload, phase) else { return Ok(None) };
        let cached = self.cached_stateful_set(owner);
        let replicas = |set: &StatefulSet| set.spec.as_ref().and_then(|spec| spec.replicas);
        let mut is_unchanged = cached
            .as_deref()
            .is_some_and(|cached| is_current(cached, &wanted) && replicas(cached) == replicas(&wanted));
        if cached.is_none()
            && let Some(existing) = self.api_of(&wanted).get_opt(&wanted.name_any()).await?
        {
            if !is_owned(&existing, owner) {
                let name = wanted.name_any();
                return Ok(Some(format!(
                    "metadata.name: the set needs the name of the StatefulSet {name}; delete that"
                )));
            }
            is_unchanged = is_current(&existing, &wanted);
        }
        let apply_all = async {
            self.apply_restrictions(owner, workload, neighbours).await?;
            if is_unchanged {
                return Ok(());
            }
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
            let is_released = status.data == Some(DataPhase::Released);
            let cause = if is_released { RELEASED_CAUSE } else { "spec.replicas is 0" };
            status.set_condition(ConditionKind::PodsReady, false, "Stopped", cause);
            status.set_not_running("Stopped", cause);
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
        if matches!(status.state.as_deref(), None | Some("Invalid" | "Stopped")) && wanted > 0 && ready == 0 {
            status.set_not_running("Pending", "no pod is ready yet; the condition PodsReady has the cause");
        } else if !matches!(status.state.as_deref(), Some("Pending" | "Stopped"))
            && pods::is_status_orphaned(status, &pods)
        {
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
    async fn apply_endpoints(
        &self,
        owner: &Owner,
        workload: &Workload,
        neighbours: &Neighbours,
        status: &SetStatus,
    ) -> Result<()> {
        let services = Services::new(owner, workload, neighbours);
        let mut result = self.apply_own_service(owner, &services, &neighbours.services).await;
        let gateway_ports = match self.assign_ports(owner, &services.guest_ports()).await {
            Ok(assigned) => assigned,
            Err(error) => {
                result = Err(error);
                self.assigned_ports(owner).await?
            }
        };
        let mut gateways: Vec<_> = self.gateways.state().iter().filter_map(|pod| GatewayPod::of(pod)).collect();
        gateways.sort();
        let mut wanted = services.slices(&gateways, &gateway_ports, status.is_true(ConditionKind::Available));
        // The plain workload may serve then, and some Services also use endpoints that are not ready.
        if status.data != Some(DataPhase::InSet) {
            wanted.clear();
        }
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
        Ok(table.ports_of(&owner.set_name()))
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
        let set = owner.set_name();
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
    Workload::new(&owner.set_name(), &object).ok()
}
