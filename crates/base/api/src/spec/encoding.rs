//! Connects a specification to serde, so that its derived parser is compiled only once.
//!
//! That parser is large, and the compiler would copy it for each format and each crate that reads a specification. Every
//! format is therefore read as a JSON value first. `remote = "Self"` makes the derived functions inherent ones.

use super::Spec;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use serde_path_to_error::{Error, Track};

/// The error has the path of the invalid key.
pub(super) fn decode(value: &Value) -> Result<Spec, Error<serde_json::Error>> {
    let mut track = Track::new();
    let result = Spec::deserialize(serde_path_to_error::Deserializer::new(value, &mut track));
    result.map_err(|error| Error::new(track.path(), error))
}

impl<'de> Deserialize<'de> for Spec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        decode(&Value::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

impl Serialize for Spec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}
