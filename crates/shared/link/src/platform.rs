//! Checks the peer's architecture and page size, before anything is decoded that depends on them.

use afield_linux::arch::{NAME, PAGE_BYTES_MIN, Platform};
use thiserror::Error;

use crate::PROTOCOL;
use crate::contents::CHUNK_BYTES;
use crate::wire::presentable;

/// Why a peer's machine cannot be used. The messages follow its name.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum Unsupported {
    #[error(
        "has the architecture {0}, not {NAME}: a node runs home's programs unchanged, so both need the same; use another machine"
    )]
    Architecture(String),
    #[error("has pages of {0} bytes: use a kernel with 4K, 16K or 64K pages")]
    PageSize(u64),
}

/// Checks an encoded [`Hello`](crate::wire::Hello) or [`Welcome`](crate::wire::Welcome). One that is malformed or of another
/// version passes, and is left to its decoder.
pub fn check(payload: &[u8]) -> Result<(), Unsupported> {
    let Ok(((PROTOCOL, _, peer), _)) = postcard::take_from_bytes::<(u32, &str, Platform)>(payload) else {
        return Ok(());
    };

    let sizes = PAGE_BYTES_MIN..=CHUNK_BYTES as u64;
    if peer.architecture != NAME {
        Err(Unsupported::Architecture(presentable(&peer.architecture)))
    } else if !peer.page_bytes.is_power_of_two() || !sizes.contains(&peer.page_bytes) {
        Err(Unsupported::PageSize(peer.page_bytes))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_start_of_a_message_of_this_version_is_judged() {
        let judge = |protocol: u32, name: &str, page_bytes: u64| {
            check(&crate::wire::encode(&(protocol, "1.0", name, page_bytes, "more")).unwrap())
        };

        for bytes in [4 << 10, 16 << 10, 64 << 10] {
            assert_eq!(judge(PROTOCOL, NAME, bytes), Ok(()));
        }
        for bytes in [0, 2048, 12 << 10, 1 << 63] {
            assert_eq!(judge(PROTOCOL, NAME, bytes), Err(Unsupported::PageSize(bytes)));
        }
        assert_eq!(
            judge(PROTOCOL, "s390\n", 4096),
            Err(Unsupported::Architecture("s390 ".to_owned()))
        );
        assert_eq!(judge(PROTOCOL - 1, "s390", 0), Ok(()));
    }
}
