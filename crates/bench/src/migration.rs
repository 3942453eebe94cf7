//! Benchmarks the downtime and total duration of process migration. The baseline is a plain copy of the same
//! number of bytes over the same link.
//!
//! Processes migrate from a node to the home machine, so their memory crosses the link once. A relay adds
//! latency to the link. The benchmark also measures migrating many processes at once.

use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use afield_linux::Pid;
use afield_proto::client;
use afield_proto::place::Place;
use serde::Serialize;

use crate::cluster::{self, Cluster, Program};
use crate::{Failure, LinkProfile, afield, command, own_program};

/// Memory sizes of the moved processes, in MiB.
const SIZES: [u32; 3] = [16, 256, 1024];

/// Number of pages that a writing process dirties per `WRITE_PERIOD`, which amounts to 100 MiB/s.
const PAGES_WRITTEN: usize = 256;
const WRITE_PERIOD: Duration = Duration::from_millis(10);
/// A fixed stride dirties memory at the same rate with any page size.
const PAGE_BYTES: usize = afield_linux::arch::PAGE_BYTES_MIN as usize;

/// One result row, with median times in nanoseconds.
#[derive(Debug, Serialize)]
struct Figure {
    mebibytes: u32,
    writes: bool,
    to: &'static str,
    pause_ns: u64,
    total_ns: u64,
    copy_ns: u64,
}

/// Allocates `mebibytes` MiB and runs until killed, continuously dirtying the memory if `writes` is set.
pub fn hold(mebibytes: u32, writes: bool) -> io::Result<()> {
    let mut memory = vec![0u8; (mebibytes as usize) << 20];
    let pages = memory.len() / PAGE_BYTES;
    // Random contents, so that compression on the link does not flatter the result.
    io::Read::read_exact(&mut std::fs::File::open("/dev/urandom")?, &mut memory)?;
    println!("there");
    let mut next = 0;
    loop {
        std::thread::sleep(WRITE_PERIOD);
        if writes {
            for _ in 0..PAGES_WRITTEN {
                let byte = &mut memory[next * PAGE_BYTES + PAGE_BYTES / 2];
                *byte = byte.wrapping_add(1);
                next = (next + 1) % pages;
            }
        }
        std::hint::black_box(&mut memory);
    }
}

/// Starts the process to be moved.
fn start_process(far: &Cluster, mebibytes: u32, writes: bool) -> Result<Program, Failure> {
    let mut words = vec![own_program()?, "bench-hold".into(), mebibytes.to_string().into()];
    words.extend(writes.then(|| "--writes".into()));
    let mut command = command(&afield(cluster::NAME, &words)?);
    far.enter(&mut command);
    Program::start(command).map(|(program, _)| program)
}

/// Runs the move benchmark and prints the results.
pub fn bench(far: &Cluster, runs: u32, json: bool) -> Result<(), Failure> {
    let mut output = io::stdout();
    if !json {
        let head = format!(
            "{:>8} {:<8} {:<8} {:>9} {:>9} {:>9} {:>10}\n",
            "memory", "", "to", "pause", "total", "copy", "total/copy"
        );
        output
            .write_all(head.as_bytes())
            .map_err(Failure::workload_command)?;
    }
    let mut figures = Vec::new();
    for mebibytes in SIZES {
        for (writes, to) in [
            (false, "embedded"),
            (true, "embedded"),
            (false, "home"),
            (true, "home"),
        ] {
            let figure = measure(far, (mebibytes, writes), to, runs)?;
            if !json {
                let ms = |ns: u64| format!("{:.0} ms", ns as f64 / 1e6);
                writeln!(
                    output,
                    "{:>4} MiB {:<8} {to:<8} {:>9} {:>9} {:>9} {:>10.2}",
                    mebibytes,
                    if writes { "written" } else { "idle" },
                    ms(figure.pause_ns),
                    ms(figure.total_ns),
                    ms(figure.copy_ns),
                    figure.total_ns as f64 / figure.copy_ns.max(1) as f64
                )
                .map_err(Failure::workload_command)?;
            }
            figures.push(figure);
        }
    }
    if json {
        let text = serde_json::to_string_pretty(&figures).map_err(Failure::workload_command)?;
        writeln!(output, "{text}").map_err(Failure::workload_command)?;
    }
    Ok(())
}

fn measure(
    far: &Cluster,
    (mebibytes, writes): (u32, bool),
    to: &'static str,
    runs: u32,
) -> Result<Figure, Failure> {
    let [mut pauses, mut totals, mut copies] = [const { Vec::new() }; 3];
    for _ in 0..runs {
        let held = start_process(far, mebibytes, writes)?;
        let copied =
            cluster::copy(u64::from(mebibytes) << 20, far.line, None).map_err(Failure::workload_command)?;
        let begun = Instant::now();
        let place = (to != "home").then_some(Place::Embedded);
        let moved = client::move_to(&far.runtime(), Pid::of(&held.0), place, to, false, |_| ())
            .map_err(Failure::workload_command)?;
        totals.push(begun.elapsed().as_nanos() as u64);
        pauses.push(moved.pause.as_nanos() as u64);
        copies.push(copied as u64);
    }

    Ok(Figure {
        mebibytes,
        writes,
        to,
        pause_ns: median(pauses),
        total_ns: median(totals),
        copy_ns: median(copies),
    })
}

/// Measures and prints the time needed to migrate all guests off a node. The guests keep dirtying their
/// memory.
pub fn drain(line: LinkProfile, runs: u32, json: bool) -> Result<(), Failure> {
    const GUESTS: u32 = 20;
    const MEBIBYTES: u32 = 60;
    let (mut totals, mut copies, mut lost) = (Vec::new(), Vec::new(), 0);
    for _ in 0..runs {
        let copied = cluster::copy(u64::from(GUESTS * MEBIBYTES) << 20, line, None);
        copies.push(copied.map_err(Failure::workload_command)? as u64);
        let far = Cluster::new(line)?;
        let guests = (0..GUESTS).map(|_| start_process(&far, MEBIBYTES, true));
        let guests = guests.collect::<Result<Vec<_>, _>>()?;
        let begun = Instant::now();
        far.drain()?;
        totals.push(begun.elapsed().as_nanos() as u64);
        for mut guest in guests {
            lost += u32::from(!matches!(guest.0.try_wait(), Ok(None)));
        }
    }
    let (total, copy) = (median(totals), median(copies));
    let text = match json {
        true => serde_json::json!([{
            "guests": GUESTS, "mebibytes": MEBIBYTES, "lost": lost, "total_ns": total, "copy_ns": copy,
        }])
        .to_string(),
        false => format!(
            "drain of {GUESTS} guests of {MEBIBYTES} MiB: {:.1} s, plain copy {:.1} s, {lost} lost",
            total as f64 / 1e9,
            copy as f64 / 1e9
        ),
    };
    writeln!(io::stdout(), "{text}").map_err(Failure::workload_command)
}

fn median(mut values: Vec<u64>) -> u64 {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or(0)
}
