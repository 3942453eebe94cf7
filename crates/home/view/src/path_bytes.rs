//! Serializes paths as bytes, for `#[serde(with)]`. By itself, serde rejects a path that is not UTF-8.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Access;

/// A path or a collection of paths.
pub(crate) trait Paths: Clone {
    type Encoded: Serialize + DeserializeOwned;

    fn encode(self) -> Self::Encoded;
    fn decode(encoded: Self::Encoded) -> Self;
}

macro_rules! paths {
    ($plain:ty, $encoded:ty, |$value:ident| $convert:expr) => {
        impl Paths for $plain {
            type Encoded = $encoded;

            fn encode(self) -> $encoded {
                let $value = self;
                $convert
            }

            fn decode($value: $encoded) -> Self {
                $convert
            }
        }
    };
}

paths!(PathBuf, OsString, |path| path.into());
paths!(Option<PathBuf>, Option<OsString>, |path| path.map(Into::into));
paths!(Vec<PathBuf>, Vec<OsString>, |paths| paths
    .into_iter()
    .map(Into::into)
    .collect());
paths!(BTreeMap<PathBuf, Access>, Vec<(OsString, Access)>, |rules| {
    rules.into_iter().map(|(path, access)| (path.into(), access)).collect()
});

pub(crate) fn serialize<S: Serializer>(paths: &impl Paths, serializer: S) -> Result<S::Ok, S::Error> {
    paths.clone().encode().serialize(serializer)
}

pub(crate) fn deserialize<'de, T: Paths, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::Encoded::deserialize(deserializer).map(T::decode)
}
