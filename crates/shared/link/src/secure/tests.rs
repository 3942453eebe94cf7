//! Tests TLS handshakes and encrypted data transfer over loopback.

use std::io::{ErrorKind, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use super::{Identity, SecureError, SecureStream, Secured, accept, connect};
use crate::byte_stream::ByteStream;

fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    (near, listener.accept().unwrap().0)
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(10)
}

/// Returns home's and the node's end of a new TLS connection.
fn pair() -> (Secured, Secured) {
    let (near, far) = sockets();
    let (home, node) = (Identity::ephemeral().unwrap(), Identity::ephemeral().unwrap());
    let (home_key, node_key) = (home.fingerprint(), node.fingerprint());
    let serving = std::thread::spawn(move || accept(far, &node, soon()).unwrap());
    let near = connect(near, &home, Some(node_key), soon()).unwrap();
    let far = serving.join().unwrap();
    assert_eq!((near.peer, far.peer), (node_key, home_key));
    (near, far)
}

fn encrypt(end: &mut Secured, text: &[u8]) -> Vec<u8> {
    let mut records = Vec::new();
    end.tls.writer().write_all(text).unwrap();
    end.tls.write_tls(&mut records).unwrap();
    records
}

#[test]
fn split_records_and_key_updates_lose_nothing() {
    let (mut home, node) = pair();
    let node = SecureStream::new(node).unwrap();
    home.socket.set_nodelay(true).unwrap();
    for size in [1, 500, 16383, 16384, 16385, 30000] {
        for read_size in [7, 10_000, 1 << 18] {
            let text: Vec<u8> = (0..size).map(|index| (index % 251) as u8).collect();
            home.tls.refresh_traffic_keys().unwrap();
            let records = encrypt(&mut home, &text);
            let (start, rest) = records.split_at(records.len() / 3);
            let (mut buffer, mut received) = (vec![0; read_size], Vec::new());
            home.socket.write_all(start).unwrap();
            assert_eq!(
                node.read(&mut buffer, false).unwrap_err().kind(),
                ErrorKind::WouldBlock
            );
            home.socket.write_all(rest).unwrap();
            while received.len() < size {
                let count = node.read(&mut buffer, true).unwrap();
                assert!(count > 0);
                received.extend_from_slice(&buffer[..count]);
            }
            assert!(received == text && !node.has_buffered());
        }
    }
}

#[test]
fn data_after_close_notify_is_ignored() {
    let (mut home, node) = pair();
    let mut records = encrypt(&mut home, b"last words");
    home.tls.send_close_notify();
    home.tls.write_tls(&mut records).unwrap();
    records.extend([7; 20_000]);
    home.socket.write_all(&records).unwrap();
    let node = SecureStream::new(node).unwrap();
    let read = || node.read(&mut [0; 100], true).unwrap();
    assert_eq!([read(), read(), read()], [10, 0, 0]);
}

#[test]
fn damaged_and_repeated_records_are_refused() {
    for damaged in [None, Some(5), Some(12), Some(30)] {
        let (mut home, node) = pair();
        let node = SecureStream::new(node).unwrap();
        let mut record = encrypt(&mut home, &[7; 20]);
        if let Some(index) = damaged {
            record[index] ^= 1;
        } else {
            home.socket.write_all(&record).unwrap();
            assert_eq!(node.read(&mut [0; 100], true).unwrap(), 20);
        }
        home.socket.write_all(&record).unwrap();
        assert_eq!(
            node.read(&mut [0; 100], true).unwrap_err().kind(),
            ErrorKind::InvalidData
        );
    }
}

#[test]
fn data_that_rustls_already_holds_is_reported_and_delivered() {
    let (mut home, mut node) = pair();
    let record = encrypt(&mut home, b"first words");
    node.tls.read_tls(&mut &record[..]).unwrap();
    node.tls.process_new_packets().unwrap();
    let node = SecureStream::new(node).unwrap();
    assert!(node.has_buffered());
    assert_eq!(node.read(&mut [0; 100], false).unwrap(), 11);
}

#[test]
fn a_node_with_another_key_is_refused() {
    let (near, far) = sockets();
    let (home, node) = (Identity::ephemeral().unwrap(), Identity::ephemeral().unwrap());
    let expected = home.fingerprint();
    let found = node.fingerprint();
    let serving = std::thread::spawn(move || accept(far, &node, soon()).map(drop));
    let error = connect(near, &home, Some(expected), soon()).unwrap_err();
    assert!(
        matches!(error, SecureError::OtherKey { found: other, .. } if other == found),
        "{error}"
    );
    // The node receives the alert.
    assert!(matches!(serving.join().unwrap(), Err(SecureError::Tls(_))));
}

#[test]
fn handshakes_with_strangers_end() {
    let node = Identity::ephemeral().unwrap();
    for bytes in [
        &b"GET / HTTP/1.0\r\n\r\n"[..],
        &[0; 100],
        &[22, 3, 1, 255, 255],
        &[22, 3, 1, 0, 0],
    ] {
        let (near, far) = sockets();
        (&near).write_all(bytes).unwrap();
        near.shutdown(std::net::Shutdown::Write).unwrap();
        assert!(accept(far, &node, soon()).is_err());
    }
    let (_near, far) = sockets();
    assert!(matches!(
        accept(far, &node, Instant::now() + Duration::from_millis(50)),
        Err(SecureError::Timeout)
    ));
}
