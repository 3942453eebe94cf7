//! Tests of the times that home gives to dated changes.

use std::fs::File;
use std::time::{Duration, SystemTime};

use afield_abi::fuse::{AttributesReply, Opcode, ReplyHeader, RequestHeader, SetAttributesRequest, set_flag};
use afield_link::deferred::DATED;
use zerocopy::{FromBytes, IntoBytes};

use super::{Client, encode};

/// Touches a file, with or without the latest date, and returns its new mtime.
fn touch_inode(client: &Client, inode: u64, name: &str, padding: u16) -> SystemTime {
    let set = SetAttributesRequest {
        valid: set_flag::MODIFY_TIME | set_flag::MODIFY_TIME_NOW,
        ..SetAttributesRequest::default()
    };
    let ids = client.service.tree.credentials.own();
    let mut request = encode(Opcode::SetAttributes as u32, inode, ids, &[set.as_bytes()]);
    RequestHeader::mut_from_prefix(&mut request).unwrap().0.padding = padding;

    let mut reply = Vec::new();
    client.service.handle(&request, &mut reply);
    let mtime = client.path(name).metadata().unwrap().modified().unwrap();
    if padding != DATED {
        let (reply, _) = AttributesReply::read_from_prefix(&reply[size_of::<ReplyHeader>()..]).unwrap();
        let reported = Duration::new(reply.attributes.mtime, reply.attributes.mtime_nanoseconds);
        assert_eq!(SystemTime::UNIX_EPOCH + reported, mtime);
    }
    mtime
}

fn create(client: &Client, name: &str, mtime: SystemTime) -> u64 {
    let file = File::create(client.path(name)).unwrap();
    file.set_modified(mtime).unwrap();
    client.inode(name)
}

fn set_date(client: &Client, date: SystemTime) {
    let date = date.duration_since(SystemTime::UNIX_EPOCH).unwrap();
    client.service.dates.set(date.as_nanos() as u64);
}

/// Touches a file whose mtime is `before` with this `date`, and returns its new mtime.
fn touch(client: &Client, name: &str, before: SystemTime, date: SystemTime) -> SystemTime {
    let inode = create(client, name, before);
    set_date(client, date);
    touch_inode(client, inode, name, DATED)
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
    assert!(touch(&client, "following", old, date) > late);
}

#[test]
fn changes_that_a_stall_has_brought_together_get_different_times() {
    let (client, old) = (Client::new(), SystemTime::UNIX_EPOCH);
    let names = Vec::from_iter((0..40).map(|number| number.to_string()));
    let inodes = Vec::from_iter(names.iter().map(|name| create(&client, name, old)));

    let (mut date, mut times) = (SystemTime::now() - Duration::from_secs(10), Vec::new());
    for (position, (inode, name)) in inodes.into_iter().zip(&names).enumerate() {
        let is_dated = position >= names.len() / 2;
        date += Duration::from_millis(10);
        match is_dated {
            true => set_date(&client, date),
            false => client.service.dates.pause(),
        }
        times.push(touch_inode(
            &client,
            inode,
            name,
            if is_dated { DATED } else { 0 },
        ));
    }
    assert!(times.is_sorted_by(|one, next| one < next), "{times:?}");
}

#[test]
fn no_change_is_older_than_a_date_in_the_near_future() {
    let (client, old) = (Client::new(), SystemTime::UNIX_EPOCH);
    let date = SystemTime::now() + Duration::from_secs(2);
    assert!(touch(&client, "dated", old, date) >= date);
    assert!(touch_inode(&client, create(&client, "undated", old), "undated", 0) >= date);

    let far = date + Duration::from_hours(1);
    assert!(touch(&client, "far", old, far) < far);
}
