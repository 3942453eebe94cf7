use super::*;

#[test]
fn any_thread_name_leaves_the_other_fields_intact() {
    let tid = rustix::thread::gettid().as_raw_nonzero().get();
    let parent = std::os::unix::process::parent_id();
    let pieces: [&[u8]; 9] = [
        b")",
        b"(",
        b" ",
        b"\n",
        b"\r",
        b"\xe9",
        b"\\",
        b"\nPPid:\t0",
        b") Z 0",
    ];
    let mut random = afield_fuzz::Random::new(1);

    for _ in 0..500 {
        let mut given: Vec<u8> = (0..random.below(9))
            .flat_map(|_| random.pick(&pieces).to_vec())
            .collect();
        given.truncate(15);
        rustix::thread::set_name(&CString::new(given.clone()).unwrap()).unwrap();

        let stat = Stat::of(tid).unwrap();
        assert_eq!(
            (&stat.name, stat.field(4), stat.is_in("R")),
            (&given, Some(parent), true)
        );
        assert_eq!(Status::of(tid).unwrap().number("PPid"), Some(parent));
        assert_eq!(name(tid).unwrap(), given);
    }
}

#[test]
fn a_file_cannot_imitate_the_vdso() {
    let maps =
        Maps(b"1000-2000 r-xp 0 00:00 0   [vdso]\n7000-9000 rw-s 1000 08:1a 27   /caf\xe9 [vdso]\n".to_vec());
    let file = MapsEntry {
        range: 0x7000..0x9000,
        protection: 3,
        is_shared: true,
        offset: 0x1000,
        device: (8, 26),
        inode: 27,
        name: b"/caf\xe9 [vdso]",
    };
    assert_eq!(
        (maps.vdso(), maps.iter().last()),
        (Some(0x1000..0x2000), Some(file))
    );
}

#[test]
fn damaged_input_is_tolerated() {
    let good = [
        b"7000-9000 rw-s 1000 00:1a 27  /x".to_vec(),
        b"7 (a) b) S 1 7".to_vec(),
    ];
    afield_fuzz::run(&good, |_, bytes| {
        assert!(MapsEntry::parse(bytes).is_none_or(|entry| entry.range.start < entry.range.end));
        assert!(Stat::parse(bytes).is_none_or(|stat| stat.name.len() + 2 <= bytes.len()));
    });
}

#[test]
fn only_a_missing_process_counts_as_empty() {
    assert_eq!(empty_if_gone(Maps::of(-1)).unwrap().iter().count(), 0);
    assert!(empty_if_gone::<Maps>(Err(io::Error::from_raw_os_error(libc::EMFILE))).is_err());
}
