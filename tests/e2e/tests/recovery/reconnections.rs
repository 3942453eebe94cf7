//! Jobs that start or end while a link is being reconnected.

use afield_e2e::{Arena, Mode, modes, require};

modes! {
    before_home_connects [remote]: |mode| starts_and_exits(mode, "agent-reconnect");
    before_the_node_answers [remote]: |mode| starts_and_exits(mode, "session-reconnect");
}

fn starts_and_exits(mode: Mode, point: &'static str) {
    require(&["python3"]);
    let mut arena = Arena::with_pause_points(mode);
    arena.set_grace("600");
    arena.start_node();
    arena.start_relay(&[]);

    // One job's exit has yet to be reported, and the other has yet to be requested.
    let exit = arena.hold("session-exit");
    let ending = arena.start(&arena.afield_script("echo first >> log; exit 3"));
    arena.until_held(&exit);
    let start = arena.hold("agent-start");
    let starting = arena.start(&arena.afield_script("echo second >> log; exit 4"));
    arena.until_held(&start);

    let reconnection = arena.hold(point);
    arena.stop_relay();
    arena.start_relay(&[]);
    arena.until_held(&reconnection);
    arena.release(exit);
    arena.release(start);
    assert!(ending.is_alive() && starting.is_alive());

    arena.release(reconnection);
    ending.wait().expect_exit(3);
    starting.wait().expect_exit(4);
    assert_eq!(arena.output("sort log"), "first\nsecond\n");
    arena.expect_clean();
}
