//! The decoder reads what `minicbor_serde` writes.
#![cfg(target_arch = "x86_64")]

mod sample;

use pollux_runner::decoder::from_slice;
use sample::{Newtype, Pair, Sample, Unit};
use serde::{Deserialize, Serialize, Serializer};
use std::time::Duration;

fn encode(value: &impl Serialize) -> Vec<u8> {
    minicbor_serde::to_vec(value).expect("encode the value")
}

fn samples() -> Vec<Sample> {
    let address = "[::1]:80".parse().expect("parse the address");
    vec![
        Sample::UnitVariant,
        Sample::VariantWhoseNameHasMoreThan23Bytes,
        Sample::Unsigned(u8::MAX, u32::MAX, u64::MAX, u128::MAX),
        Sample::Signed(i8::MIN, i64::MIN, i128::MIN),
        Sample::Text('ß', "größer".into()),
        Sample::Bytes(vec![0xff; 30], [1, 2]),
        Sample::Structs(Unit, Newtype(Some(-1)), Pair(1, -300)),
        Sample::Standard(1..2, Duration::new(3, 4), address, Ok(())),
        Sample::Map([(1, [2, 3]), (4, [5, 6])].into()),
        Sample::Fields { required: 1, optional: None },
    ]
}

#[test]
fn every_shape_is_decoded_and_every_truncation_is_an_error() {
    let encoded = encode(&samples());
    assert_eq!(from_slice::<Vec<Sample>>(&encoded).expect("decode the samples"), samples());
    for len in 0..encoded.len() {
        assert!(from_slice::<Vec<Sample>>(&encoded[..len]).is_err(), "{len} bytes");
    }
}

#[test]
fn collections_may_have_an_indefinite_length() {
    struct Filtered;
    impl Serialize for Filtered {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_seq((0..5).filter(|number| number % 2 == 1))
        }
    }
    let encoded = encode(&(Filtered, 7));
    assert_eq!(encoded, [0x82, 0x9f, 1, 3, 0xff, 7]);
    assert_eq!(from_slice::<(Vec<u8>, u8)>(&encoded).expect("decode the array"), (vec![1, 3], 7));
    assert!(from_slice::<Vec<u8>>(&[0x9f, 1]).is_err());
    let map = from_slice::<std::collections::BTreeMap<u8, u8>>(&[0xbf, 1, 2, 0xff]);
    assert_eq!(map.expect("decode the map"), [(1, 2)].into());
}

#[test]
fn fields_may_be_added_removed_and_reordered() {
    #[derive(Serialize)]
    struct Earlier {
        second: u8,
        removed: Vec<Sample>,
        first: u8,
    }
    #[derive(Debug, PartialEq, Deserialize)]
    struct Later {
        first: u8,
        #[serde(default)]
        added: u8,
        optional: Option<u8>,
        second: u8,
    }
    let encoded = encode(&Earlier { second: 2, removed: samples(), first: 1 });
    let later = from_slice::<Later>(&encoded).expect("decode the earlier type");
    assert_eq!(later, Later { first: 1, added: 0, optional: None, second: 2 });
}

#[test]
fn errors_name_what_does_not_fit() {
    #[derive(Serialize)]
    enum Other {
        Unknown,
        Fields { optional: u8 },
        Signed(i8, i8),
    }
    let error = |value| from_slice::<Sample>(&encode(&value)).expect_err("the value is no sample").to_string();
    assert!(error(Other::Unknown).contains("unknown variant `Unknown`"));
    assert!(error(Other::Fields { optional: 1 }).contains("missing field `required`"));
    assert!(error(Other::Signed(1, 2)).contains("expected 3 elements"));
}

#[test]
fn seed_of_the_fuzz_target_has_every_variant() {
    let seed = include_bytes!("../../../../../fuzz/seeds/runner/state");
    assert_eq!(from_slice::<Vec<Sample>>(seed).expect("decode the seed").len(), samples().len());
}
