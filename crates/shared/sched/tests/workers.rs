//! Simulates forked workers on a home with 8 CPUs and two nodes with 16 each, 0.25 ms away.

use std::time::Duration;

use afield_sched::{
    Activity, Load, Obstacle, Pins, Planner, Profiles, Program, Relocation, RunUsage, Site, Ticket,
};

const STEP: Duration = Duration::from_millis(250);

struct Pool {
    planner: Planner,
    /// Each worker's machine, and its CPU time there.
    workers: Vec<(Ticket, Site, Duration)>,
    moves: Vec<Relocation>,
    now: Duration,
    /// The part of a CPU that a worker wants.
    duty: f64,
    /// The CPU time of a task, if the workers take tasks under a lock.
    task: Option<Duration>,
    memory: u64,
    /// The round trips for files that a worker makes in each step on a node.
    file_trips: u64,
}

impl Pool {
    fn new(count: usize) -> Self {
        Self::with_history(count, Profiles::default())
    }

    fn with_history(count: usize, profiles: Profiles) -> Self {
        let load = |cpus| Load {
            cpus,
            busy: 0.0,
            memory_free: 10 << 30,
            speed: 1.0,
            cpu_fraction: 1.0,
            round_trip: Duration::from_micros(250),
            rate: None,
            closed: false,
        };
        let now = Duration::ZERO;
        let mut planner = Planner::new(load(8), profiles, Pins::default(), 1);
        for name in ["a", "b"] {
            let node = planner.node(name);
            planner.record_load(Site::Node(node), load(16), now);
        }

        let mut fork = || planner.adopt(None, Some(Program::new(b"x", &["x"])), Site::Home, now, now);
        let workers = (0..count).map(|_| (fork().unwrap(), Site::Home, now)).collect();
        Self {
            planner,
            workers,
            moves: Vec::new(),
            now,
            duty: 1.0,
            task: None,
            memory: 0,
            file_trips: 0,
        }
    }

    fn at_home(&self) -> usize {
        self.workers
            .iter()
            .filter(|(_, site, _)| *site == Site::Home)
            .count()
    }

    /// Returns the number of workers at home after some more seconds. A move takes one step.
    fn run(&mut self, seconds: u32) -> usize {
        for _ in 0..4 * seconds {
            self.now += STEP;
            let home_part = 8.0 / self.at_home() as f64;

            for (ticket, site, cpu) in &mut self.workers {
                let used = STEP.mul_f64(self.duty.min(if *site == Site::Home { home_part } else { 1.0 }));
                *cpu += used;
                let file_trips = if *site == Site::Home { 0 } else { self.file_trips };
                let activity = Activity {
                    memory: self.memory,
                    file_trips,
                    trips: file_trips
                        + self
                            .task
                            .map_or(0, |task| (12.0 * used.div_duration_f64(task)) as u64),
                    blocks: self.duty < 1.0,
                    shares_lock: self.task.is_some(),
                    ..Activity::default()
                };
                self.planner.record_activity(*ticket, activity);
                self.planner.record_progress(*ticket, *cpu, true, self.now);

                if let Some(relocation) = self.moves.iter().find(|one| one.ticket == *ticket) {
                    self.planner.relocated(*ticket, Some(STEP), self.now);
                    (*site, *cpu) = (relocation.to, Duration::ZERO);
                }
            }
            self.moves = std::iter::from_fn(|| self.planner.relocate(self.now)).collect();
        }
        self.at_home()
    }

    fn obstacle(&self) -> Option<Obstacle> {
        self.planner.obstacle(self.workers[0].0, self.now)
    }
}

#[test]
fn surplus_workers_leave_together_and_then_stay() {
    for count in [8, 9, 20, 40] {
        let mut pool = Pool::new(count);
        assert_eq!(pool.run(3), 8, "{count} workers");

        let sites = |pool: &Pool| pool.workers.iter().map(|worker| worker.1).collect::<Vec<_>>();
        let before = sites(&pool);
        pool.run(60);
        assert_eq!((sites(&pool), pool.obstacle()), (before, Some(Obstacle::HasCpu)));
    }
}

#[test]
fn cpus_and_memory_are_reserved_for_concurrent_moves() {
    assert_eq!(Pool::new(50).run(10), 18);

    let mut pool = Pool {
        memory: 3 << 30,
        ..Pool::new(40)
    };
    assert_eq!((pool.run(10), pool.obstacle()), (34, Some(Obstacle::NoCapacity)));
}

#[test]
fn waiting_workers_stay() {
    let mut pool = Pool {
        duty: 0.1,
        ..Pool::new(40)
    };
    assert_eq!((pool.run(30), pool.obstacle()), (40, Some(Obstacle::Waits)));
}

#[test]
fn a_pool_is_spread_only_while_its_tasks_are_long() {
    let [short, long] = [1, 500].map(|milliseconds| Some(Duration::from_millis(milliseconds)));
    let mut pool = Pool {
        task: short,
        ..Pool::new(40)
    };
    assert_eq!((pool.run(10), pool.obstacle()), (40, Some(Obstacle::RoundTrips)));

    pool.task = long;
    assert_eq!(pool.run(10), 8);
    pool.task = short;
    assert_eq!(pool.run(10), 40);
}

#[test]
fn round_trips_for_files_do_not_add_up() {
    let mut pool = Pool {
        task: Some(Duration::from_millis(500)),
        file_trips: 100,
        ..Pool::new(40)
    };
    for _ in 0..6 {
        assert_eq!(pool.run(5), 8);
    }
}

#[test]
fn short_workers_leave_once_earlier_ones_have_ended() {
    // Returns the number of moves that are proposed after each worker has computed for 40 ms.
    let early_moves = |pool: &mut Pool| {
        let now = Duration::from_millis(80);
        for (ticket, ..) in &pool.workers {
            pool.planner.record_progress(*ticket, now / 2, true, now);
        }
        std::iter::from_fn(|| pool.planner.relocate(now)).count()
    };
    let history = |cpu| {
        let mut first = Pool::new(16);
        assert_eq!(early_moves(&mut first), 0);
        for (ticket, ..) in &first.workers {
            let run = RunUsage {
                cpu,
                ..RunUsage::default()
            };
            first.planner.ended(*ticket, &run, Duration::from_millis(80));
        }
        Profiles::decode(&first.planner.profiles().encode()).unwrap()
    };

    for (milliseconds, moves) in [(400, 8), (60, 0)] {
        let mut second = Pool::with_history(16, history(Duration::from_millis(milliseconds)));
        assert_eq!(early_moves(&mut second), moves, "workers of {milliseconds} ms");
    }
}

#[test]
fn one_slow_move_does_not_keep_short_workers_at_home() {
    let Pool { mut planner, .. } = Pool::new(0);
    let run = RunUsage {
        cpu: Duration::from_millis(300),
        ..RunUsage::default()
    };

    // Each second has a pool of its own. Only the first move is slow.
    let mut costs =
        std::iter::once(Duration::from_secs(1)).chain(std::iter::repeat(Duration::from_millis(50)));
    let mut round = |second| {
        let (start, now) = (
            Duration::from_secs(second),
            Duration::from_millis(second * 1000 + 80),
        );
        let mut fork = || {
            planner.adopt(
                None,
                Some(Program::new(b"x", &["x"])),
                Site::Home,
                Duration::ZERO,
                start,
            )
        };
        let workers: Vec<_> = (0..16).map(|_| fork().unwrap()).collect();
        for &ticket in &workers {
            planner.record_progress(ticket, Duration::from_millis(40), true, now);
        }

        let proposal = planner.relocate(now);
        if let Some(Relocation { ticket, .. }) = proposal {
            planner.relocated(ticket, costs.next(), now);
        }
        for ticket in workers {
            planner.ended(ticket, &run, now);
        }
        proposal.is_some()
    };

    let moves: Vec<bool> = (0..30).map(&mut round).collect();
    assert_eq!(moves[..3], [false, true, false]);
    assert_eq!(moves[15..], [true; 15]);
}

#[test]
fn waiting_workers_get_only_the_cpus_and_memory_that_nodes_have() {
    for (memory, expected) in [(1 << 20, 32), (3 << 30, 6)] {
        let Pool {
            mut planner, workers, ..
        } = Pool::new(50);
        let mut sent = 0;
        for (ticket, ..) in workers {
            if planner.send_waiting(ticket, memory, STEP).is_some() {
                planner.relocated(ticket, Some(STEP), STEP);
                sent += 1;
            }
            // The worker is idle until its initializer runs.
            planner.record_progress(ticket, Duration::ZERO, false, 2 * STEP);
        }
        assert_eq!(sent, expected);
    }
}

#[test]
fn a_worker_leaves_before_computing_only_if_its_predecessors_move_has_paid() {
    let second = Duration::from_secs(1);
    for (milliseconds, lifetime, comes_home, has_paid) in [
        (900, 1, false, true),
        (20, 1, false, false),
        (900, 9, false, false),
        (900, 1, true, false),
    ] {
        let Pool {
            mut planner, workers, ..
        } = Pool::new(1);
        let ticket = workers[0].0;
        planner.record_progress(ticket, STEP, true, STEP);
        planner.send_waiting(ticket, 7, STEP).unwrap();
        planner.relocated(ticket, Some(Duration::ZERO), STEP);
        if comes_home {
            planner.moved(ticket, Site::Home, Duration::ZERO, STEP);
        }
        let run = RunUsage {
            cpu: Duration::from_millis(milliseconds),
            ..RunUsage::default()
        };
        planner.ended(ticket, &run, lifetime * second);

        let program = Some(Program::new(b"x", &["x"]));
        let next = planner.adopt(None, program, Site::Home, Duration::ZERO, lifetime * second);
        assert_eq!(planner.proven_memory(next.unwrap()), has_paid.then_some(7));
    }
}
