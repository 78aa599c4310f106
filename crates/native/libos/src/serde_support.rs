//! Encodings for the fields of the library OS's state that `serde` cannot derive, or would encode byte by byte.

use crate::RootImage;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_bytes::{ByteBuf, Bytes};

/// Stands in for the root image, which is no part of the encoded state.
#[must_use]
pub fn empty_root_image() -> RootImage {
    Arc::new([])
}

/// Lets a type with many instances leave a field out.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A queue of bytes as a byte string.
pub(crate) mod byte_queue {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(queue: &VecDeque<u8>, serializer: S) -> Result<S::Ok, S::Error> {
        let (front, back) = queue.as_slices();
        serializer.serialize_bytes(&[front, back].concat())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<VecDeque<u8>, D::Error> {
        Ok(ByteBuf::deserialize(deserializer)?.into_vec().into())
    }
}

/// An array of more than 32 elements as a sequence.
pub(crate) mod long_array {
    use super::*;

    pub(crate) fn serialize<S: Serializer, T: Serialize>(array: &[T], serializer: S) -> Result<S::Ok, S::Error> {
        array.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D, T, const N: usize>(deserializer: D) -> Result<[T; N], D::Error>
    where
        D: Deserializer<'de>,
        T: Deserialize<'de>,
    {
        let elements = Vec::<T>::deserialize(deserializer)?;
        elements.try_into().map_err(|_| D::Error::custom("an array has the wrong length"))
    }
}

/// Pages by their index, each as a byte string.
pub(crate) mod pages {
    use super::*;

    type Pages<const N: usize> = BTreeMap<u64, Box<[u8; N]>>;

    pub(crate) fn serialize<S: Serializer, const N: usize>(pages: &Pages<N>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(pages.iter().map(|(index, page)| (index, Bytes::new(&page[..]))))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, const N: usize>(
        deserializer: D,
    ) -> Result<Pages<N>, D::Error> {
        let mut pages = BTreeMap::new();
        for (index, bytes) in Vec::<(u64, ByteBuf)>::deserialize(deserializer)? {
            let page =
                bytes.into_boxed_slice().try_into().map_err(|_| D::Error::custom("a page has the wrong length"))?;
            pages.insert(index, page);
        }
        Ok(pages)
    }
}
