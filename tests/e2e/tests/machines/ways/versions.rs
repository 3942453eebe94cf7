//! When home and a node have different protocol versions, the error says which side to upgrade.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use afield_e2e::free_address;
use afield_link::PROTOCOL;
use afield_link::preamble::{Answer, PREAMBLE_BYTES, Preamble, SessionId};
use afield_link::secure::Identity;

use super::{TIME_MAX, arena_with};

const HOME: &str = "upgrade home: replace its afield with a copy of the node's, then run `afield agent stop`";
const NODE: &str = "upgrade the node: replace its afield with a copy of home's, then restart `afield node`";

#[test]
fn home_names_the_older_side() {
    let mut arena = arena_with("");
    for (protocol, refusal, advice) in [
        (PROTOCOL - 1, "9.9".to_owned(), NODE),
        (PROTOCOL + 1, format!("9.9; {HOME}"), HOME),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        arena.trust(
            &address,
            &Identity::ephemeral().unwrap().fingerprint().to_string(),
        );
        std::thread::spawn(move || {
            let mut socket = listener.accept().unwrap().0;
            socket.read_exact(&mut [0; PREAMBLE_BYTES]).unwrap();
            let mut answer = Answer::Refused(refusal).encode();
            answer[8..12].copy_from_slice(&protocol.to_le_bytes());
            socket.write_all(&answer).unwrap();
        });
        let outcome = arena.run(&arena.afield(&["run", "--on", &address, "true"]));
        outcome.expect_exit(125);
        let message = outcome.message();
        assert!(
            message.contains(&format!("protocol {protocol} (afield 9.9)")),
            "{message}"
        );
        assert!(message.trim_end().ends_with(advice), "{message}");
    }
    arena.expect_clean();
}

#[test]
fn the_node_names_the_older_side() {
    let mut arena = arena_with("");
    let address = free_address();
    arena.start_node_at(&address);
    for (protocol, advice) in [(PROTOCOL - 1, HOME), (PROTOCOL + 1, NODE)] {
        let mut socket = TcpStream::connect(&address).unwrap();
        socket.set_read_timeout(Some(TIME_MAX)).unwrap();
        let session = SessionId([0; 16]);
        socket
            .write_all(&Preamble { protocol, session }.encode())
            .unwrap();
        let mut answer = Vec::new();
        socket.read_to_end(&mut answer).unwrap();
        assert!(answer.ends_with(advice.as_bytes()), "{}", answer.escape_ascii());
    }
    arena.expect_clean();
}
