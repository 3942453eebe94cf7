use afield_abi::fuse::Attributes;
use afield_link::invalidation::{Change, FreshAttributes};

use super::*;

fn forgotten(is_gone: bool, home_lookups: u64) -> Forgotten {
    Forgotten {
        is_gone,
        home_lookups,
    }
}

fn changed(kept: &mut KernelCache, change: Change<'_>) -> Vec<Invalidation> {
    let mut notices = Vec::new();
    kept.changed(change, &mut notices);
    notices
}

fn name(directory: u64, name: &[u8]) -> Invalidation {
    Invalidation::Name {
        directory,
        name: name.into(),
    }
}

#[test]
fn uncached_inodes_are_not_invalidated() {
    let mut kept = KernelCache::default();
    assert!(changed(&mut kept, Change::Attributes { inode: 7 }).is_empty());
    let change = Change::Name {
        directory: 7,
        name: b"n",
    };
    assert!(changed(&mut kept, change).is_empty());
    kept.count(7, Some(ROOT_INODE), true);
    kept.opened(7, Contents::Listing);
    // The listing is invalidated whether or not the name is cached.
    let listing = Invalidation::Listing {
        inode: 7,
        parents: vec![ROOT_INODE],
    };
    assert_eq!(changed(&mut kept, change), vec![listing.clone()]);
    assert!(kept.cache_entry(7, b"n", 0));
    assert_eq!(changed(&mut kept, change), [name(7, b"n"), listing]);
    assert_eq!(kept.counts(), (0, 1));
}

#[test]
fn the_name_of_an_open_file_is_dropped_only_when_it_changes() {
    let mut kept = KernelCache::default();
    kept.set_expires();
    kept.count(7, Some(ROOT_INODE), true);
    kept.opened(7, Contents::Pages);
    assert!(kept.cache_entry(ROOT_INODE, b"n", 7) && !kept.has_uncertain_name(7));

    let notices = changed(&mut kept, Change::Everything);
    assert!(matches!(notices[0], Invalidation::Expire { .. }));
    assert!(kept.has_uncertain_name(7) && !kept.leads_to(b"/n", 7));

    let change = Change::Name {
        directory: ROOT_INODE,
        name: b"n",
    };
    assert_eq!(changed(&mut kept, change)[0], name(ROOT_INODE, b"n"));
}

#[test]
fn a_link_that_changes_is_read_again() {
    let mut kept = KernelCache::default();
    for (inode, contents) in [(7, Contents::Pages), (8, Contents::Target)] {
        kept.count(inode, Some(ROOT_INODE), true);
        kept.opened(inode, contents);
    }
    let places = || vec![ROOT_INODE];
    let (file, link) = (Change::Attributes { inode: 7 }, Change::Attributes { inode: 8 });
    assert_eq!(
        changed(&mut kept, file),
        [Invalidation::Attributes {
            inode: 7,
            parents: places()
        }]
    );
    assert_eq!(
        changed(&mut kept, link),
        [Invalidation::Contents {
            inode: 8,
            parents: places()
        }]
    );
}

#[test]
fn mount_points_are_not_invalidated() {
    let mut kept = KernelCache::default();
    kept.count(5, Some(ROOT_INODE), true);
    kept.anchor(ROOT_INODE, b"mnt");
    // Not every kernel can expire an entry without dropping it.
    assert!(!kept.cache_entry(ROOT_INODE, b"mnt", 5));
    kept.set_expires();
    assert!(kept.cache_entry(ROOT_INODE, b"mnt", 5));
    assert_eq!(kept.entry_of(5), Some((ROOT_INODE, (*b"mnt").into())));
    let change = Change::Name {
        directory: ROOT_INODE,
        name: b"mnt",
    };
    let anchor = |name: &[u8]| Invalidation::Anchor {
        directory: ROOT_INODE,
        name: name.into(),
    };
    assert_eq!(changed(&mut kept, change)[0], anchor(b"mnt"));
    // A renamed entry keeps its mounts.
    assert!(kept.cache_entry(ROOT_INODE, b"mnt", 5));
    kept.moved((ROOT_INODE, b"mnt"), (ROOT_INODE, b"other"), false);
    let change = Change::Attributes { inode: ROOT_INODE };
    assert_eq!(changed(&mut kept, change)[0], anchor(b"other"));
    assert_eq!(kept.entry_of(5), None);
}

#[test]
fn possibly_cached_entries_are_invalidated() {
    let mut kept = KernelCache::default();
    assert_eq!(kept.connections(ROOT_INODE), ConnectionSet::ROOT);
    assert_eq!(kept.connections(5), ConnectionSet::ALL);
    kept.count(5, Some(ROOT_INODE), true);
    kept.add_connection(5, 0);
    assert_eq!(kept.connections(5), ConnectionSet::ROOT);
    // A mount point is known on two connections.
    kept.count(5, None, true);
    kept.add_connection(5, 3);
    assert_eq!(kept.forget(5, 1), forgotten(false, 1));
    assert!(kept.connections(5).has(0) && kept.connections(5).has(3) && !kept.connections(5).has(1));
}

#[test]
fn names_live_as_long_as_their_directory() {
    let mut kept = KernelCache::default();
    assert!(!kept.cache_entry(5, b"early", 0));
    kept.count(5, Some(ROOT_INODE), true);
    kept.count(5, Some(ROOT_INODE), true);
    kept.count(6, Some(5), true);
    assert!(kept.cache_entry(5, b"a", 6));
    assert!(kept.cache_entry(5, b"b", 0));
    assert_eq!(kept.forget(5, 1), forgotten(false, 1));
    assert_eq!(kept.counts().0, 2);
    assert_eq!(kept.forget(6, 1), forgotten(true, 1));
    assert_eq!(kept.counts(), (1, 1));
    assert_eq!(kept.forget(5, 1), forgotten(true, 1));
    assert_eq!(kept.counts(), (0, 0));
    assert_eq!(kept.forget(5, 1), forgotten(false, 1));
}

#[test]
fn renamed_entry_is_tracked_at_its_new_location() {
    let mut kept = KernelCache::default();
    for inode in [2, 3] {
        kept.count(inode, Some(ROOT_INODE), true);
    }
    kept.count(9, Some(2), true);
    assert!(kept.cache_entry(2, b"x", 9));
    kept.moved((2, b"x"), (3, b"y"), false);
    assert_eq!(
        (kept.cached_entry(2, b"x"), kept.cached_entry(3, b"y")),
        (None, Some(9))
    );
    kept.count(8, Some(2), true);
    assert!(kept.cache_entry(2, b"z", 8));
    kept.moved((2, b"z"), (3, b"y"), true);
    assert_eq!(
        (kept.cached_entry(2, b"z"), kept.cached_entry(3, b"y")),
        (Some(9), Some(8))
    );
    let notices = changed(&mut kept, Change::Attributes { inode: 9 });
    assert_eq!(
        notices,
        [Invalidation::Attributes {
            inode: 9,
            parents: vec![2, 3]
        }]
    );
}

#[test]
fn full_invalidation_spares_mount_points() {
    let mut kept = KernelCache::default();
    kept.anchor(ROOT_INODE, b"dev");
    assert!(!kept.cache_entry(ROOT_INODE, b"dev", 4));
    kept.count(4, Some(ROOT_INODE), true);
    kept.count(5, Some(ROOT_INODE), true);
    assert!(kept.cache_entry(ROOT_INODE, b"etc", 5));
    let notices = changed(&mut kept, Change::Everything);
    assert!(notices.contains(&name(ROOT_INODE, b"etc")));
    assert!(!notices.contains(&name(ROOT_INODE, b"dev")));
    assert_eq!(notices.len(), 4);
    // The directory's search permission may have changed.
    assert!(kept.cache_entry(5, b"hosts", 0));
    let notices = changed(&mut kept, Change::Attributes { inode: 5 });
    assert_eq!(notices[0], name(5, b"hosts"));
    assert_eq!(kept.counts().0, 0);
}

#[test]
fn changed_file_is_revalidated() {
    let mut kept = KernelCache::default();
    kept.count(5, Some(ROOT_INODE), true);
    let now = |size| {
        let attributes = Attributes {
            size,
            ..Attributes::default()
        };
        vec![FreshAttributes { inode: 5, attributes }]
    };
    let revalidate = |size| {
        let FreshAttributes { inode, attributes } = now(size)[0];
        vec![Invalidation::Revalidate { inode, attributes }]
    };
    let none = Vec::new;
    let around = |before, after| Revalidations { before, after };
    // An attribute change leaves the kernel's cached size valid.
    changed(&mut kept, Change::Attributes { inode: 5 });
    assert_eq!(kept.revalidations(now(1)), around(none(), none()));
    changed(&mut kept, Change::Contents { inode: 5 });
    assert_eq!(kept.revalidations(now(2)), around(none(), revalidate(2)));
    // Home sent no attributes, so the next invalidation must be preceded by a revalidation.
    changed(&mut kept, Change::Contents { inode: 5 });
    assert_eq!(kept.revalidations(Vec::new()), around(none(), none()));
    changed(&mut kept, Change::Attributes { inode: 5 });
    assert_eq!(kept.revalidations(now(3)), around(revalidate(3), revalidate(3)));
    changed(&mut kept, Change::Attributes { inode: 5 });
    assert_eq!(kept.revalidations(now(3)), around(none(), none()));
    // Home counts neither revalidation lookups nor their forgets.
    assert!(kept.count_own(5, 0) && kept.count_own(5, 0) && !kept.count_own(6, 0));
    assert_eq!(kept.forget(5, 1), forgotten(false, 0));
    assert_eq!(kept.forget(5, 2), forgotten(true, 1));
}
