use super::*;

fn load(cpus: u32, busy: f64) -> Load {
    Load {
        cpus,
        busy,
        memory_free: 8 << 30,
        speed: 1.0,
        cpu_fraction: 1.0,
        round_trip: Duration::ZERO,
        rate: None,
        closed: false,
    }
}

fn program(line: &str) -> Program {
    let words: Vec<&str> = line.split(' ').collect();
    Program::new(words[0].as_bytes(), &words)
}

fn run(milliseconds: u64) -> RunUsage {
    RunUsage {
        cpu: Duration::from_millis(milliseconds),
        memory: 100 << 20,
        home: None,
    }
}

/// Creates a planner with two profiled programs, a two-CPU home, and a four-CPU node 1 ms away.
fn planner(pins: Pins) -> (Planner, NodeId) {
    let mut profiles = Profiles::default();
    profiles.learn(&program("compiler a"), &run(2000));
    profiles.learn(&program("sed s/a/b/"), &run(5));
    let mut planner = Planner::new(load(2, 0.0), profiles, pins, 1);
    let node = planner.node("node");
    assert_eq!(planner.node("node"), node);
    let far = Load {
        round_trip: Duration::from_millis(1),
        ..load(4, 0.0)
    };
    planner.record_load(Site::Node(node), far, Duration::ZERO);
    (planner, node)
}

#[test]
fn compilers_go_and_short_programs_stay() {
    let (mut planner, node) = planner(Pins::default());
    let sites: Vec<Site> = (0..8)
        .map(|_| planner.place(program("compiler b"), Duration::ZERO).site)
        .collect();
    let there = sites.iter().filter(|site| **site == Site::Node(node)).count();
    assert_eq!(
        (sites[..2].to_vec(), there),
        (vec![Site::Home; 2], 4),
        "{sites:?}"
    );
    for _ in 0..2 {
        assert_eq!(
            planner.place(program("sed s/c/d/"), Duration::ZERO).site,
            Site::Home
        );
    }
}

#[test]
fn fetching_a_compiler_does_not_count_against_its_later_runs() {
    let (mut planner, node) = planner(Pins::default());
    planner.record_load(Site::Home, load(2, 2.0), Duration::ZERO);
    let sites = [(); 3].map(|()| {
        let mut compiler = program("rustc a.rs");
        compiler.is_compiler = true;
        let placement = planner.place(compiler, Duration::ZERO);
        let home = Some((250, 200_000_000));
        planner.ended(placement.ticket, &RunUsage { home, ..run(200) }, Duration::ZERO);
        placement.site
    });

    // Traffic that recurs does count.
    assert_eq!(sites, [Site::Node(node), Site::Node(node), Site::Home]);
}

#[test]
fn unknown_programs_stay_until_home_is_full_of_them() {
    let (mut planner, _) = planner(Pins::default());
    let mut place = |line: &str| planner.place(program(line), Duration::ZERO);
    let first: Vec<Placement> = (0..4).map(|_| place("new x")).collect();
    assert!(
        first.iter().all(|placement| placement.site == Site::Home),
        "{first:?}"
    );
    let next: Vec<Site> = (0..20).map(|_| place("new x").site).collect();
    assert!(next.iter().any(|site| *site != Site::Home));
}

#[test]
fn a_build_tool_stays_where_its_programs_are_placed() {
    let (mut planner, node) = planner(Pins::default());
    planner.record_load(Site::Home, load(2, 60.0), Duration::ZERO);
    assert_eq!(
        planner.place(program("make all"), Duration::ZERO).site,
        Site::Home
    );
    let place = |planner: &mut Planner| planner.place(program("builder all"), Duration::ZERO);
    let first = place(&mut planner);
    assert_eq!(first.site, Site::Node(node));
    planner.stayed(first.ticket);
    planner.executes(first.ticket);
    planner.ended(first.ticket, &run(20), Duration::from_secs(1));
    let next = place(&mut planner);
    assert_eq!((next.site, next.why), (Site::Home, PlacementReason::Executes));
}

#[test]
fn waiting_parent_uses_no_cpu() {
    let (mut planner, node) = planner(Pins::default());
    let tools: Vec<Placement> = (0..2)
        .map(|_| planner.place(program("compiler a"), Duration::ZERO))
        .collect();
    for tool in &tools {
        assert_eq!(tool.site, Site::Home);
        planner.record_progress(
            tool.ticket,
            Duration::from_millis(1),
            false,
            Duration::from_millis(500),
        );
    }
    let now = Duration::from_millis(500);
    assert_eq!(planner.place(program("compiler b"), now).site, Site::Home);
    for tool in &tools {
        planner.record_progress(
            tool.ticket,
            Duration::from_millis(500),
            false,
            Duration::from_secs(1),
        );
    }
    let next = planner.place(program("compiler b"), Duration::from_secs(1));
    assert_eq!(next.site, Site::Node(node));
}

#[test]
fn a_slow_node_is_used_when_home_is_full() {
    let (mut planner, node) = planner(Pins::default());
    let slow = Load {
        cpu_fraction: 0.3,
        ..load(4, 0.0)
    };
    planner.record_load(Site::Node(node), slow, Duration::ZERO);
    let at_home: Vec<Ticket> = (0..4)
        .map(|_| planner.place(program("compiler a"), Duration::ZERO).ticket)
        .collect();
    at_home.iter().for_each(|&ticket| planner.stayed(ticket));
    // Untracked work uses a fifth of both CPUs.
    for second in 1..=5 {
        for &ticket in &at_home {
            let cpu = Duration::from_millis(400 * second);
            planner.record_progress(ticket, cpu, false, Duration::from_secs(second));
        }
    }
    let next = planner.place(program("compiler b"), Duration::from_secs(5));
    assert_eq!(next.site, Site::Node(node), "{}", next.why);
}

/// An out-of-range value in a node's load report must not break the planner.
#[test]
fn invalid_cpu_fraction_is_tolerated() {
    for part in [f64::NAN, 0.0, -1.0, f64::INFINITY] {
        let (mut planner, node) = planner(Pins {
            go: vec!["compiler".into()],
            ..Pins::default()
        });
        let odd = Load {
            cpu_fraction: part,
            ..load(4, 0.0)
        };
        for second in 0..3 {
            let now = Duration::from_secs(second);
            planner.record_load(Site::Node(node), odd, now);
            let placement = planner.place(program("compiler a"), now);
            assert_eq!(placement.site, Site::Node(node));
            let run = RunUsage {
                cpu: Duration::ZERO,
                memory: 0,
                home: Some((3, 1000)),
            };
            planner.ended(placement.ticket, &run, now);
        }
    }
}

#[test]
fn slot_is_freed_on_program_exit() {
    let (mut planner, node) = planner(Pins {
        go: vec!["compiler".to_owned()],
        ..Pins::default()
    });
    let placed: Vec<Placement> = (0..5)
        .map(|_| planner.place(program("/usr/bin/compiler b"), Duration::ZERO))
        .collect();
    assert_eq!(
        (placed[3].site, placed[3].why),
        (Site::Node(node), PlacementReason::Pinned)
    );
    assert_eq!(
        (placed[4].site, placed[4].why),
        (Site::Home, PlacementReason::NoCapacity)
    );
    assert_eq!(planner.free_cpus(Duration::ZERO), 0);
    planner.ended(placed[0].ticket, &run(100), Duration::from_millis(120));
    planner.ended(placed[0].ticket, &run(100), Duration::from_millis(120));
    assert_eq!(planner.free_cpus(Duration::from_millis(120)), 1);
    planner.stayed(placed[1].ticket);
    planner.forget(placed[2].ticket);
    assert_eq!(planner.free_cpus(Duration::from_millis(120)), 3);
}

#[test]
fn nodes_that_are_full_closed_lost_or_short_of_memory_get_nothing() {
    let stay = Pins {
        stay: vec!["compiler".to_owned()],
        ..Pins::default()
    };
    let go = Pins {
        go: vec!["compiler".to_owned()],
        ..Pins::default()
    };
    let place = |planner: &mut Planner| planner.place(program("compiler b"), Duration::ZERO).site;
    let (mut pinned, _) = planner(stay);
    assert_eq!(place(&mut pinned), Site::Home);
    let reports = [
        load(4, 3.7),
        Load {
            closed: true,
            ..load(4, 0.0)
        },
        Load {
            memory_free: 50 << 20,
            ..load(4, 0.0)
        },
    ];
    for report in reports {
        let (mut planner, node) = planner(go.clone());
        planner.record_load(Site::Node(node), report, Duration::ZERO);
        assert_eq!(place(&mut planner), Site::Home, "{report:?}");
    }
    let (mut planner, node) = planner(go);
    planner.mark_unreachable(node);
    assert_eq!(place(&mut planner), Site::Home);
}

#[test]
fn a_chatty_program_comes_home_and_gets_another_try() {
    let (mut planner, node) = planner(Pins::default());
    planner.record_load(Site::Home, load(2, 3.0), Duration::ZERO);
    let first = planner.place(program("compiler b"), Duration::ZERO);
    assert_eq!(first.site, Site::Node(node));
    let chatty = RunUsage {
        home: Some((20_000, 0)),
        ..run(2000)
    };
    planner.ended(first.ticket, &chatty, Duration::from_secs(22));
    let mut home = 0;
    loop {
        planner.record_load(Site::Home, load(2, 3.0), Duration::ZERO);
        let next = planner.place(program("compiler b"), Duration::ZERO);
        if next.site != Site::Home {
            break;
        }
        home += 1;
        planner.ended(next.ticket, &run(2000), Duration::ZERO);
    }
    assert!((20..200).contains(&home), "{home}");
}

#[test]
fn a_program_that_does_not_fit_at_home_goes_to_a_busy_node() {
    for (memory_free, leaves) in [(8 << 30, false), (50 << 20, true)] {
        let (mut planner, node) = planner(Pins::default());
        planner.record_load(Site::Node(node), load(4, 4.0), Duration::ZERO);
        planner.record_load(
            Site::Home,
            Load {
                memory_free,
                ..load(2, 0.0)
            },
            Duration::ZERO,
        );
        let site = planner.place(program("compiler b"), Duration::ZERO).site;
        assert_eq!(site == Site::Node(node), leaves);
    }
}

/// Returns the number of 100 ms samples after which a program comes home from a node, although home is busy.
fn samples_until_home(round_trip_ms: u64, sample: impl Fn(u32) -> (Activity, u64)) -> Option<u32> {
    let (mut planner, node) = planner(Pins::default());
    let far = Load {
        round_trip: Duration::from_millis(round_trip_ms),
        ..load(4, 0.0)
    };
    let ticket = planner.place(program("compiler a"), Duration::ZERO).ticket;
    assert_eq!(planner.send_anywhere(ticket), Some(node));

    let mut cpu = Duration::ZERO;
    (1..1000).find(|&index| {
        let (now, (activity, cpu_ms)) = (Duration::from_millis(100) * index, sample(index));
        cpu += Duration::from_millis(cpu_ms);
        planner.record_load(Site::Home, load(2, 2.0), now);
        planner.record_load(Site::Node(node), far, now);
        planner.record_activity(ticket, activity);
        planner.record_progress(ticket, cpu, false, now);
        planner
            .relocate(now)
            .is_some_and(|relocation| relocation.to == Site::Home)
            && planner.loss(ticket, now).is_some()
    })
}

#[test]
fn only_a_process_that_keeps_waiting_comes_home() {
    let waits = |trips| Activity {
        trips,
        ..Activity::default()
    };
    let launches = |cpu_ms| Activity {
        child_trips: 4,
        child_cpu: Duration::from_millis(cpu_ms),
        ..waits(1)
    };
    for activity in [waits(4), launches(5)] {
        assert!(matches!(samples_until_home(20, |_| (activity, 5)), Some(10..100)));
    }

    assert_eq!(samples_until_home(1, |_| (waits(90), 5)), None, "near");
    assert_eq!(samples_until_home(20, |_| (waits(2), 60)), None, "computing");
    assert_eq!(
        samples_until_home(20, |_| (launches(300), 5)),
        None,
        "its children compute"
    );
    assert_eq!(samples_until_home(20, |_| (waits(1), 0)), None, "sleeping");
    assert_eq!(
        samples_until_home(20, |index| (waits(if index % 30 < 5 { 5 } else { 0 }), 0)),
        None,
        "bursts"
    );
    assert_eq!(
        samples_until_home(20, |_| (
            Activity {
                memory: 9 << 30,
                ..waits(4)
            },
            5
        )),
        None,
        "too large"
    );
}

#[test]
fn another_page_size_gets_only_build_steps_and_pinned_programs() {
    let (mut planner, node) = planner(Pins {
        go: vec!["wanted".to_owned()],
        ..Pins::default()
    });
    planner.profiles.learn(&program("cc1 a"), &run(2000));
    planner.set_other_page_size(node, true);

    let others = [(); 6].map(|()| planner.place(program("compiler b"), Duration::ZERO));
    assert!(
        others
            .iter()
            .all(|other| (other.site, other.why) == (Site::Home, PlacementReason::PageSize))
    );
    for line in ["cc1 a", "wanted"] {
        assert_eq!(
            planner.place(program(line), Duration::ZERO).site,
            Site::Node(node)
        );
    }
}

#[test]
fn nothing_moves_to_another_page_size() {
    for differs in [false, true] {
        let (mut planner, node) = planner(Pins::default());
        planner.mark_unreachable(node);
        let tickets = [(); 6].map(|()| planner.place(program("compiler b"), Duration::ZERO).ticket);
        planner.set_other_page_size(node, differs);

        let has_moved = (1..60).map(Duration::from_secs).any(|now| {
            planner.record_load(Site::Node(node), load(4, 0.0), now);
            for ticket in tickets {
                planner.record_progress(ticket, now / 3, true, now);
            }
            planner.relocate(now).is_some()
        });
        let is_sent = planner
            .send_waiting(tickets[0], 0, Duration::from_mins(1))
            .is_some();
        assert_eq!((has_moved, is_sent), (!differs, !differs));
    }
}
