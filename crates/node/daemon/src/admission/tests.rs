use super::*;

const KEY: &str = "SHA256:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
const OTHER: &str = "SHA256:BBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBA";

fn parse(text: &str) -> AuthorizedHomes {
    AuthorizedHomes::parse(Path::new("a"), text)
}

fn key() -> Fingerprint {
    KEY.parse().unwrap()
}

#[test]
fn lines_are_read() {
    let homes = parse(&format!(
        "# nobody\n\n  cpus=2,memory=4G,guests=100,hours=mon/10:00-11:00,hours=12:00-13:00 {KEY}  me at home \n{OTHER}\n"
    ));
    let limits = homes.admit(key()).unwrap();
    assert_eq!(
        (limits.cpus, limits.memory_bytes, limits.guests),
        (Some(2), Some(4 << 30), Some(100))
    );
    assert_eq!(limits.hours.len(), 2);
    assert_eq!(homes.admit(OTHER.parse().unwrap()), Ok(Limits::default()));
    let remarks: Vec<&str> = homes.homes().map(|home| home.remark.as_str()).collect();
    assert_eq!(remarks, ["me at home", ""]);
    assert_eq!(homes.parse_errors().count(), 0);
    let noon = Moment {
        day: 3,
        minute: 12 * 60 + 5,
    };
    assert_eq!(limits.closed(noon), None);
    let night = Moment { day: 3, minute: 5 };
    assert!(
        limits
            .closed(night)
            .unwrap()
            .contains("(mon/10:00-11:00, 12:00-13:00); its time is thu 00:05")
    );
}

#[test]
fn invalid_line_admits_no_home() {
    for (options, word) in [
        ("cpu=2", "unknown option `cpu`"),
        ("cpus=0", "at least 1"),
        ("cpus=-1", "at least 1"),
        ("memory=4X", "500M or 4G"),
        ("memory=8", "did you mean 8M or 8G"),
        ("memory=0", "500M or 4G"),
        ("memory=99999999999999T", "500M or 4G"),
        ("memory=", "500M or 4G"),
        ("guests=1,guests=2", "twice"),
        ("priority=high", "idle or normal"),
        ("hours=9-17", "HH:MM"),
        ("nonsense", "neither a fingerprint nor an option"),
    ] {
        let homes = parse(&format!("\n{options} {KEY} x\n{OTHER}"));
        let why = homes.admit(key()).unwrap_err();
        assert!(why.contains("a:2: ") && why.contains(word), "{options}: {why}");
        assert_eq!(homes.parse_errors().count(), 1);
        assert!(homes.admit(OTHER.parse().unwrap()).is_ok());
    }
    // A later valid line does not override an invalid one.
    assert!(parse(&format!("cpus=x {KEY}\n{KEY}")).admit(key()).is_err());
    assert!(
        parse("")
            .admit(key())
            .unwrap_err()
            .contains(&format!("afield trust admit {KEY}"))
    );
}

/// Checks that the `authorized_homes` parser copes with random text. Parsing must terminate, and must
/// authorize only keys that appear in the text.
#[test]
fn arbitrary_text_is_tolerated() {
    let words = [
        KEY, OTHER, " ", "\n", ",", "cpus=", "memory=", "guests=", "hours=", "1", "9", "G", "mon", "-", "/",
        "+", ":", "00:00", "24:00", "#", "SHA256:", "=", "\t", "é", "\u{0}", "\r\n",
    ];
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..20_000 {
        let text: String = (0..random.usize(..40))
            .map(|_| words[random.usize(..words.len())])
            .collect();
        let homes = parse(&text);
        if let Ok(limits) = homes.admit(key()) {
            assert!(text.contains(KEY), "{text:?}");
            let minute = random.usize(..24 * 60) as u16;
            let _ = limits.closed(Moment {
                day: random.usize(..7) as u8,
                minute,
            });
        }
        assert_eq!(
            homes.parse_errors().count() + homes.homes().count(),
            homes.lines.len()
        );
    }
    for _ in 0..2_000 {
        let bytes: Vec<u8> = (0..random.usize(..200))
            .map(|_| random.usize(..256) as u8)
            .collect();
        assert_eq!(parse(&String::from_utf8_lossy(&bytes)).homes().count(), 0);
    }
}

#[test]
fn homes_are_added_and_removed() {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path().join("admission");
    let path = folder.join("authorized_homes");
    assert!(AuthorizedHomes::load(&path).unwrap().admit(key()).is_err());
    assert!(add(&path, "cpus=1", key(), "one\ntwo").unwrap());
    assert!(!add(&path, "", key(), "").unwrap());
    assert!(add(&path, "cpus=many", OTHER.parse().unwrap(), "").is_err());
    assert!(add(&path, "", OTHER.parse().unwrap(), "").unwrap());
    let homes = AuthorizedHomes::load(&path).unwrap();
    assert_eq!(
        homes.homes().map(|home| home.remark.as_str()).collect::<Vec<_>>(),
        ["one two", ""]
    );
    assert_eq!(remove(&path, "one two").unwrap(), [KEY]);
    assert!(remove(&path, "nobody").unwrap().is_empty());
    assert_eq!(remove(&path, OTHER).unwrap().len(), 1);
    assert_eq!(AuthorizedHomes::load(&path).unwrap().homes().count(), 0);
}

#[test]
fn spelling_does_not_change_the_limits() {
    let expected = limits_of("cpus=2,memory=1536M,priority=normal").unwrap();
    let mut random = afield_fuzz::Random::new(1);
    for _ in 0..2_000 {
        let mut line = String::new();
        for (name, value) in [
            ("cpus", "2"),
            ("memory", *random.pick(&["1.5g", "1536 mib"])),
            ("priority", "normal"),
        ] {
            line.extend([
                name,
                *random.pick(&["=", " = "]),
                value,
                *random.pick(&[",", ", ", " ,\t", " "]),
            ]);
        }
        let line: String = line
            .chars()
            .map(|letter| *random.pick(&[letter, letter.to_ascii_uppercase()]))
            .collect();
        assert_eq!(
            parse(&format!("{line} {KEY} me")).admit(key()).as_ref(),
            Ok(&expected),
            "{line}"
        );
        assert!(parse(&format!("{KEY} me {line}")).admit(key()).is_err(), "{line}");
    }
}

#[test]
fn a_typing_error_revokes_no_key_but_removing_the_line_does() {
    let mut random = afield_fuzz::Random::new(1);
    for _ in 0..2_000 {
        let key = Fingerprint::from_bytes(std::array::from_fn(|_| random.number() as u8));
        let valid = format!("cpus=2,memory=4G {key} me");
        let mut damaged = valid.clone();
        let at = random.below(valid.len());
        damaged.replace_range(
            at..at + random.below(2),
            random.pick::<&str>(&["", "x", " ", "\n", "=", "é"]),
        );
        let mut homes = parse(&valid);
        for (text, is_admitted) in [
            (damaged.as_str(), true),
            (&damaged, true),
            (&format!("# {valid}\nnonsense"), false),
        ] {
            let mut next = parse(text);
            next.repair(&homes);
            assert_eq!(next.admit(key).is_ok(), is_admitted, "{text}");
            homes = next;
        }
    }
}

#[test]
fn an_old_mistake_does_not_prevent_revocation() {
    let mut homes = parse(&format!("{KEY}x"));
    homes.repair(&parse(&format!("{KEY}x\n{KEY}")));
    assert!(homes.admit(key()).is_err());
}

#[test]
fn only_a_narrower_grant_stops_new_jobs() {
    let limits = |options: &str| parse(&format!("{options} {KEY}")).admit(key()).unwrap();

    for (wide, narrow) in [
        ("", "cpus=1"),
        ("memory=2G", "memory=1G"),
        ("guests=9", "guests=8"),
        ("", "cache=1G"),
        ("priority=normal", ""),
        ("direct=/a", "direct=/a/b"),
    ] {
        assert!(
            limits(wide)
                .excess(&limits(narrow), false, false, false)
                .is_some(),
            "{wide}, {narrow}"
        );
        assert_eq!(limits(narrow).excess(&limits(wide), false, false, false), None);
    }
    for (wide, narrow) in [
        ("dirs=/a", "dirs=/a:ro"),
        ("volumes=yes", ""),
        ("devices=all", "devices=gpus"),
        ("network=yes", ""),
    ] {
        assert!(
            limits(wide).excess(&limits(narrow), true, true, false).is_some(),
            "{wide}"
        );
        assert_eq!(limits(wide).excess(&limits(narrow), false, false, false), None);
    }
}

#[test]
fn guests_inherit_nothing_of_the_nodes() {
    use afield_link::wire::{Descriptor, Inherited};
    use afield_linux::Pid;

    let allows =
        |object, are_lent| may_inherit(&Descriptor { number: 3, object }, are_lent, |pid| pid.get() == 7);
    let borrowed = |pid| Inherited::Borrowed {
        pid: Pid::new(pid),
        number: 3,
    };
    let local = || Inherited::NodeLocal {
        object: 1,
        end: 0,
        spec: None,
    };

    assert!(allows(borrowed(7), false) && !allows(borrowed(1), false));
    assert!(allows(local(), false) && !allows(local(), true));
}
