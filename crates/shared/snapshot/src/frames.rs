//! Numbered messages on a stream. A reply has the number of its request, so that several can be outstanding.

use std::io::{self, Read, Write};
use std::time::Duration;

use afield_link::wire;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum size of a message. The changes of a job with a million files have a tenth of it.
pub const BYTES_MAX: u64 = 1 << 30;

/// The number of the empty frames with which a gateway shows that it is alive, and their interval.
pub const HEARTBEAT: u32 = 0;
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

pub fn write(mut stream: impl Write, number: u32, message: &[u8]) -> io::Result<()> {
    if message.len() as u64 > BYTES_MAX {
        return Err(io::Error::other("the message exceeds 1 GiB"));
    }
    stream.write_all(
        &[
            &number.to_le_bytes(),
            &(message.len() as u32).to_le_bytes(),
            message,
        ]
        .concat(),
    )
}

pub fn read(mut stream: impl Read) -> io::Result<(u32, Vec<u8>)> {
    let mut head = [[0; 4]; 2];
    stream.read_exact(head.as_flattened_mut())?;
    let [number, length] = head.map(u32::from_le_bytes);

    // The buffer grows only with the data that really arrives.
    let mut message = Vec::new();
    stream
        .take(BYTES_MAX.min(length.into()))
        .read_to_end(&mut message)?;
    match message.len() == length as usize {
        true => Ok((number, message)),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

pub fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    wire::encode(message).map_err(io::Error::other)
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    wire::decode(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Decodes a record that begins with the line [`FORMAT`](crate::FORMAT).
pub fn decode_stored<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let body = bytes.strip_prefix(crate::FORMAT);
    decode(body.ok_or_else(|| io::Error::other("it is damaged, or from a newer afield: upgrade afield"))?)
}

pub fn encode_stored(record: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok([crate::FORMAT, &encode(record)?].concat())
}
