//! Snapshots of `afield top`. Set `AFIELD_UPDATE_SNAPSHOTS=1` to rewrite them.

use std::time::{Duration, Instant};

use afield_linux::Pid;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::buffer::Buffer;
use ratatui::style::Color;

use super::model::{InputMode, Model, Sort};
use super::sample::{Machine, Process, QueuedJob, Sample};
use super::style::Capabilities;
use super::view;

const FULL: Capabilities = Capabilities {
    colour: true,
    unicode: true,
};

/// Returns test data for `afield top`: made-up machines and processes, `second` seconds after `began`.
fn sample(second: u64, began: Instant) -> Sample {
    let node = |name: &str, state, cpus: u32, own: f64| Machine {
        name: name.to_owned(),
        state,
        error: None,
        cpus,
        busy: own + 2.0,
        own,
        memory_total: u64::from(cpus) << 32,
        memory_used: second << 27,
        round_trip: Some(Duration::from_micros(300)),
        speed: Some(1.25),
        traffic: Some((second * second * 10_000, second * 50_000)),
    };
    let process = |pid, parent, machine: &str, percent: u64, command: &str| Process {
        pid: Pid::new(pid),
        parent: Pid::new(parent),
        machine: machine.to_owned(),
        condition: None,
        transfer: String::new(),
        members: Vec::new(),
        cpu: Some(Duration::from_millis(second * percent * 10)),
        memory: Some((percent + 2) << 20),
        trips: (machine != "home").then_some(second * 50),
        age: Duration::from_secs(second),
        command: command.to_owned(),
    };
    Sample {
        at: began + Duration::from_secs(second),
        machines: vec![
            Machine {
                round_trip: None,
                speed: None,
                traffic: None,
                ..node("home", "this machine", 4, 0.0)
            },
            node("big", "open", 16, (second % 14) as f64),
            node("old", "draining", 4, 0.0),
            Machine {
                name: "x\x1b[31m\ny".to_owned(),
                state: "unreachable",
                error: Some("Connection refused\x07".to_owned()),
                ..Machine::default()
            },
        ],
        processes: vec![
            process(10, 1, "home", 0, "make -j16"),
            process(11, 10, "home", 0, "cc -c x.c"),
            process(12, 10, "home", 70, "ld -o \x1b]0;title\x07"),
            process(20, 11, "big", 90, "/usr/lib/gcc/cc1 -O2 x.c"),
        ],
        detached: Vec::new(),
        queue: vec![QueuedJob {
            pid: Pid::new(30),
            priority: 5,
            age: Duration::from_secs(7),
            command: "xz -9 data".to_owned(),
        }],
    }
}

fn model() -> Model {
    let (mut model, began) = (Model::default(), Instant::now());
    (0..=80).for_each(|second| model.update(sample(second, began)));
    model
}

fn render(model: &mut Model, (columns, rows): (u16, u16), capabilities: Capabilities) -> Buffer {
    let mut terminal = Terminal::new(TestBackend::new(columns, rows)).unwrap();
    terminal
        .draw(|frame| view::draw(frame, model, capabilities))
        .unwrap();
    terminal.backend().buffer().clone()
}

fn text(buffer: &Buffer) -> String {
    let rows = buffer.content.chunks(buffer.area.width.into());
    let lines = rows.map(|row| row.iter().map(|cell| cell.symbol()).collect::<String>());
    lines.map(|line| line.trim_end().to_owned() + "\n").collect()
}

#[test]
fn the_processes_of_a_contained_job_follow_it() {
    let (mut model, mut sample) = (Model::default(), sample(1, Instant::now()));
    sample.processes[3].members = vec!["- 7 [port 5173] vite".to_owned(), "- 8 esbuild\x07".to_owned()];
    model.update(sample);
    model.filter = "vite".to_owned();

    let shown = text(&render(&mut model, (120, 40), FULL));
    let lines = Vec::from_iter(shown.lines().skip_while(|line| !line.contains("cc1")));
    assert!(lines[1].contains("- 7 [port 5173] vite"), "{shown}");
    assert!(lines[2].contains("- 8 esbuild?"), "{shown}");
}

#[test]
fn screens_match_their_snapshots() {
    for (columns, rows, is_tree) in [(80, 24, false), (200, 50, true)] {
        let mut model = model();
        model.is_tree = is_tree;
        let shown = text(&render(&mut model, (columns, rows), FULL));
        let path = format!(
            "{}/tests/snapshots/top-{columns}x{rows}.txt",
            env!("CARGO_MANIFEST_DIR")
        );
        if std::env::var_os("AFIELD_UPDATE_SNAPSHOTS").is_some() {
            std::fs::write(&path, &shown).unwrap();
        }
        assert!(
            shown == std::fs::read_to_string(&path).unwrap(),
            "{path} differs from:\n{shown}"
        );
    }
}

#[test]
fn plain_terminals_get_ascii_without_colour() {
    let has_colour = |buffer: &Buffer| buffer.content.iter().any(|cell| cell.fg != Color::Reset);
    assert!(has_colour(&render(&mut model(), (80, 24), FULL)));
    let plain = render(
        &mut model(),
        (80, 24),
        Capabilities {
            colour: false,
            unicode: false,
        },
    );
    assert!(!has_colour(&plain) && text(&plain).is_ascii());
}

#[test]
fn help_fits_a_small_screen() {
    let mut model = Model::default();
    model.input_mode = InputMode::Page("Help", view::HELP.to_owned(), 0);
    let shown = text(&render(&mut model, (80, 24), FULL));
    assert!(view::HELP.lines().all(|line| shown.contains(line)), "{shown}");
}

#[test]
fn any_size_and_any_load_report_can_be_drawn() {
    let (mut model, mut odd) = (model(), sample(81, Instant::now()));
    (odd.machines[1].cpus, odd.machines[1].busy, odd.machines[2].own) = (0, f64::NAN, f64::NEG_INFINITY);
    (odd.machines[1].memory_total, odd.machines[2].memory_used) = (0, u64::MAX);
    model.update(odd);
    model.first_machine = usize::MAX;
    for columns in [1, 2, 5, 17, 40, 300] {
        for rows in [1, 2, 3, 6, 9, 12, 40] {
            let shown = text(&render(&mut model, (columns, rows), FULL));
            assert_eq!(shown.lines().count(), usize::from(rows));
        }
    }
}

#[test]
fn the_selected_process_stays_selected() {
    let mut model = model();
    model.step(isize::MAX);
    assert_eq!(model.selected.map(Pid::get), Some(11));
    model.sort = Sort::Pid;
    assert_eq!(model.visible_rows()[0].process.pid.get(), 10);
    assert_eq!(model.selected.map(Pid::get), Some(11));
    model.filter = "CC1".to_owned();
    assert_eq!(model.visible_rows().len(), 1);
    assert_eq!(model.selected.map(Pid::get), Some(20));
}
