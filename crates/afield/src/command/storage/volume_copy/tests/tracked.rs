//! The files that git tracks in a volume's directory reach the side that lacks them.

use afield_confine::copies::{Members, exchange_tracked};

use super::*;

impl Fixture {
    /// Returns the messages.
    fn exchange(&self, former: &[&str], tracked: &[&str], since: SystemTime) -> String {
        let members = [former, tracked].map(|it| Members::from_iter(it.iter().map(PathBuf::from)));
        let (source, mut notices) = (|request| self.serve(request), Vec::new());
        exchange_tracked(
            self.home(),
            &source,
            &self.target,
            members.each_ref(),
            since,
            &mut notices,
        )
        .unwrap();
        notices.join("\n")
    }
}

#[test]
fn a_checkout_keeps_homes_own_file_whatever_the_clocks_say() {
    let (fixture, members) = (Fixture::new(), ["*", "a", "untracked"]);
    members.iter().for_each(|member| fixture.write(member, "node"));
    date(&fixture.data.join("a"), 1000);
    fs::create_dir(&fixture.target).unwrap();
    fs::write(fixture.target.join("a"), "own").unwrap();
    let later = SystemTime::now() + Duration::from_mins(1);

    assert!(
        fixture
            .exchange(&[], &members[..2], later)
            .contains("another version of a;")
    );
    assert_eq!(
        fixture.at_home(&["*", "a", "untracked", ".afield-kept/1/a"]),
        "node node - own"
    );

    // The next checkout removes only what the user has left alone.
    fs::write(fixture.target.join("a"), "edited").unwrap();
    members
        .iter()
        .for_each(|member| fs::remove_file(fixture.data.join(member)).unwrap());
    fixture.exchange(&members[..2], &[], later);
    assert_eq!(fixture.at_home(&members), "- edited -");
}

#[test]
fn an_index_sends_nothing_from_beyond_the_directory() {
    let fixture = Fixture::new();
    fs::create_dir(&fixture.target).unwrap();
    for path in ["v/a", "v/removed", "secret"] {
        fs::write(fixture.target.with_file_name(path), "home").unwrap();
    }
    symlink("../secret", fixture.target.join("link")).unwrap();

    fixture.exchange(
        &["removed"],
        &["", "../secret", "a", "link", "removed"],
        SystemTime::now(),
    );
    assert_eq!(
        fixture.on_node(&["../secret", "a", "link", "removed"]),
        "- home - -"
    );
    assert_eq!(
        fixture.data.join("link").read_link().unwrap(),
        Path::new("../secret")
    );
}
