//! CPU models presented to the guest. Source: the System V ABI for AMD64, 3.1.1, "Micro-Architecture Levels".

use pollux_types::CpuFeatures;
use serde::{Deserialize, Serialize};

/// The CPU feature set that the guest sees. With fewer features, more hosts can act as the backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum CpuModel {
    /// All features of the host on which the machine starts.
    #[default]
    #[serde(rename = "host")]
    Host,
    /// Up to SSE4.2, plus AES and PCLMULQDQ if the host on which the machine starts has them.
    #[serde(rename = "x86-64-v2")]
    V2,
    /// Adds AVX2, FMA, BMI1 and BMI2.
    #[serde(rename = "x86-64-v3")]
    V3,
}

/// How a new machine derives its CPU from the host's.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CpuChoice {
    pub model: CpuModel,
    /// Of the features that `model` takes from the host, the machine gets only these.
    pub limit: Option<CpuFeatures>,
}

impl std::str::FromStr for CpuModel {
    type Err = serde::de::value::Error;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::deserialize(serde::de::value::StrDeserializer::new(name))
    }
}
