use afield_abi::fuse::ATTRIBUTES_ATIME_STABLE;
use afield_linux::{Errno, Pid};

use super::answers::InodeQuery;
use super::record::{ANSWERS_MAX, LIFETIME};
use super::*;

fn reply(inodes: &mut Inodes, inode: u64, flags: u32, now: Instant) {
    let mut attributes = Attributes::default();
    (attributes.size, attributes.flags) = (5, flags);
    inodes.apply(inode, InodeEvent::Replied(&attributes, false, now));
}

#[test]
fn attributes_are_cached_until_a_change_or_expiry() {
    let (mut inodes, now) = (Inodes::default(), Instant::now());
    let get = |inodes: &Inodes, age| inodes.attributes(7, Validity::UntilRead, now + age);
    for event in [InodeEvent::Outdated, InodeEvent::Invalidated(Cause::Unknown)] {
        reply(&mut inodes, 7, ATTRIBUTES_ATIME_STABLE | 2, now);
        inodes.apply(7, InodeEvent::Read);
        let known = get(&inodes, LIFETIME / 2).unwrap();
        assert_eq!((known.size, known.flags, get(&inodes, LIFETIME)), (5, 2, None));
        inodes.apply_to_all(&event);
        assert!(inodes.records.is_empty() && inodes.recent.is_empty());
    }
}

#[test]
fn attributes_with_an_unstable_atime_are_cached_until_a_read() {
    let (mut inodes, now) = (Inodes::default(), Instant::now());
    reply(&mut inodes, 7, 0, now);
    assert!(inodes.attributes(7, Validity::UntilRead, now).is_some());
    inodes.apply(7, InodeEvent::Read);
    assert_eq!(inodes.attributes(7, Validity::Size, now), None);
}

#[test]
fn writes_update_the_cached_size() {
    let (mut inodes, now) = (Inodes::default(), Instant::now());
    let sizes = |inodes: &mut Inodes, cause| {
        inodes.apply(7, InodeEvent::Invalidated(cause));
        inodes.apply(7, InodeEvent::Read);
        [Validity::Size, Validity::Provisional].map(|it| Some(inodes.attributes(7, it, now)?.size))
    };
    assert_eq!(sizes(&mut inodes, Cause::Written(10)), [None, None]);
    reply(&mut inodes, 7, 0, now);
    assert_eq!(sizes(&mut inodes, Cause::Written(3)), [Some(5), None]);
    assert_eq!(sizes(&mut inodes, Cause::Written(12)), [Some(12), None]);
    assert_eq!(sizes(&mut inodes, Cause::Foreign), [None, None]);
}

#[test]
fn a_scan_that_does_not_quite_fit_mostly_hits() {
    let (mut inodes, now, most) = (Inodes::default(), Instant::now(), CACHED_MAX.get());
    let mut scan = || {
        let is_hit = |inode: &u64| {
            let is_cached = inodes.records.contains_key(inode);
            reply(&mut inodes, *inode, 0, now);
            is_cached
        };
        let hits = (0..most as u64 * 11 / 10).filter(is_hit).count();
        assert!(inodes.records.len() <= most);
        hits
    };

    assert_eq!(scan(), 0);
    assert!((0..3).all(|_| scan() > most / 2));
}

fn absent(name: &str) -> InodeQuery {
    InodeQuery::Extended(name.as_bytes().into())
}

#[test]
fn a_change_drops_the_related_answers() {
    let (readable, label) = (InodeQuery::Access(4), absent("user.a"));
    let (denied, missing) = (Some(Errno::EACCES), Some(Errno::ENODATA));
    for (cause, left, races) in [
        (Cause::Written(1), [denied, missing], false),
        (Cause::SetAttributes, [None, missing], true),
        (Cause::SetXattr, [None, None], true),
        (Cause::Foreign, [None, None], false),
        (Cause::Everything, [None, None], false),
    ] {
        let mut inodes = Inodes::default();
        for inode in [7, 8] {
            inodes.apply(inode, InodeEvent::Answered(readable.clone(), Errno::EACCES));
            inodes.apply(inode, InodeEvent::Answered(label.clone(), Errno::ENODATA));
        }
        inodes.apply(7, InodeEvent::Invalidated(cause));

        let answers = |inode| [&readable, &label].map(|query| inodes.get(inode).answer(query));
        assert_eq!((answers(7), answers(8)), (left, [denied, missing]), "{cause:?}");
        assert_eq!(inodes.generation() > 0, races, "{cause:?}");
    }
}

#[test]
fn only_stable_answers_are_cached() {
    let mut inodes = Inodes::default();
    inodes.apply(7, InodeEvent::Answered(InodeQuery::Access(4), Errno::EIO));
    inodes.apply(7, InodeEvent::Answered(absent("user.a"), Errno::SUCCESS));
    inodes.apply(7, InodeEvent::Answered(absent("user.a"), Errno::ERANGE));
    assert!(inodes.records.is_empty());

    let queries = Vec::from_iter((0..20).map(|number| absent(&format!("user.{number}"))));
    for query in &queries {
        inodes.apply(7, InodeEvent::Answered(query.clone(), Errno::ENODATA));
    }
    let cached = queries.iter().filter_map(|query| inodes.get(7).answer(query));
    assert_eq!(cached.count(), ANSWERS_MAX.get());
}

#[test]
fn a_birth_time_lasts_until_the_inode_is_forgotten() {
    let (mut inodes, time) = (Inodes::default(), afield_abi::fuse::StatxTime::default());
    inodes.apply(7, InodeEvent::Born(time));
    inodes.apply_to_all(&InodeEvent::Invalidated(Cause::Everything));
    assert_eq!(inodes.get(7).birth(), Some(time));
    inodes.apply(7, InodeEvent::Invalidated(Cause::Forgotten));
    assert_eq!(inodes.get(7).birth(), None);
}

#[test]
fn a_holding_keeps_the_latest_permissions() {
    let (mut inodes, now, mut file) = (Inodes::default(), Instant::now(), Attributes::default());
    inodes.apply(7, InodeEvent::Held(holding::Holding::new(None, 7), &file));
    file.mode = 0o600;
    inodes.apply(7, InodeEvent::Assumed(&file, Validity::Size, now));
    inodes.apply(7, InodeEvent::Invalidated(Cause::Modified));
    assert_eq!(inodes.attributes(7, Validity::Size, now), None);
    assert_eq!(inodes.get(7).held().unwrap().attributes.mode, 0o600);

    inodes.apply_to_all(&InodeEvent::Released);
    assert!(inodes.records.is_empty() && inodes.held.is_empty() && inodes.usage().held == 0);
}

#[test]
fn a_birth_time_completes_statx() {
    use afield_link::post_op::{HAS_BIRTH_TIME, PostOpAttributes};
    let (mut inodes, now, mut after) = (Inodes::default(), Instant::now(), PostOpAttributes::default());
    let describe = |inodes: &Inodes| inodes.describe(7, status::Wanted::Birth, (Pid::NONE, false), now);
    reply(&mut inodes, 7, 0, now);
    assert!(describe(&inodes).is_none() && status::birth_after(&after).is_none());

    (after.flags, after.birth, after.birth_nanoseconds) = (HAS_BIRTH_TIME, -3, 4);
    inodes.apply(7, InodeEvent::Born(status::birth_after(&after).unwrap()));
    let found = describe(&inodes).unwrap().status();
    let time = status::birth_in(&found).unwrap();
    assert_eq!((found.size, found.mask), (5, 0xfff));
    assert_eq!((time.seconds, time.nanoseconds), (-3, 4));
}
