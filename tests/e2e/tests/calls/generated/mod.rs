//! Generated programs, which cross the kinds of descriptor, their origins and the calls that take one.
//! `docs/internals/testing.md` says how to run new seeds and how to repeat a difference.
//!
//! Steps run one at a time, and those that would block natively are left out, so races and waits need other
//! tests.
//!
//! | file | contents |
//! |---|---|
//! | `calls.txt` | the grammar of kinds, calls and flags |
//! | `excluded.txt` | the other calls of the system-call table, with reasons; a test fails if a call is in neither file |
//! | `differences.txt` | the documented differences that a program may show; a refused call must have no effect |
//! | `regressions.txt` | fixed programs; paste a shrunk one here to repeat it |
//!
//! `AFIELD_GENERATED_SHRINK=0` prints the programs that differ without shrinking them.
//!
//! At most a tenth of the programs may be abandoned, and over two thirds of the moves must succeed.

mod comparison;
mod grammar;
mod history;
mod interpreter;
mod program;

use std::collections::{BTreeMap, BTreeSet};
use std::env::consts::ARCH;
use std::time::{Duration, Instant};

use afield_abi::syscalls::{self, Arg, Class};
use afield_e2e::{Arena, Mode, Random, modes, require, rounds};

use self::comparison::Comparison;
use self::grammar::{Grammar, lines_of};
use self::interpreter::Interpreter;

/// Further differences with the same symptom are only counted.
const SHRUNK_PER_SYMPTOM: usize = 3;

modes! {
    random_programs [remote];
    regressions [remote];
    write_after_home_stops_appending [remote];
}

fn setting(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|text| text.parse().expect("a number"))
}

fn with_comparison(mode: Mode, test: impl FnOnce(&mut Comparison)) {
    require(&["cc"]);

    let mut arena = Arena::with_node(mode);
    let seconds = setting("AFIELD_GENERATED_SECONDS").unwrap_or(0) + 3600;
    let mut comparison = Comparison::new(Interpreter::start(&arena, Duration::from_secs(seconds)));
    test(&mut comparison);
    comparison.interpreter.stop();
    arena.expect_clean();
}

fn random_programs(mode: Mode) {
    with_comparison(mode, |comparison| {
        let (grammar, mut seeds) = (Grammar::load("calls.txt"), Random::seeded("random_programs"));
        let end =
            setting("AFIELD_GENERATED_SECONDS").map(|seconds| Instant::now() + Duration::from_secs(seconds));
        let (mut count, mut symptoms, mut shown) = (0, BTreeMap::<_, usize>::new(), BTreeSet::new());

        while end.map_or(count < rounds(120, 3000) && symptoms.is_empty(), |end| {
            Instant::now() < end
        }) {
            count += 1;
            let Some(found) = comparison.check(&program::generate(&grammar, seeds.number())) else {
                continue;
            };

            let seen = symptoms.entry(found.symptom()).or_default();
            *seen += 1;
            if *seen <= SHRUNK_PER_SYMPTOM {
                let shrunk = match setting("AFIELD_GENERATED_SHRINK") {
                    Some(0) => found,
                    _ => comparison.shrink(found),
                };
                if shown.insert(shrunk.signature()) {
                    eprintln!("# program {count}, {}\n{shrunk}", shrunk.symptom());
                }
            }
        }

        let Comparison {
            successes,
            refusals,
            abandoned,
            ..
        } = &*comparison;
        eprintln!(
            "{count} programs, {abandoned} abandoned; refusals: {refusals:?}; equal successes: {successes:?}"
        );
        assert!(symptoms.is_empty(), "differences: {symptoms:#?}");
        assert!(
            *abandoned * 10 <= count,
            "over a tenth of the programs were abandoned"
        );

        let tally = |name| [successes, refusals].map(|counts| counts.get(name).copied().unwrap_or(0));
        for name in ["move", "restore"] {
            let [succeeded, refused] = tally(name);
            assert!(
                succeeded > 2 * refused,
                "{name}: {succeeded} succeeded, {refused} refused"
            );
        }
        for name in ["splice", "sendfile", "copy_file_range"] {
            assert!(successes.contains_key(name), "no {name} has succeeded");
        }
    });
}

/// Runs the programs of `regressions.txt`, in which only the listed error numbers may differ.
fn regressions(mode: Mode) {
    with_comparison(mode, |comparison| {
        let lines = lines_of("regressions.txt");
        let steps: Vec<_> = lines
            .iter()
            .map(|line| line.split("  #").next().unwrap().to_owned())
            .collect();
        comparison.allow_only_error_numbers();

        let found = steps
            .split(|step| step == "--")
            .filter_map(|steps| comparison.check(steps));
        let report: Vec<_> = found.map(|found| found.to_string()).collect();
        assert!(report.is_empty(), "{}", report.join("--\n"));
    });
}

/// The write may be refused, but must not go to another offset.
fn write_after_home_stops_appending(mode: Mode) {
    let steps = [
        r#"home new "file O_WRONLY+O_APPEND "one =a =b"#,
        "home start node",
        "home fcntl $a F_SETFL 0",
        "guest pwrite64 $a in:100 7",
        "guest write $a in:8",
        "home wait",
        "home files",
    ];
    with_comparison(mode, |comparison| {
        if let Some(found) = comparison.check(&steps.map(str::to_owned)) {
            panic!("{found}");
        }
    });
}

/// A call that is added to the table must be generated, or listed in `excluded.txt`.
#[test]
fn every_call_is_generated_or_excluded() {
    let (grammar, exclusions) = (Grammar::load("calls.txt"), Grammar::load("excluded.txt"));
    let steps = (0..3000).flat_map(|seed| program::generate(&grammar, seed));
    let generated: BTreeSet<_> = steps
        .filter(|step| step.starts_with("guest") && (step.contains('$') || step.contains("set:")))
        .map(|step| interpreter::operation(&step).to_owned())
        .collect();
    let mut excluded: BTreeMap<_, _> = exclusions
        .alternatives()
        .flat_map(|(reason, names)| names.split_whitespace().map(move |name| (name, reason)))
        .collect();

    for row in syscalls::rows() {
        let (name, reason) = (row.name, excluded.remove(row.name));
        // The table gives the reason for these.
        let is_refused = matches!(row.class, Class::Never(_)) && row.rules.is_empty();
        assert!(
            is_refused || generated.contains(name) != reason.is_some(),
            "{name} must be either generated or excluded"
        );
        assert!(
            reason != Some("takes no descriptor") || !row.shape.contains(&Arg::Fd),
            "{name} takes a descriptor"
        );
    }
    // The list also has the old calls that only x86-64 retains.
    assert!(
        excluded.is_empty() || ARCH != "x86_64",
        "not in the table: {excluded:?}"
    );
}
