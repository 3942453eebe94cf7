//! Draws the screen of `afield top`: a heading, machines, processes, queued jobs and keyboard shortcuts.

use afield_proto::activity::program_name;
use afield_text::{counted, printable};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Clear, Paragraph, Row as TableRow, Table, TableState, Wrap};

use super::machines;
use super::model::{InputMode, Model, Row, Sort};
use super::style::{Capabilities, machine_colour, panel, size};
use crate::detached::HEADINGS;
use crate::output::clock;

/// The help page. It fits a screen of 80 by 24.
pub const HELP: &str = "\
up, down     select a process (also PgUp, PgDn, Home, End)
left, right  scroll through the machines
?  h  F1     this help
/  F3 F4     filter by command or machine
t  F5        switch between list and tree
s  F6        sort by the next column
e  Enter     explain where the process ran and why it waits for home
m  F7        move the process to a node, or to `home`
k  F9        terminate or kill the process
q  F10       quit

CPUs busy     busy/all CPUs: ■ your jobs, ▪ other work, · idle
Memory used   used/all memory
Link traffic  bytes per second, ↑ from home and ↓ to home
              The graph below each meter has one column per second.
rtt, speed    round-trip time to a node; its CPU speed relative to home
CPU%          100 is one CPU; `stop`: stopped, `lost`: no link to its node
TRIPS/s       round trips to home per second; many make a process slow
TIME          time since the process started";

/// Redraws the whole frame. Unchanged cells are not written to the terminal.
pub fn draw(frame: &mut Frame<'_>, model: &mut Model, capabilities: Capabilities) {
    let area = frame.area();
    let height = |count: usize, lines_max: u16| match count.min(lines_max.into()) {
        0 => 0,
        jobs => jobs as u16 + 3,
    };
    let [title, machines, processes, detached, queue, keys] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(machines::height(model, area.height)),
        Constraint::Min(4),
        Constraint::Length(height(model.detached.len(), area.height / 5)),
        Constraint::Length(height(model.queue.len(), area.height / 10)),
        Constraint::Length(1),
    ])
    .areas(area);
    frame.render_widget(heading(model), title);
    machines::draw(frame, model, machines);
    draw_processes(frame, model, processes);
    draw_detached(frame, model, detached);
    draw_queue(frame, model, queue);
    frame.render_widget(footer(model), keys);
    if let InputMode::Page(title, text, scrolled) = &mut model.input_mode {
        *scrolled = usize::from(*scrolled).min(text.lines().count()) as u16;
        let page = Paragraph::new(text.as_str())
            .wrap(Wrap { trim: false })
            .scroll((*scrolled, 0));
        let over = machines.union(queue);
        frame.render_widget(Clear, over);
        frame.render_widget(page.block(panel(title)), over);
    }
    capabilities.reduce(frame.buffer_mut());
}

fn heading(model: &Model) -> Line<'static> {
    let machines = model.machines.iter().map(|meters| &meters.machine);
    let busy: f64 = machines.clone().map(|machine| machine.busy).sum();
    let cpus: u64 = machines.map(|machine| u64::from(machine.cpus)).sum();
    let text = match model.machines.len() {
        0 => "connecting".to_owned(),
        count => format!(
            "{}, {busy:.1} of {} busy, {}, {} queued",
            counted(count - 1, "node", "nodes"),
            counted(cpus, "CPU", "CPUs"),
            counted(model.count(), "process", "processes"),
            model.queue.len(),
        ),
    };
    Line::from(vec![" afield top: ".cyan().bold(), text.into()])
}

fn right(text: impl Into<Span<'static>>) -> Line<'static> {
    Line::from(text.into()).right_aligned()
}

/// Returns columns of these `widths`, and a last one that takes the rest.
fn columns(widths: &[u16]) -> Vec<Constraint> {
    let fixed = widths.iter().copied().map(Constraint::Length);
    fixed.chain([Constraint::Fill(1)]).collect()
}

fn draw_processes(frame: &mut Frame<'_>, model: &mut Model, area: Rect) {
    let rows = model.visible_rows();
    let block = panel(&match model.filter.is_empty() {
        true => "Processes".to_owned(),
        false => format!("Processes: filter \"{}\"", printable(&model.filter)),
    });
    if model.count() == 0 {
        let hint = match model.detached.is_empty() {
            true => "No job is running. Start one with `afield run`.".dim(),
            false => "The processes of detached jobs are not listed.".dim(),
        };
        return frame.render_widget(Paragraph::new(hint).block(block), area);
    }
    let title = |text: &'static str, column| match model.sort == column {
        true => format!("{text}▾").cyan(),
        false => text.into(),
    };
    let header = TableRow::new([
        right(title("PID", Sort::Pid)),
        title("NODE", Sort::Node).into(),
        right(title("CPU%", Sort::Cpu)),
        right(title("MEM", Sort::Memory)),
        right(title("TRIPS/s", Sort::Trips)),
        right(title("TIME", Sort::Time)),
        "COMMAND".into(),
    ]);
    let widest = |width: fn(&Row) -> usize| {
        let most = rows.iter().map(width).max().unwrap_or(0);
        most.min(usize::from(area.width / 5)).max(5) as u16
    };
    let widths = [
        widest(|row| row.process.pid.to_string().len()),
        widest(|row| Span::raw(&row.process.machine).width()),
        5,
        4,
        8,
        widest(|row| clock(row.process.age).len()),
    ];
    let table = Table::new(rows.iter().map(|row| process_row(model, row)), columns(&widths))
        .header(header.bold())
        .column_spacing(if area.width < 120 { 1 } else { 2 })
        .row_highlight_style(Style::new().cyan().not_dim().reversed())
        .block(block);
    let selected = rows
        .iter()
        .position(|row| Some(row.process.pid) == model.selected);
    // The last rows that fit below the frame and the heading.
    let heights = rows.iter().rev().scan(3_usize, |lines, row| {
        *lines += 1 + row.process.members.len();
        Some(*lines)
    });
    let scroll_max = rows.len()
        - heights
            .take_while(|lines| *lines <= usize::from(area.height))
            .count();
    let mut state = TableState::new()
        .with_offset(model.scroll.min(scroll_max))
        .with_selected(selected);
    frame.render_stateful_widget(table, area, &mut state);
    model.scroll = state.offset();
}

fn process_row(model: &Model, row: &Row) -> TableRow<'static> {
    let process = &row.process;
    let number = |value: Option<f64>, high: f64, colour: Color| match value {
        None => "-".dim(),
        Some(..0.5) => "0".dim(),
        Some(value) => format!("{value:.0}").fg(if value < high { Color::Reset } else { colour }),
    };
    let machine = model
        .machines
        .iter()
        .position(|meters| meters.machine.name == process.machine);
    let arguments = process
        .command
        .split_once(' ')
        .map_or("", |(_, arguments)| arguments);
    let members = process.members.iter().map(|line| Line::from(printable(line)));
    let command = Line::from(vec![
        row.branch.clone().dark_gray(),
        printable(&process.transfer).magenta(),
        printable(program_name(&process.command)).bold(),
        format!(" {}", printable(arguments)).into(),
    ]);
    let cells = [
        right(process.pid.to_string()),
        printable(&process.machine)
            .fg(machine.map_or(Color::Reset, machine_colour))
            .into(),
        right(match process.condition {
            Some(condition) => condition.red(),
            None => number(row.cpus.map(|cpus| cpus * 100.0), 50.0, Color::Green),
        }),
        right(
            process
                .memory
                .map_or("-".dim(), |bytes| size(bytes as f64).into()),
        ),
        right(number(row.trips, 1000.0, Color::Yellow)),
        right(clock(process.age)),
    ];

    let command = Text::from_iter(std::iter::once(command).chain(members));
    let height = command.height() as u16;
    TableRow::new(cells.map(Text::from).into_iter().chain([command])).height(height)
}

fn draw_detached(frame: &mut Frame<'_>, model: &Model, area: Rect) {
    let table = crate::output::align(HEADINGS, model.detached.iter().cloned(), 3);
    let mut text = Text::from(table);
    text.lines
        .iter_mut()
        .take(1)
        .for_each(|heading| heading.style = Style::new().bold());
    let block = panel(&format!(
        "Detached: {}",
        counted(model.detached.len(), "job", "jobs")
    ));
    frame.render_widget(Paragraph::new(text).block(block), area);
}

fn draw_queue(frame: &mut Frame<'_>, model: &Model, area: Rect) {
    let rows = model.queue.iter().map(|job| {
        TableRow::new([
            right(job.pid.to_string()),
            right(job.priority.to_string()),
            right(clock(job.age).yellow()),
            printable(&job.command).into(),
        ])
    });
    let widths = columns(&[7, 8, 8]);
    let header = TableRow::new([
        right("PID"),
        right("PRIORITY"),
        right("WAITING"),
        "COMMAND".into(),
    ]);
    let block = panel(&format!("Queue: {}", counted(model.queue.len(), "job", "jobs")));
    frame.render_widget(Table::new(rows, widths).header(header.bold()).block(block), area);
}

fn footer(model: &Model) -> Line<'static> {
    let prompt = match &model.input_mode {
        _ if !model.message.is_empty() => model.message.clone(),
        InputMode::Filter => format!("filter: {}_  (Enter: apply, Esc: clear)", model.filter),
        InputMode::Signal(pid) => {
            format!("process {pid}: t terminate (SIGTERM), k kill (SIGKILL), others: cancel")
        }
        InputMode::Target(pid, name) => {
            format!("move process {pid} to node: {name}_  (Enter: move, Esc: cancel)")
        }
        InputMode::Page(..) => "up/down: scroll, others: back".to_owned(),
        InputMode::Nothing => {
            let view = if model.is_tree { "list" } else { "tree" };
            let actions = ["help", "filter", view, "sort", "explain", "move", "kill", "quit"];
            let keys = "?/tsemkq".chars().zip(actions);
            return keys
                .flat_map(|(key, action)| [format!(" {key}").cyan().bold(), format!(" {action} ").into()])
                .collect();
        }
    };
    Line::from(format!(" {}", printable(&prompt))).yellow().reversed()
}
