//! Tests of the times that home gives to dated changes.

use std::fs::File;
use std::time::{Duration, SystemTime};

use afield_abi::fuse::{Opcode, RequestHeader, SetAttributesRequest, set_flag};
use afield_link::deferred::DATED;
use zerocopy::{FromBytes, IntoBytes};

use super::{Client, encode};

/// Touches a file whose mtime is `before` with this `date`, and returns its new mtime.
fn touch(client: &Client, name: &str, before: SystemTime, date: SystemTime) -> SystemTime {
    File::create(client.path(name))
        .unwrap()
        .set_modified(before)
        .unwrap();
    let set = SetAttributesRequest {
        valid: set_flag::MODIFY_TIME | set_flag::MODIFY_TIME_NOW,
        ..SetAttributesRequest::default()
    };
    let ids = client.service.tree.credentials.own();
    let mut request = encode(
        Opcode::SetAttributes as u32,
        client.inode(name),
        ids,
        &[set.as_bytes()],
    );
    RequestHeader::mut_from_prefix(&mut request).unwrap().0.padding = DATED;

    let date = date.duration_since(SystemTime::UNIX_EPOCH).unwrap();
    client.service.dates.set(date.as_nanos() as u64);
    client.service.handle(&request, &mut Vec::new());
    client.path(name).metadata().unwrap().modified().unwrap()
}

#[test]
fn a_date_neither_lowers_a_time_nor_hides_a_late_change() {
    let (client, old, step) = (Client::new(), SystemTime::UNIX_EPOCH, Duration::from_millis(50));
    let date = SystemTime::now() - 2 * step;
    let mtime = touch(&client, "punctual", old, date);
    assert!(mtime == date || date.elapsed().unwrap() > Duration::from_secs(1));

    assert!(touch(&client, "disturbed", date + step, date) > date + step);

    let late = touch(&client, "late", old, date - Duration::from_secs(1));
    assert!(late > date);
    assert!(touch(&client, "following", old, date) >= late);
}
