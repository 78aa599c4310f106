//! Watches objects that the users of any namespace can write.
//!
//! One object that cannot be decoded stops the watch of all namespaces. A user may set the times in
//! `metadata.managedFields`, and the API server accepts later ones than `k8s_openapi` can hold. Pollux does not need that
//! field, so it is removed before an object is decoded.

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use kube::api::ObjectMeta;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Resource};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::borrow::Cow;
use std::fmt::Debug;

/// An object without `metadata.managedFields`.
#[derive(Clone, Debug)]
pub(crate) struct Watched<K>(K);

impl<'de, K: DeserializeOwned> Deserialize<'de> for Watched<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut object = Value::deserialize(deserializer)?;
        if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
            metadata.remove("managedFields");
        }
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
    use k8s_openapi::api::core::v1::Service;
    use kube::api::DynamicObject;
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
}
