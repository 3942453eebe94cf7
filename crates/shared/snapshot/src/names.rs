//! Identifiers, and names and paths that need not be UTF-8.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io;
use std::ops::Deref;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_bytes::ByteBuf;

/// A random number that identifies a snapshot or a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Id(u64);

impl Id {
    pub fn random() -> io::Result<Self> {
        let mut bytes = [0; 8];
        rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())?;
        Ok(Self(u64::from_ne_bytes(bytes)))
    }

    /// Returns the identifier after which a file is named, if it is.
    pub fn of_file(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?;
        let id = Self(u64::from_str_radix(name, 16).ok()?);
        (id.to_string() == name).then_some(id)
    }
}

impl fmt::Display for Id {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

macro_rules! bytes {
    ($(#[$comment:meta])* $name:ident($owned:ty => $borrowed:ty), $is_valid:expr) => {
        $(#[$comment])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $owned);

        impl Deref for $name {
            type Target = $borrowed;

            fn deref(&self) -> &$borrowed {
                &self.0
            }
        }

        impl<T: Into<$owned>> From<T> for $name {
            fn from(value: T) -> Self {
                Self(value.into())
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_bytes(OsStr::new(&self.0).as_bytes())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let bytes = ByteBuf::deserialize(deserializer)?.into_vec();
                match !bytes.contains(&0) && $is_valid(&bytes[..]) {
                    true => Ok(Self(OsString::from_vec(bytes).into())),
                    false => Err(serde::de::Error::custom("invalid name or path")),
                }
            }
        }
    };
}

bytes!(
    /// One component of a path, other than `.` and `..`.
    Name(OsString => OsStr),
    |bytes: &[u8]| !matches!(bytes, b"" | b"." | b"..") && !bytes.contains(&b'/')
);

bytes!(
    /// An absolute path without `..`.
    RawPath(PathBuf => Path),
    |bytes: &[u8]| {
        let path = Path::new(OsStr::from_bytes(bytes));
        path.is_absolute() && path.components().all(|part| part != Component::ParentDir)
    }
);

impl RawPath {
    /// Returns the path relative to the root directory.
    pub fn inner(&self) -> &Path {
        self.0.strip_prefix("/").unwrap_or(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use afield_link::wire::{decode, encode};

    use super::*;

    #[test]
    fn a_decoded_name_or_path_never_leads_upwards() {
        let (mut random, mut accepted) = (fastrand::Rng::with_seed(1), 0);
        for _ in 0..20_000 {
            let text = Vec::from_iter((0..random.usize(..6)).map(|_| b"/..a\0\xff"[random.usize(..6)]));
            let bytes = encode(&ByteBuf::from(text.clone())).unwrap();
            if let Ok(name) = decode::<Name>(&bytes) {
                assert_eq!(Path::new("/top").join(&*name).parent(), Some(Path::new("/top")));
                assert_eq!(encode(&name).unwrap(), bytes);
            }
            if let Ok(path) = decode::<RawPath>(&bytes) {
                let is_normal = |part| matches!(part, Component::Normal(_));
                assert!(path.inner().components().all(is_normal), "{text:?}");
                accepted += 1;
            }
        }
        assert!(accepted > 100);
    }
}
