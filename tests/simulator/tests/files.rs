//! Runs the simulator.
//!
//! | variable | effect |
//! |---|---|
//! | `AFIELD_FILES_SEED` | the first seed; with no duration, the only one |
//! | `AFIELD_FILES_SECONDS` | how long to continue with further seeds, from a random one by default |
//! | `AFIELD_FILES_PAGE_BYTES` | the nodes' page size; 4096 by default |

use std::path::Path;
use std::time::{Duration, Instant};

use afield_link::shortcuts::Shortcut;
use afield_simulator::{Coverage, set_page_bytes, simulate};

/// Number of seeds that run by default, in about three minutes.
const SEEDS: u64 = 1000;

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
    let seeds: Box<dyn Iterator<Item = u64>> =
        match (setting("AFIELD_FILES_SEED"), setting("AFIELD_FILES_SECONDS")) {
            (None, None) => Box::new((0..SEEDS).chain(FAULT_SEEDS)),
            (Some(seed), None) => Box::new(seed..=seed),
            (seed, Some(seconds)) => {
                let first = seed.unwrap_or_else(|| fastrand::u64(..1 << 48));
                Box::new((first..).take_while(move |_| start.elapsed() < Duration::from_secs(seconds)))
            }
        };

    let process = Path::new(env!("CARGO_BIN_EXE_process-at-home"));
    let mut count = 0;
    let coverage =
        simulate(process, seeds.inspect(|_| count += 1)).unwrap_or_else(|report| panic!("{report}"));
    let hits: Vec<_> = Shortcut::ALL
        .iter()
        .map(|shortcut| shortcut.name())
        .zip(&coverage.hits)
        .collect();
    println!(
        "{} runs, {} observations, {} interrupted writes, {} protected saves; hits: {hits:?}",
        coverage.runs, coverage.observations, coverage.interrupted_writes, coverage.protected_saves
    );

    // A shorter series may miss the rare cases.
    if count >= SEEDS {
        check_coverage(&coverage);
        for (bytes, seeds) in LARGE_PAGES {
            set_page_bytes(bytes);
            simulate(process, 0..seeds).unwrap_or_else(|report| panic!("{report}"));
        }
    }
}

fn check_coverage(coverage: &Coverage) {
    assert!(coverage.interrupted_writes > 0);
    assert!(coverage.evictions > 0);
    assert!(coverage.protected_saves > 0);

    let is_missed =
        |shortcut: &&Shortcut| coverage.hits[**shortcut as usize] == 0 && !UNCOVERED.contains(shortcut);
    let missed: Vec<_> = Shortcut::ALL.iter().filter(is_missed).collect();
    assert!(missed.is_empty(), "no run has used {missed:?}");

    for shortcut in SUSPENDED {
        let hits = coverage.hits_after_watcher[shortcut as usize];
        assert!(hits > 0, "{shortcut:?} stays off after a watcher has ended");
    }
}
