//! Tests of mirroring the guest's descriptors in the deputy.

use std::collections::BTreeMap;
use std::io::{Read, Write};

use afield_abi::syscalls::nr;
use afield_link::control::DescriptorChange;
use afield_link::wire::Inherited;

use super::*;

fn change(deputy: &mut FakeAgent, changes: &[(u32, Option<Inherited>)]) {
    let changes = changes.iter().cloned();
    let changes = changes.map(|(number, now)| DescriptorChange { number, target: now });
    deputy.send_message(&ToDeputy::Descriptors(changes.collect()), None);
}

/// Returns the link targets of the deputy's descriptors by number, excluding its internal ones.
fn shown(deputy: &FakeAgent) -> BTreeMap<i32, String> {
    let numbers = deputy.descriptors().into_keys().filter(|number| *number < 200);
    let name = |number| {
        let link = std::fs::read_link(format!("/proc/{}/fd/{number}", deputy.pid));
        link.map_or_else(|_| "gone".to_owned(), |name| name.display().to_string())
    };
    numbers.map(|number| (number, name(number))).collect()
}

/// Answers the deputy's next message with an `O_PATH` descriptor of `path`. Panics unless that message asks
/// for the inode `wanted`.
fn answer(deputy: &mut FakeAgent, wanted: u64, path: Option<&str>) {
    match deputy.message() {
        (_, FromDeputy::RequestPathFd { node }) => assert_eq!(node, wanted),
        other => panic!("instead of a question: {other:?}"),
    }
    let flags = rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC;
    let way = path.map(|path| rustix::fs::open(path, flags, rustix::fs::Mode::empty()).unwrap());
    deputy.send_message(&ToDeputy::PathFd(way.is_some()), way.as_ref());
}

#[test]
fn files_are_mirrored_at_guest_descriptor_numbers() {
    let mut deputy = FakeAgent::start(&[]);
    // Wait until the deputy has started and closed the descriptors inherited from the test.
    deputy.simple(nr::GETPPID, [0; 6]);
    // In tests the deputy's channel has a low number, which the mirror must not take over.
    let own = shown(&deputy);
    let (&taken, _) = own.first_key_value().unwrap();
    change(
        &mut deputy,
        &[
            (100, Some(Inherited::inode(7))),
            (taken as u32, Some(Inherited::inode(8))),
            (102, Some(Inherited::inode(9))),
            (
                103,
                Some(Inherited::Device {
                    name: "null".into(),
                    flags: 0,
                }),
            ),
            (
                104,
                Some(Inherited::Device {
                    name: "missing".into(),
                    flags: 0,
                }),
            ),
        ],
    );
    answer(&mut deputy, 8, Some("/usr"));
    answer(&mut deputy, 7, Some("/etc/passwd"));
    answer(&mut deputy, 9, None);
    let all = |more: &[(i32, &str)]| {
        let mut all = own.clone();
        all.extend(more.iter().map(|&(number, name)| (number, name.to_owned())));
        all
    };
    let wanted = all(&[(100, "/etc/passwd"), (103, "/dev/null")]);
    eventually("shown", || shown(&deputy) == wanted);
    // A file that was unavailable is requested again.
    change(&mut deputy, &[(100, None), (101, Some(Inherited::inode(7)))]);
    answer(&mut deputy, 7, Some("/etc/group"));
    answer(&mut deputy, 9, Some("/"));
    let wanted = all(&[(101, "/etc/group"), (102, "/"), (103, "/dev/null")]);
    eventually("changed", || shown(&deputy) == wanted);
    // A child does not inherit the mirror: its descriptors are reported separately.
    let child = deputy.fork();
    eventually("not inherited", || !shown(&child).contains_key(&101));
}

#[test]
fn objects_are_moved_and_end_when_they_are_closed() {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let (mine, others) = UnixStream::pair().unwrap();
    let names = [&theirs, &others].map(|object| {
        let link = std::fs::read_link(format!("/proc/self/fd/{}", object.as_raw_fd())).unwrap();
        link.into_os_string().into_string().unwrap()
    });
    let mut deputy = FakeAgent::start(&[&theirs.into(), &others.into()]);
    deputy.simple(nr::GETPPID, [0; 6]);
    let named = |deputy: &FakeAgent, number: i32| shown(deputy).remove(&number);
    let first = shown(&deputy);
    let numbers = names.each_ref().map(|name| {
        let found = first.iter().find(|(_, shown)| *shown == name);
        *found.expect("the deputy has it").0
    });
    // Swap the two descriptors and duplicate one of them.
    let [one, other] = numbers.map(|number| number as u32);
    change(
        &mut deputy,
        &[
            (one, Some(Inherited::Held(2))),
            (other, Some(Inherited::Held(1))),
            (150, Some(Inherited::Held(1))),
            (151, Some(Inherited::Held(5))),
        ],
    );
    let places = [numbers[1], numbers[0], 150];
    eventually("moved", || {
        places.map(|place| named(&deputy, place))
            == [&names[0], &names[1], &names[0]].map(|name| Some(name.clone()))
    });
    assert_eq!(named(&deputy, 151), None);
    (&ours).write_all(b"word").unwrap();
    let id = deputy.operate(HandleOp::Read, 1, (-1, 0, 9), 0, &[]);
    assert_eq!(deputy.operation_answer(id), (4, b"word".to_vec()));
    // The peer sees end of file even before the mirror learns of the close.
    deputy.operate(HandleOp::Close, 1, (0, 0, 0), 0, &[]);
    assert_eq!((&ours).read(&mut [0]).unwrap(), 0);
    let id = deputy.operate(HandleOp::Write, 2, (-1, 0, 0), 0, b"more");
    assert_eq!(deputy.operation_answer(id).0, 4);
    drop(deputy);
    let mut all = Vec::new();
    (&mine).read_to_end(&mut all).unwrap();
    assert_eq!(all, b"more");
}
