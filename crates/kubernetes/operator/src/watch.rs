//! Watches objects that the users of any namespace can write.
//!
//! One object that cannot be decoded stops the watch of all namespaces. A user may set some times, as in
//! `metadata.managedFields` or in the metadata of a template, and the API server accepts later ones than `k8s_openapi` can
//! hold. Those are made earlier before an object is decoded. It also accepts `managedFields` that are nested more deeply
//! than `serde_json` allows. Those are cut off.

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use kube::api::{ListParams, ObjectMeta};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Resource};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Debug;

/// The API server writes times in UTC. `k8s_openapi` holds only a part of the last two days of the year 9999.
const LAST_DAYS: &str = "9999-12-3";
const LATEST_TIME: &str = "9999-12-29T23:59:59Z";

/// Deeper than any `fieldsV1` in the watched kinds.
const MAX_SPLIT_DEPTH: usize = 16;

/// Parses `raw`, which is at `depth` in its object. The parts that cannot be parsed become null.
fn parse_partly(raw: &RawValue, depth: usize) -> Value {
    if let Ok(value) = serde_json::from_str(raw.get()) {
        return value;
    }
    if depth == MAX_SPLIT_DEPTH {
        return Value::Null;
    }
    if let Ok(fields) = serde_json::from_str::<BTreeMap<String, &RawValue>>(raw.get()) {
        return fields.into_iter().map(|(name, field)| (name, parse_partly(field, depth + 1))).collect();
    }
    match serde_json::from_str::<Vec<&RawValue>>(raw.get()) {
        Ok(elements) => elements.into_iter().map(|element| parse_partly(element, depth + 1)).collect(),
        Err(_) => Value::Null,
    }
}

/// Limits all fields in `value` that are named like times. The parser has bounded the depth.
fn limit_times(value: &mut Value) {
    match value {
        Value::Array(elements) => {
            for element in elements {
                limit_times(element);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                let is_time = name == "time" || name.ends_with("Time") || name.ends_with("Timestamp");
                if is_time && field.as_str().is_some_and(|text| text.starts_with(LAST_DAYS)) {
                    *field = LATEST_TIME.into();
                }
                limit_times(field);
            }
        }
        _ => {}
    }
}

/// An object whose times can be decoded, and that lacks the bulky `metadata.managedFields`.
#[derive(Clone, Debug)]
pub(crate) struct Watched<K>(K);

impl<'de, K: DeserializeOwned> Deserialize<'de> for Watched<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut object = parse_partly(&Box::<RawValue>::deserialize(deserializer)?, 0);
        if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
            metadata.remove("managedFields");
        }
        limit_times(&mut object);
        serde_json::from_value(object).map(Self).map_err(D::Error::custom)
    }
}

impl<K: Resource> Resource for Watched<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(dynamic_type: &Self::DynamicType) -> Cow<'_, str> {
        K::kind(dynamic_type)
    }

    fn group(dynamic_type: &Self::DynamicType) -> Cow<'_, str> {
        K::group(dynamic_type)
    }

    fn version(dynamic_type: &Self::DynamicType) -> Cow<'_, str> {
        K::version(dynamic_type)
    }

    fn plural(dynamic_type: &Self::DynamicType) -> Cow<'_, str> {
        K::plural(dynamic_type)
    }

    fn meta(&self) -> &ObjectMeta {
        self.0.meta()
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.0.meta_mut()
    }
}

/// Like [`Api::list`].
pub(crate) async fn list<K>(api: Api<Watched<K>>, selection: &ListParams) -> kube::Result<Vec<K>>
where
    K: Clone + DeserializeOwned + Debug,
{
    Ok(api.list(selection).await?.items.into_iter().map(|Watched(object)| object).collect())
}

/// Like [`watcher()`], which also leaves the backoff after an error to the caller.
pub(crate) fn watch<K>(api: Api<Watched<K>>, config: watcher::Config) -> BoxStream<'static, watcher::Result<Event<K>>>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let unwrap = |event| match event {
        Event::Apply(Watched(object)) => Event::Apply(object),
        Event::Delete(Watched(object)) => Event::Delete(object),
        Event::Init => Event::Init,
        Event::InitApply(Watched(object)) => Event::InitApply(object),
        Event::InitDone => Event::InitDone,
    };
    watcher(api, config).map_ok(unwrap).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::apps::v1::StatefulSet;
    use k8s_openapi::api::core::v1::Service;
    use kube::api::{DynamicObject, ObjectList, WatchEvent};
    use serde_json::json;

    #[test]
    fn object_with_the_latest_time_is_decoded() {
        let metadata = json!({ "name": "late", "managedFields": [{ "time": "9999-12-31T23:59:59Z" }] });
        let object = json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata });
        assert!(Service::deserialize(&object).is_err(), "the library holds this time now, so `Watched` can go");
        let service = Watched::<Service>::deserialize(&object).expect("decode the Service");
        assert_eq!(service.meta().name.as_deref(), Some("late"));
        Watched::<DynamicObject>::deserialize(&object).expect("decode the object");
    }

    #[test]
    fn late_times_in_templates_are_decoded() {
        let metadata = json!({ "creationTimestamp": "9999-12-31T23:59:59Z", "managedFields": [{ "time": "9999-12-30T23:00:00Z" }] });
        let status = json!({ "conditions": [{ "lastProbeTime": "9999-12-31T00:00:00Z" }] });
        let spec = json!({ "template": { "metadata": metadata }, "volumeClaimTemplates": [{ "status": status }] });
        let object = json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "spec": spec });
        assert!(StatefulSet::deserialize(&object).is_err());
        Watched::<StatefulSet>::deserialize(&object).expect("decode the StatefulSet");
    }

    #[test]
    fn deeply_nested_object_is_decoded_in_a_list_and_in_an_event() {
        let metadata = json!({ "name": "deep", "managedFields": [{ "fieldsV1": "FIELDS" }] });
        let object = json!({ "metadata": metadata, "spec": { "template": { "metadata": metadata } } });
        let fields = r#"{"f:a":"#.repeat(9000) + "{}" + &"}".repeat(9000);
        let object = object.to_string().replace(r#""FIELDS""#, &fields);
        assert!(serde_json::from_str::<Value>(&object).is_err());
        let list = format!(r#"{{"apiVersion":"v1","kind":"List","metadata":{{}},"items":[{object}]}}"#);
        let list: ObjectList<Watched<StatefulSet>> = serde_json::from_str(&list).expect("decode the list");
        assert_eq!(list.items[0].meta().name.as_deref(), Some("deep"));
        let event = format!(r#"{{"type":"ADDED","object":{object}}}"#);
        serde_json::from_str::<WatchEvent<Watched<DynamicObject>>>(&event).expect("decode the event");
    }
}
