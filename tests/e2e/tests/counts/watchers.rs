//! Tests that an `inotify` watch costs round trips only while it exists, and only where it watches.

use afield_e2e::{Arena, Mode, require, script, until};

const OPENS: u64 = 200;

#[test]
fn opens_are_cached_unless_they_are_watched() {
    require(&["python3"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.start_node();
    arena.write("watch.py", script!("counts/watchers/watch.py"));
    arena.prepare("mkdir tree; echo text > tree/file; echo text > other");

    let running = arena.start(&arena.afield_script(&format!("exec python3 -S watch.py {OPENS}")));
    let pid = running.pid();
    running.wait().expect_exit(0);

    let causes = &arena.explain(pid)["all"]["causes"];
    let all = causes.as_object().expect("the causes").values();
    let waits: u64 = all
        .filter_map(|it| it["operations"]["open"]["trips"].as_u64())
        .sum();
    assert!((1..OPENS / 2).contains(&waits), "{causes:#}");
    arena.expect_clean();
}

#[test]
fn home_prefetches_only_where_nothing_is_watched() {
    require(&["python3"]);
    let mut arena = Arena::undisturbed(Mode::TCP);
    arena.start_node();
    arena.write("walk.py", script!("counts/watchers/walk.py"));
    arena.prepare("for it in {watched,elsewhere}/{0..99}; do mkdir -p $it; echo text > $it/file; done");

    let running = arena.start(&arena.afield_script("exec python3 -S walk.py"));
    let pid = running.pid();
    running.wait().expect_exit(0);

    let explained = arena.explain(pid);
    let paths = explained["paths"].as_array().expect("the paths").iter();
    let waits: u64 = paths
        .filter(|it| {
            it["path"]
                .as_str()
                .is_some_and(|path| path.contains("/elsewhere"))
        })
        .filter_map(|it| it["trips"].as_u64())
        .sum();
    assert!((1..50).contains(&waits), "{explained:#}");
    arena.expect_clean();
}

/// Otherwise a `grep -r` at home overflows the queue, and the watcher misses the next save.
#[test]
fn a_container_gets_a_full_queue_at_once() {
    const EVENTS: usize = 16_000;
    require(&["python3"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("600");
    arena.start_node();
    arena.write("burst.py", script!("counts/watchers/burst.py"));
    arena.prepare("mkdir tree; touch tree/{a,b}");

    let mut job = arena.afield_script(&format!("exec python3 -S burst.py {EVENTS}"));
    job.arguments.insert(2, "--contain".into());
    let running = arena.start(&job);
    let pid = running.pid();
    until("the watch", || arena.work().join("ready").exists().then_some(()));

    let agent = arena.agent().unwrap();
    agent.stop();
    for name in ["tree/a", "tree/b"].iter().cycle().take(EVENTS) {
        std::fs::File::open(arena.work().join(name)).unwrap();
    }
    agent.resume();
    running.wait().expect_exit(0);

    let causes = &arena.explain(pid)["all"]["causes"];
    let all = causes.as_object().expect("the causes").values();
    let operations = all.filter_map(|it| it["operations"].as_object()).flatten();
    let waits: u64 = operations
        .filter(|(name, _)| name.starts_with("read on"))
        .filter_map(|(_, it)| it["trips"].as_u64())
        .sum();
    assert!((1..20).contains(&waits), "{causes:#}");
    arena.expect_clean();
}
