//! Formats the status line and the final summary of a job that is spread over several machines.

use std::time::Duration;

use afield_proto::activity::location;
use afield_proto::text::{bytes, span};
use afield_text::counted;

use super::ledger::Ledger;

/// Maximum width of the status line's list of machines. Beyond it, the nodes are shown as one total.
const MACHINES_WIDTH_MAX: usize = 44;

/// Formats the status line that is shown while a job runs. The most important fields come first, because the
/// line is cut to the terminal's width.
pub fn status(ledger: &Ledger, now: Duration) -> String {
    let count = |machine| ledger.running_on(machine).count();
    let nodes = ledger.machines.len() - 1;
    let by_name = list(ledger, 0..=nodes, |machine| count(machine).to_string());
    let running = match by_name.len() > MACHINES_WIDTH_MAX {
        true => format!(
            "{} at home, {} on nodes",
            count(0),
            ledger.running.len() - count(0)
        ),
        false => by_name,
    };
    let pending = match ledger
        .machines
        .iter()
        .filter(|machine| machine.is_pending)
        .count()
    {
        0 => String::new(),
        count => format!(" | {} pending", counted(count, "node", "nodes")),
    };
    let transferred = ledger
        .traffic()
        .map_or(ledger.payload_bytes, |(sent, received)| sent + received);
    format!(
        "afield {}:{:02} | {running}{pending} | {} started | node CPU {:.1} s | {}",
        now.as_secs() / 60,
        now.as_secs() % 60,
        programs(ledger),
        ledger.node_cpu().as_secs_f64(),
        bytes(transferred),
    )
}

/// Formats the summary that afield prints when a job ends. The first line says how many programs started on
/// each machine.
pub fn lines(ledger: &Ledger, now: Duration) -> Vec<String> {
    let nodes = 1..ledger.machines.len();
    let counts = list(ledger, nodes.clone().chain([0]), |machine| {
        ledger.machines[machine].programs.to_string()
    });
    let moved = match ledger.moves {
        0 => String::new(),
        moves => format!("; {} moved while running", counted(moves, "process", "processes")),
    };
    let reruns = match ledger.reruns {
        0 => String::new(),
        reruns => format!("; {}", counted(reruns, "rerun", "reruns")),
    };
    let seconds = |cpu: Duration| format!("{:.2} s", cpu.as_secs_f64());
    let nodes = nodes.filter(|machine| !ledger.cpu(*machine).is_zero());
    let shares = match nodes.clone().count() {
        0 | 1 => String::new(),
        _ => format!(
            " ({})",
            list(ledger, nodes, |machine| seconds(ledger.cpu(machine)))
        ),
    };
    let traffic = match ledger.traffic() {
        Some((sent, received)) => format!("{} sent, {} received", bytes(sent), bytes(received)),
        None => format!("{} transferred", bytes(ledger.payload_bytes)),
    };
    let mut lines = vec![
        format!(
            "{}: {counts}{moved}{reruns}",
            counted(programs(ledger), "program", "programs")
        ),
        format!(
            "nodes contributed {} of CPU time{shares}",
            seconds(ledger.node_cpu())
        ),
        format!("{traffic} in {}", span(now)),
    ];

    let workers: u64 = ledger.machines.iter().map(|machine| machine.workers).sum();
    if workers > 0 {
        let counts = list(ledger, (1..ledger.machines.len()).chain([0]), |machine| {
            ledger.machines[machine].workers.to_string()
        });
        let workers = counted(workers, "forked worker", "forked workers");
        lines.insert(1, format!("{workers}: {counts}"));
    }
    let losses = ledger.machines.iter().filter(|machine| machine.lost > 0);
    lines.extend(losses.map(|machine| format!("workers lost with {}: {}", machine.name, machine.lost)));
    lines.extend(ledger.diagnosis().map(|why| format!("little was spread: {why}")));
    lines
}

fn programs(ledger: &Ledger) -> u64 {
    ledger.machines.iter().map(|machine| machine.programs).sum()
}

/// Formats one value per machine: `2 at home, 5 on big`.
fn list(ledger: &Ledger, machines: impl Iterator<Item = usize>, value: impl Fn(usize) -> String) -> String {
    let part = |machine: usize| format!("{} {}", value(machine), location(&ledger.machines[machine].name));
    machines.map(part).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_line_counts_pending_nodes() {
        let mut ledger = Ledger::new(["a", "b"].into_iter(), false);
        assert!(!status(&ledger, Duration::ZERO).contains("pending"));
        ledger.machines[2].is_pending = true;
        assert!(status(&ledger, Duration::ZERO).contains(" on b | 1 node pending | "));
    }
}
