//! Tests how the planner places compilers and similar programs: keeping them with their children,
//! overcommitting nodes, preferring nodes that cache their inputs, and duplicating slow runs.

use std::time::Duration;

use afield_programs::Role;
use afield_sched::{
    FileHolders, Load, Pins, Placement, PlacementReason, Planner, Profiles, Program, RunUsage, Site,
};

const START: Duration = Duration::ZERO;

const IDLE: Load = Load {
    cpus: 1,
    busy: 0.0,
    memory_free: 8 << 30,
    speed: 1.0,
    cpu_fraction: 1.0,
    round_trip: Duration::ZERO,
    rate: None,
    closed: false,
};

const SECOND: RunUsage = RunUsage {
    cpu: Duration::from_secs(1),
    memory: 0,
    home: None,
};

/// Creates a planner for a home and `nodes` nodes with one CPU each.
fn cluster(nodes: usize, pins: Pins, seed: u64) -> Planner {
    let mut planner = Planner::new(IDLE, Profiles::default(), pins, seed);
    for number in 0..nodes {
        let node = planner.node(&number.to_string());
        planner.record_load(Site::Node(node), IDLE, START);
    }
    planner
}

fn sending_cc() -> Pins {
    Pins {
        go: vec!["cc".into()],
        ..Pins::default()
    }
}

fn program(name: &str) -> Program {
    let mut program = Program::new(name.as_bytes(), &[name]);
    program.is_compiler = Role::CompilerDriver.includes(name);
    program
}

/// Lets the scheduler learn about the program `parent` from two simulated runs. In each run, `parent` starts
/// its `children` on an idle home, `width` at a time. Each child uses one CPU second.
fn train(planner: &mut Planner, parent: &str, children: &[&str], width: usize) {
    for _ in 0..2 {
        let ticket = planner.place(program(parent), START).ticket;
        planner.executes(ticket);
        for batch in children.chunks(width) {
            let start = |name: &&str| planner.place_child(program(name), ticket, START);
            for child in batch.iter().map(start).collect::<Vec<_>>() {
                planner.ended(child.ticket, &SECOND, START);
            }
        }
        planner.ended(ticket, &RunUsage::default(), START);
    }
}

#[test]
fn each_go_package_has_its_own_history() {
    let compile = |package| {
        Program::new(
            b"compile",
            &["compile", "-o", "b1/_pkg_.a", "-p", package, "a.go"],
        )
    };
    let packages =
        [("runtime", 3000), ("unsafe", 10)].map(|(name, ms)| (compile(name), Duration::from_millis(ms)));
    let mut profiles = Profiles::default();
    for (program, cpu) in &packages {
        profiles.learn(program, &RunUsage { cpu: *cpu, ..SECOND });
    }
    for (program, cpu) in &packages {
        assert!(profiles.estimate(program).cpu.abs_diff(*cpu) < Duration::from_millis(1));
    }
}

#[test]
fn only_small_sequential_trees_leave_home_as_a_whole() {
    for (parent, children, width, stay, leaves) in [
        ("cc", &["cc1", "as"][..], 1, "", true),
        ("cc", &["cc1", "as"], 1, "as", false),
        ("nvcc", &["parse", "draw"], 1, "", true),
        ("nvcc", &["parse", "draw"], 1, "draw", false),
        ("nvcc", &["parse", "draw"], 2, "", false),
        ("nvcc", &["draw"; 9], 1, "", false),
        ("nvcc", &["parse", "make"], 1, "", false),
        ("make", &["parse", "draw"], 1, "", false),
        ("render", &["parse", "draw"], 1, "", false),
    ] {
        let mut planner = cluster(
            1,
            Pins {
                stay: vec![stay.into()],
                ..Pins::default()
            },
            1,
        );
        train(&mut planner, parent, children, width);
        planner.record_load(Site::Home, Load { busy: 1.0, ..IDLE }, START);
        let Placement { site, why, .. } = planner.place(program(parent), START);
        assert_eq!(
            (site != Site::Home, why != PlacementReason::Executes),
            (leaves, leaves),
            "{parent} {children:?} {width} {stay}"
        );
    }
}

/// A launcher such as `env` or `jspawnhelper` runs at home the first time, even if home is busy.
///
/// Gradle starts its build server through `jspawnhelper`. If that server ran on a node, all of its compilers
/// would run on the same node.
#[test]
fn a_wrapper_without_history_stays_at_a_busy_home() {
    for (name, stays) in [("jspawnhelper", true), ("env", true), ("nvcc", false)] {
        let mut planner = cluster(1, Pins::default(), 1);
        planner.record_load(Site::Home, Load { busy: 4.0, ..IDLE }, START);
        assert_eq!(
            planner.place(program(name), START).site == Site::Home,
            stays,
            "{name}"
        );
    }
}

#[test]
fn a_driver_and_its_steps_occupy_one_cpu() {
    let mut planner = cluster(1, Pins::default(), 1);
    train(&mut planner, "cc", &["cc1", "as"], 1);
    let driver = planner.place(program("cc"), START);
    let step = planner.place_child(program("cc1"), driver.ticket, START);
    assert_eq!([driver.site, step.site], [Site::Home; 2]);
    planner.ended(step.ticket, &SECOND, START);
    assert_ne!(planner.place(program("cc"), START).site, Site::Home);
}

#[test]
fn a_node_gets_a_spare_compiler_unless_others_use_it() {
    for (busy, expected) in [(0.0, [None, Some(0), Some(0), None]), (0.9, [None; 4])] {
        let mut planner = cluster(1, Pins::default(), 1);
        let node = planner.node("0");
        planner.record_load(Site::Node(node), Load { busy, ..IDLE }, START);
        let placed = [(); 4].map(|()| planner.place(program("cc"), START));
        assert_eq!(placed.map(|one| one.site.node_index()), expected);
    }
}

/// Has the planner learn that `name` computes for `cpu_ms` on node 0, waits for home `waits` times and uses `memory`.
fn train_on_node(planner: &mut Planner, name: &str, cpu_ms: u64, waits: u64, memory: u64) {
    let ticket = planner.place(program(name), START).ticket;
    planner.send_anywhere(ticket).unwrap();
    let run = RunUsage {
        cpu: Duration::from_millis(cpu_ms),
        memory,
        home: Some((waits, 0)),
    };
    planner.ended(ticket, &run, START);
}

#[test]
fn a_distant_node_gets_enough_programs_to_fill_its_cpus() {
    for (name, waits, expected) in [("cc", 0, 5), ("cc", 11, 14), ("nvcc", 0, 4), ("nvcc", 11, 14)] {
        let mut planner = cluster(1, Pins::default(), 1);
        let node = Site::Node(planner.node("0"));
        let distant = Load {
            cpus: 4,
            round_trip: Duration::from_millis(20),
            ..IDLE
        };
        planner.record_load(node, distant, START);
        train_on_node(&mut planner, name, 100, waits, 0);

        let sites = (0..40).map(|_| planner.place(program(name), START).site);
        assert_eq!(
            sites.filter(|site| *site == node).count(),
            expected,
            "{name} {waits}"
        );
    }
}

#[test]
fn a_program_stays_if_sending_its_memory_takes_longer_than_its_work() {
    for (memory, moves) in [(1 << 20, true), (200 << 20, false)] {
        let mut planner = cluster(1, Pins::default(), 1);
        let node = Site::Node(planner.node("0"));
        let slow = Load {
            rate: Some(12.5e6),
            ..IDLE
        };
        planner.record_load(node, slow, START);
        train_on_node(&mut planner, "render", 5000, 0, memory);
        for _ in 0..2 {
            let ticket = planner.place(program("render"), START).ticket;
            planner.send_anywhere(ticket).unwrap();
            planner.record_progress(ticket, Duration::from_millis(500), true, Duration::from_secs(1));
        }

        assert_eq!(planner.relocate(START), None);
        assert_eq!(
            planner.relocate(Duration::from_secs(1)).is_some(),
            moves,
            "{memory}"
        );
    }
}

#[test]
fn programs_follow_their_inputs_while_that_node_is_free() {
    for seed in 0..20 {
        let (mut writer, mut reader) = (program("cc"), program("cc"));
        writer.files.add_output(b"/a");
        reader.files.add_input(b"/a", 1000);
        let mut first = cluster(8, sending_cc(), seed);
        let site = first.place(writer, START).site;
        let mut second = cluster(8, sending_cc(), seed + 100);
        second.holders = FileHolders::decode(&first.holders.encode()).unwrap();
        assert_eq!(second.place(reader.clone(), START).site, site);
        assert_ne!(second.place(reader, START).site, site);
    }
}
