//! Fuzzes the decoders of everything that a peer can send or a crash can leave on disk.

use afield_abi::fuse::Attributes;
use afield_daemon::admission;
use afield_daemon::journal::Entry;
use afield_fuzz::run;
use afield_link::contents::{self, ContentInfo, Contents, hash};
use afield_link::control::{HOME_INTERFACE, NODE_INTERFACE};
use afield_link::frame::{self, HEADER_BYTES, Kind, PAYLOAD_BYTES_MAX};
use afield_link::invalidation::{self, Change};
use afield_link::post_op::{self, ENTRIES_WATCHED, NO_CAPABILITIES, PostOpAttributes, RECORDS_MAX};
use afield_link::prefetch::{self, Item, PrefetchedRequest};
use afield_link::secure::Fingerprint;
use afield_link::streams::{self, EVENT, FULL_STATE, MORE, UNKNOWN, WINDOW_BYTES};
use afield_link::wire::{self, Buffer, CallHeader, HandleHeader, Hello, MountPoint, Welcome};
use afield_link::{message, preamble, promotion};
use afield_linux::arch::Platform;
use afield_linux::{Errno, Pid};
use zerocopy::IntoBytes;

fn hello() -> Hello {
    Hello {
        protocol: afield_link::PROTOCOL,
        version: "0.1.0".into(),
        platform: Platform::local(),
        uid: 1000,
        gid: 1000,
        groups: vec![4, 20, 1000],
        uname: ["Linux", "home", "6.1", "#1 SMP", "x86_64", "(none)"].map(str::to_owned),
        monotonic_ns: 5_000_000_000,
        boottime_ns: 7_000_000_000,
        home: 77,
        epoch: 3,
        origin: Default::default(),
        mounts: vec![MountPoint {
            id: 7,
            path: b"/proc".to_vec(),
            file_system: 1,
            device: 22,
            may_hang: false,
        }],
        interfaces: vec![HOME_INTERFACE.offer()],
        devices: Default::default(),
        resources: Default::default(),
    }
}

#[test]
fn frame_headers() {
    let headers = [
        (Kind::Call, 7),
        (Kind::Control, 0),
        (Kind::File, PAYLOAD_BYTES_MAX),
    ]
    .map(|(kind, length)| frame::encode_head(kind, 5, length).unwrap().to_vec());
    run(&headers, |_, bytes| {
        if let Some(header) = bytes.first_chunk::<HEADER_BYTES>()
            && let Ok(head) = frame::decode_head(header)
        {
            assert!(head.length <= PAYLOAD_BYTES_MAX);
            assert_eq!(frame::encode_head(head.kind, head.id, head.length), Ok(*header));
        }
    });
}

#[test]
fn first_words() {
    let welcome = Welcome {
        kernel: String::new(),
        cpu_model: String::new(),
        wall_ms: None,
        cpu: Default::default(),
        protocol: afield_link::PROTOCOL,
        version: "0.1.0".into(),
        platform: Platform::local(),
        refusal: Some(afield_link::wire::SessionRefusal::Other("no".into())),
        name: "node".into(),
        cpus: 4,
        caches_contents: false,
        is_cache_warm: false,
        finds_copies: false,
        direct: Vec::new(),
        file_systems: 2,
        mount_paths: vec!["/dev/null".to_owned()],
        outage: Default::default(),
        interfaces: vec![NODE_INTERFACE.offer()],
    };
    let good = [wire::encode(&hello()).unwrap(), wire::encode(&welcome).unwrap()];
    run(&good, |_, bytes| {
        if let Ok(hello) = wire::decode::<Hello>(bytes) {
            assert_eq!(
                wire::decode::<Hello>(&wire::encode(&hello).unwrap()).unwrap(),
                hello
            );
            let _ = HOME_INTERFACE.find(&hello.interfaces);
        }
        if let Ok(welcome) = wire::decode::<Welcome>(bytes) {
            let _ = NODE_INTERFACE.find(&welcome.interfaces);
        }
    });
}

#[test]
fn preambles() {
    let good = [preamble::Preamble::new(Default::default()).encode().to_vec()];
    run(&good, |_, bytes| {
        if let Some(bytes) = bytes.first_chunk()
            && let Ok(preamble) = preamble::Preamble::decode(bytes)
        {
            assert_eq!(preamble.encode(), *bytes);
        }
    });
}

#[test]
fn contents_of_files() {
    let encode = |size, path, content_info| {
        let mut reply = Vec::new();
        contents::append(
            &mut reply,
            &Contents {
                size,
                path,
                info: content_info,
                is_private: false,
            },
        );
        reply
    };
    let good = [
        encode(9, &b""[..], ContentInfo::Inline(b"contents!")),
        encode(
            70_000,
            b"/usr/lib/x",
            ContentInfo::Hashes(&[hash(b"a"), hash(b"b")]),
        ),
        encode(70_000, b"", ContentInfo::Nothing),
    ];
    run(&good, |_, bytes| {
        if let Ok(contents) = contents::decode(bytes) {
            let mut again = Vec::new();
            contents::append(&mut again, &contents);
            assert_eq!(again, bytes);
            assert!(i64::try_from(contents.size).is_ok());
        }
    });
}

#[test]
fn prefetched_replies() {
    let name = |name| PrefetchedRequest::Name { directory: 1, name };
    let open = PrefetchedRequest::Open {
        inode: 3,
        executes: true,
        directory: false,
    };
    let items = [
        Item::Answer {
            request: name(b"usr"),
            result: Ok(&[7; 128]),
        },
        Item::Answer {
            request: name(b"none"),
            result: Err(Errno::ENOENT),
        },
        Item::Answer {
            request: PrefetchedRequest::Link { inode: 2 },
            result: Ok(b"target"),
        },
        Item::Answer {
            request: PrefetchedRequest::Status { inode: 2 },
            result: Ok(&[2; 64]),
        },
        Item::Answer {
            request: PrefetchedRequest::Attributes { inode: 2 },
            result: Ok(&[3; 104]),
        },
        Item::Answer {
            request: open,
            result: Ok(&[1; 16]),
        },
        Item::Answer {
            request: PrefetchedRequest::Access { inode: 4, mask: 5 },
            result: Ok(b""),
        },
        Item::Answer {
            request: PrefetchedRequest::Xattr {
                inode: 5,
                name: b"security.x",
            },
            result: Err(Errno::ENODATA),
        },
        Item::Chunks {
            inode: 3,
            first: 0,
            end: 7,
        },
        Item::Listing {
            inode: 6,
            full: true,
            entries: &[0; 200],
        },
    ];
    let encode = |items: &[Item<'_>]| {
        let mut payload = Vec::new();
        items.iter().for_each(|item| prefetch::append(&mut payload, item));
        payload
    };
    let good: Vec<_> = items
        .chunks(1)
        .map(encode)
        .chain([encode(&items), Vec::new()])
        .collect();
    run(&good, |_, bytes| {
        if let Ok(items) = prefetch::decode(bytes) {
            assert_eq!(encode(&items), bytes);
        }
    });
}

#[test]
fn pipe_contents() {
    use afield_link::wire::{decode, encode};

    let contents = promotion::Contents::Pipe {
        capacity: 65536,
        unread: vec![b"one".to_vec(), vec![7; 4096]],
    };
    let pipe = promotion::Object {
        ends: [Some(0), None],
        contents,
    };
    run(&[encode(&pipe).unwrap()], |_, bytes| {
        if let Ok(object) = decode::<promotion::Object>(bytes) {
            assert_eq!(
                decode::<promotion::Object>(&encode(&object).unwrap()).unwrap(),
                object
            );
        }
    });
}

#[test]
fn post_op_attributes() {
    let one = |node, flags| PostOpAttributes {
        inode: node,
        flags,
        ..PostOpAttributes::default()
    };
    let lists = [
        vec![],
        vec![one(1, ENTRIES_WATCHED)],
        vec![one(1, ENTRIES_WATCHED), one(9, NO_CAPABILITIES)],
        vec![one(1, 0), one(2, ENTRIES_WATCHED), one(3, 0)],
    ];
    let encode =
        |list: &[PostOpAttributes]| list.iter().flat_map(|after| after.as_bytes().to_vec()).collect();
    let good: Vec<Vec<u8>> = lists.iter().map(|list| encode(list)).collect();
    run(&good, |_, bytes| {
        if let Ok(all) = post_op::decode(bytes) {
            assert!(all.inodes.len() <= RECORDS_MAX);
            if all.spares.is_empty() && all.names.is_empty() && all.file_systems.is_empty() {
                assert_eq!(encode(&all.inodes), bytes);
            }
        }
    });
}

#[test]
fn stream_updates() {
    let encode = |records: &[(u64, u32, &[u8])]| {
        let mut payload = Vec::new();
        for &(handle, flags, data) in records {
            let head = streams::Head {
                handle: handle.into(),
                after: 5.into(),
                limit: 6.into(),
                ready: 5.into(),
                flags: flags.into(),
                ..streams::Head::default()
            };
            streams::encode(&mut payload, head, data);
        }
        payload
    };
    let good = [
        encode(&[(1, FULL_STATE, b"abc")]),
        encode(&[
            (1, FULL_STATE | MORE, b""),
            (2, UNKNOWN, b""),
            (1, EVENT, b"defg"),
        ]),
    ];
    run(&good, |_, bytes| {
        if let Ok(records) = streams::decode(bytes) {
            let mut again = Vec::new();
            for news in records {
                assert!(news.data.len() <= WINDOW_BYTES);
                streams::encode(&mut again, news.head, news.data);
            }
            assert_eq!(again, bytes);
        }
    });
}

#[test]
fn forwarded_calls() {
    let header = CallHeader {
        pid: Pid::INIT.into(),
        tid: Pid::INIT.into(),
        number: 42.into(),
        buffers: 2.into(),
        arguments: [1.into(); 6],
        result: 0.into(),
        context: Default::default(),
    };
    let mut call = header.as_bytes().to_vec();
    for (argument, output) in [(1, false), (3, true)] {
        let buffer = Buffer {
            argument,
            input: !output,
            output,
            length: 5,
            data: if output { b"" } else { b"abcde" },
        };
        wire::encode_buffer(&mut call, &buffer);
    }
    run(&[call], |_, bytes| {
        let Ok((header, rest)) = wire::split::<CallHeader>(bytes, "call") else {
            return;
        };
        if let Ok(buffers) = wire::decode_buffers(header.buffers.get(), rest) {
            let mut again = Vec::new();
            for buffer in &buffers {
                assert!(buffer.argument < 6 && buffer.length <= PAYLOAD_BYTES_MAX);
                wire::encode_buffer(&mut again, buffer);
            }
            assert_eq!(again, rest);
        }
        let _ = wire::split::<HandleHeader>(bytes, "operation");
    });
}

#[test]
fn messages_of_sockets() {
    let noise: Vec<u8> = (0..200).map(|number| number as u8).collect();
    let good = [
        message::encode_outgoing(&[], &[]),
        noise,
        vec![0; 64],
        vec![1, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0],
    ];
    run(&good, |_, bytes| {
        if let Ok((messages, objects)) = message::decode_outgoing(bytes) {
            // Decoding drops fields that are unused for their kind, so compare after one round trip.
            let again = message::encode_outgoing(&messages, &objects);
            let (messages, objects) = message::decode_outgoing(&again).unwrap();
            assert_eq!(message::encode_outgoing(&messages, &objects), again);
        }
        if let Ok(wanted) = message::decode_receive_request(bytes) {
            let again = message::encode_receive_request(&wanted);
            assert!(message::decode_receive_request(&again).is_ok());
        }
        let _ = message::placeholder_id(bytes);
    });
}

#[test]
fn journal_files() {
    let text = "afield session 1\nboot 1b4e28ba\nnamespace 4026531836\ndaemon 1000 5\nsession 2000 6\ninit 2001 7\n\
                owner SHA256:abc 4d 3\nend\n";
    assert!(Entry::read(text).is_some());
    run(&[text.as_bytes().to_vec()], |_, bytes| {
        if let Some(entry) = std::str::from_utf8(bytes).ok().and_then(Entry::read) {
            for process in [Some(entry.daemon), Some(entry.session), entry.init]
                .into_iter()
                .flatten()
            {
                assert!(process.pid.as_raw() > 1);
            }
        }
    });
}

#[test]
fn changes() {
    let mut good = Vec::new();
    for change in [
        Change::Name {
            directory: 1,
            name: b"name",
        },
        Change::Attributes { inode: 2 },
        Change::Contents { inode: 3 },
        Change::Everything,
    ] {
        invalidation::append(&mut good, change).unwrap();
    }
    let now = invalidation::FreshAttributes {
        inode: 3,
        attributes: Attributes::default(),
    };
    invalidation::append_fresh_attributes(&mut good, &now).unwrap();
    run(&[good], |_, bytes| {
        let Ok(invalidation::Invalidations {
            changes,
            fresh_attributes: now,
            ..
        }) = invalidation::decode(bytes)
        else {
            return;
        };
        let mut again = Vec::new();
        for change in changes {
            invalidation::append(&mut again, change).unwrap();
        }
        for now in &now {
            invalidation::append_fresh_attributes(&mut again, now).unwrap();
        }
        assert_eq!(invalidation::decode(&again).unwrap().fresh_attributes, now);
    });
}

/// Fuzzes the options and fingerprints of `authorized_homes`.
#[test]
fn options_of_homes() {
    let good = [
        "cpus=2,memory=3G,guests=7,hours=mon-fri/22:00-06:00",
        "hours=00:00-24:00",
        "",
    ];
    run(&good.map(|text| text.as_bytes().to_vec()), |_, bytes| {
        let Ok(text) = std::str::from_utf8(bytes) else {
            return;
        };
        if let Ok(limits) = admission::limits_of(text) {
            assert!(limits.cpus != Some(0) && limits.guests != Some(0));
        }
        let _ = text.parse::<Fingerprint>();
    });
}
