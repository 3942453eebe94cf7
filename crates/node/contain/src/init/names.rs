//! The job's host name, and the DNS queries that init answers itself.
//!
//! Programs record the host name with the pid in a lock file, and then know that they cannot test a pid from elsewhere. The name
//! ends in `.localhost`, so that a resolver that is asked through one of home's sockets finds it too.
//!
//! # References
//! RFC 1035, section 4.1; RFC 6761, section 6.3

use std::io;

use afield_linux::Pid;

const HEADER_BYTES: usize = 12;
const SERVER_FAILURE: u8 = 2;
/// The type `A` and the class `IN`.
const ADDRESS: [u8; 4] = [0, 1, 0, 1];

/// Derives the host name of a job's own container from home's and from its `pid`.
pub(super) fn set_host_name(pid: Pid) -> io::Result<()> {
    let home = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let name = format!("job{pid}-{}.localhost", label(&home).unwrap_or("home"));
    Ok(rustix::system::sethostname(name.as_bytes())?)
}

/// Returns the start of `text` that can be part of a host name.
pub(crate) fn label(text: &str) -> Option<&str> {
    let is_allowed = |it: &u8| it.is_ascii_alphanumeric() || *it == b'-';
    let length = text.bytes().take_while(is_allowed).take(32).count();
    Some(text[..length].trim_matches('-')).filter(|it| !it.is_empty())
}

/// Answers a query if it asks for `host`.
pub(super) fn answer(query: &[u8], host: &str) -> Option<Vec<u8>> {
    let (labels, mut reply) = begin_reply(query, 0)?;
    if !labels.join(&b'.').eq_ignore_ascii_case(host.as_bytes()) {
        return None;
    }

    if reply.ends_with(&ADDRESS) {
        let (same_name, lifetime, value) = ([0xc0, HEADER_BYTES as u8], [0; 4], [0, 4, 127, 0, 0, 1]);
        reply.extend([&same_name[..], &ADDRESS, &lifetime, &value].concat());
        reply[7] = 1;
    }
    Some(reply)
}

/// Answers a query that cannot reach its server, so that the program need not wait for a timeout.
pub fn failure(query: &[u8]) -> Option<Vec<u8>> {
    Some(begin_reply(query, SERVER_FAILURE)?.1)
}

/// Returns the labels of a query's only question, and a reply without records.
fn begin_reply(query: &[u8], code: u8) -> Option<(Vec<&[u8]>, Vec<u8>)> {
    let &[first, second, flags @ (0 | 1), _, 0, 1, ..] = query else {
        return None;
    };

    let (mut labels, mut end) = (Vec::new(), HEADER_BYTES);
    while let length @ 1.. = usize::from(*query.get(end)?) {
        labels.push(query.get(end + 1..end + 1 + length)?);
        end += 1 + length;
    }

    let header = [first, second, 0x84 | flags, 0x80 | code, 0, 1, 0, 0, 0, 0, 0, 0];
    Some((
        labels,
        [&header, query.get(HEADER_BYTES..end + 1 + ADDRESS.len())?].concat(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUERY: &[u8] = b"id\x01\x20\0\x01\0\0\0\0\0\0\x03Job\x09localhost\0\0\x01\0\x01";

    #[test]
    fn only_the_jobs_name_is_answered() {
        assert!(answer(QUERY, "job.localhost").unwrap().ends_with(&[127, 0, 0, 1]));
        assert_eq!(answer(QUERY, "other.localhost"), None);
    }

    #[test]
    fn a_reply_to_any_bytes_repeats_their_question() {
        let (mut random, mut replies) = (fastrand::Rng::with_seed(1), 0);
        for _ in 0..20_000 {
            let mut query = QUERY.to_vec();
            query[random.usize(..QUERY.len())] = random.u8(..);
            query.resize(random.usize(..2 * QUERY.len()), random.u8(..4));

            if let Some(reply) = failure(&query) {
                assert_eq!(reply[..2], query[..2]);
                assert!(
                    query[HEADER_BYTES..].starts_with(&reply[HEADER_BYTES..]),
                    "{query:?}"
                );
                replies += 1;
            }
        }
        assert!(replies > 1000);
    }
}
