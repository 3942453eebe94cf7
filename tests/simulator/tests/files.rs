//! Runs the simulator.
//!
//! | variable | effect |
//! |---|---|
//! | `AFIELD_FILES_SEED` | the first seed; with no duration, the only one |
//! | `AFIELD_FILES_SECONDS` | how long to continue with further seeds, from a random one by default |
//! | `AFIELD_FILES_PAGE_BYTES` | the nodes' page size; 4096 by default |

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use afield_link::shortcuts::Shortcut;
use afield_simulator::{Coverage, set_page_bytes, simulate};

/// Number of seeds that run by default.
const SEEDS: u64 = 1000;

/// How many of them the first process runs.
const FIRST_SEEDS: u64 = 560;

/// The variable that marks the process which runs the others.
const SECOND_PROCESS: &str = "AFIELD_FILES_SECOND_PROCESS";

/// The larger page sizes that follow a full series, each with its number of seeds.
const LARGE_PAGES: [(usize, u64); 2] = [(16 << 10, 60), (64 << 10, 16)];

/// Later seeds that have found a fault. They run by default too.
const FAULT_SEEDS: [u64; 2] = [1270, 5258];

/// The shortcuts that no run uses, each with the reason why the file client has no state of it to get wrong.
const UNCOVERED: [Shortcut; 8] = [
    // These three concern a guest's terminal, and never reach the file client.
    Shortcut::NoTerminal,
    Shortcut::Keys,
    Shortcut::TerminalState,
    // The FUSE server answers these two from facts about a process: its pid and its cgroup's limits.
    Shortcut::OwnProc,
    Shortcut::LimitFiles,
    // Home chooses the files of its real `/sys` and `/proc` that count as constant. The node caches them like any other, and only
    // marks them for direct I/O.
    Shortcut::KernelFiles,
    // The link merges a frame with the one before it, after the client has sent both. Nothing is answered from those.
    Shortcut::Coalescing,
    // The FUSE server holds the only copy of the data, which no other process can change. The client passes its replies on.
    Shortcut::RetainedFiles,
];

/// The shortcuts that a watcher suspends for as long as it runs.
const SUSPENDED: [Shortcut; 2] = [Shortcut::DatedChanges, Shortcut::NewFiles];

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect(name))
}

#[test]
fn guests_see_what_native_processes_could() {
    if let Some(bytes) = setting("AFIELD_FILES_PAGE_BYTES") {
        set_page_bytes(bytes as usize);
    }

    let start = Instant::now();
    match (setting("AFIELD_FILES_SEED"), setting("AFIELD_FILES_SECONDS")) {
        (None, None) if setting(SECOND_PROCESS).is_some() => {
            println!("gaps: {:?}", gaps(&run((FIRST_SEEDS..SEEDS).chain(FAULT_SEEDS))));
            run_large_pages();
        }
        // A process has one page size, one clock and one set of limits, so a second CPU needs a second process.
        (None, None) => std::thread::scope(|scope| {
            let second = scope.spawn(|| {
                let mut command = Command::new(std::env::current_exe().unwrap());
                command
                    .arg("--nocapture")
                    .env(SECOND_PROCESS, "1")
                    .stderr(Stdio::inherit());
                command.output().unwrap()
            });
            let mut missed = gaps(&run(0..FIRST_SEEDS));

            let output = second.join().unwrap();
            let text = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success(), "{text}");
            let (_, others) = text.split_once("gaps: ").unwrap();
            let others = others.lines().next().unwrap();
            missed.retain(|gap| others.contains(&format!("{gap:?}")));
            assert!(missed.is_empty(), "no run has had {missed:?}");
        }),
        (Some(seed), None) => _ = run(seed..=seed),
        (seed, Some(seconds)) => {
            let (first, mut count) = (seed.unwrap_or_else(|| fastrand::u64(..1 << 48)), 0);
            let seeds = (first..).take_while(|_| start.elapsed() < Duration::from_secs(seconds));
            let coverage = run(seeds.inspect(|_| count += 1));

            // A shorter series may miss the rare cases.
            if count >= SEEDS {
                assert_eq!(gaps(&coverage), [""; 0]);
                run_large_pages();
            }
        }
    }
}

fn run(seeds: impl Iterator<Item = u64>) -> Coverage {
    let process = Path::new(env!("CARGO_BIN_EXE_process-at-home"));
    let coverage = simulate(process, seeds).unwrap_or_else(|report| panic!("{report}"));
    let hits: Vec<_> = Shortcut::ALL
        .iter()
        .map(|shortcut| shortcut.name())
        .zip(&coverage.hits)
        .collect();
    println!(
        "{} runs, {} observations, {} interrupted writes, {} protected saves; hits: {hits:?}",
        coverage.runs, coverage.observations, coverage.interrupted_writes, coverage.protected_saves
    );
    coverage
}

fn run_large_pages() {
    for (bytes, seeds) in LARGE_PAGES {
        set_page_bytes(bytes);
        run(0..seeds);
    }
}

/// Lists the cases that no run has had.
fn gaps(coverage: &Coverage) -> Vec<String> {
    let events = [
        ("an interrupted write", coverage.interrupted_writes),
        ("an eviction", coverage.evictions),
        ("a protected save", coverage.protected_saves),
    ];
    let events = events
        .iter()
        .filter(|(_, count)| *count == 0)
        .map(|(name, _)| name.to_string());

    let is_missed =
        |shortcut: &&Shortcut| coverage.hits[**shortcut as usize] == 0 && !UNCOVERED.contains(shortcut);
    let missed = Shortcut::ALL.iter().filter(is_missed).map(|it| format!("{it:?}"));

    let suspended = SUSPENDED
        .iter()
        .filter(|it| coverage.hits_after_watcher[**it as usize] == 0);
    let suspended = suspended.map(|it| format!("{it:?} after a watcher has ended"));
    events.chain(missed).chain(suspended).collect()
}
