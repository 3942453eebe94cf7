//! Rendering of `afield top`. It uses no colours, only bold and reverse video, which every terminal supports.

use afield_proto::reports::NodeState;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Modifier, Style};
use ratatui::widgets::{Block, Cell, Clear, Paragraph, Row as Line, Table, TableState};

use super::model::{InputMode, Model, Row, Sort};
use crate::command::agent::{clock, since};
use crate::command::links::{bytes, span};
use crate::command::nodes::{free_cpus, relative_speed, state_of};

/// Width of a node's load bar, in columns.
const BAR: usize = 20;

/// Redraws the whole frame. Unchanged cells are not written to the terminal.
pub fn draw(frame: &mut Frame<'_>, model: &mut Model) {
    let area = frame.area();
    // Reserve most of the screen for processes.
    let nodes = (model.nodes.len() as u16).min(area.height / 3);
    let [title, above, below, keys] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(nodes),
        Constraint::Min(1),
        Constraint::Length(1),
    ])
    .areas(area);
    let bold = Style::new().add_modifier(Modifier::BOLD);
    frame.render_widget(Paragraph::new(heading(model)).style(bold), title);
    let name_width = model
        .nodes
        .iter()
        .map(|node| node.node.chars().count())
        .max()
        .unwrap_or(0)
        .min(20);
    let lines: Vec<String> = model
        .nodes
        .iter()
        .map(|node| node_line(node, name_width))
        .collect();
    frame.render_widget(Paragraph::new(lines.join("\n")), above);
    draw_processes(frame, model, below);
    let reversed = Style::new().add_modifier(Modifier::REVERSED);
    frame.render_widget(Paragraph::new(footer(model)).style(reversed), keys);
    if let InputMode::Explained(text, scrolled) = &model.input_mode {
        let over = Rect {
            y: area.y + 1,
            height: area.height.saturating_sub(2),
            ..area
        };
        frame.render_widget(Clear, over);
        let text = Paragraph::new(text.as_str()).scroll((*scrolled, 0));
        frame.render_widget(text.block(Block::bordered()), over);
    }
}

fn heading(model: &Model) -> String {
    let loads = model.nodes.iter().filter_map(|node| node.load.as_ref().ok());
    let (cpus, free) = loads.fold((0, 0.0), |(cpus, free), load| {
        (cpus + load.cpus, free + free_cpus(load))
    });
    format!(
        "afield top: {}, {free:.1} of {cpus} CPUs free, {}",
        counted(model.nodes.len(), "node", "nodes"),
        counted(model.count(), "process", "processes")
    )
}

fn counted(count: usize, one: &str, several: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { several })
}

fn node_line(node: &NodeState, name_width: usize) -> String {
    let name: String = node.node.chars().take(name_width).collect();
    let load = match &node.load {
        Err(why) => return format!("{name:<name_width$} unreachable: {why}"),
        Ok(load) => load,
    };
    // The bar shows this home's usage, then other load.
    let cells = |cpus: f64| (cpus / f64::from(load.cpus.max(1)) * BAR as f64).round() as usize;
    let ours = cells(f64::from(load.guests)).min(BAR);
    let others = cells(load.busy).min(BAR - ours);
    let bar = "|".repeat(ours) + &":".repeat(others);
    let round_trip = node.round_trip.map_or_else(|| "-".to_owned(), span);
    format!(
        "{name:<name_width$} [{bar:<BAR$}] {:>5.1}/{:<3} free {:>9}  x{:.2} {round_trip:>7} {}",
        free_cpus(load),
        load.cpus,
        bytes(load.memory_free),
        relative_speed(load),
        state_of(node),
    )
}

fn draw_processes(frame: &mut Frame<'_>, model: &mut Model, area: Rect) {
    let rows = model.visible_rows();
    let sort = model.sort;
    let titles = [
        ("PID", Sort::Pid),
        ("NODE", Sort::Node),
        ("CPU%", Sort::Cpu),
        ("MEMORY", Sort::Memory),
        ("TRIPS/s", Sort::Trips),
        ("TIME", Sort::Time),
    ];
    let mut cells: Vec<Cell<'_>> = titles
        .iter()
        .map(|(title, of)| match *of == sort {
            true => Cell::new(format!("{title}*")),
            false => Cell::new(*title),
        })
        .collect();
    cells.push(Cell::new("COMMAND"));
    let widths = [7, 12, 6, 10, 8, 8].map(Constraint::Length);
    let widths = widths.into_iter().chain([Constraint::Min(10)]);
    let selected = rows.iter().position(|row| Some(row.pid) == model.selected);
    let table = Table::new(rows.iter().map(line), widths)
        .header(Line::new(cells).style(Style::new().add_modifier(Modifier::BOLD)))
        .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED));
    let mut state = TableState::new().with_selected(selected);
    frame.render_stateful_widget(table, area, &mut state);
}

fn line(row: &Row) -> Line<'static> {
    let number = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.0}"));
    let command: String = row
        .command
        .chars()
        .map(|c| if c.is_control() { '?' } else { c })
        .collect();
    Line::new([
        row.pid.to_string(),
        row.node.clone(),
        match row.is_stopped {
            true => "stop".to_owned(),
            false => number(row.cpus.map(|cpus| cpus * 100.0)),
        },
        row.memory.map_or_else(|| "-".to_owned(), bytes),
        number(row.trips),
        clock(since(row.started_ms)),
        command,
    ])
}

fn footer(model: &Model) -> String {
    match &model.input_mode {
        _ if !model.message.is_empty() => model.message.clone(),
        InputMode::Filter => format!("filter: {}_  (Enter: apply, Esc: clear)", model.filter),
        InputMode::Signal(pid) => {
            format!("process {pid}: t terminate (SIGTERM), k kill (SIGKILL), others: cancel")
        }
        InputMode::Target(pid, name) => {
            format!("move process {pid} to node: {name}_  (Enter: move, Esc: cancel)")
        }
        InputMode::Explained(..) => "up/down: scroll, others: back".to_owned(),
        InputMode::Nothing if !model.filter.is_empty() => {
            format!(
                "s sort  / filter \"{}\"  m move  k kill  e explain  q quit",
                model.filter
            )
        }
        InputMode::Nothing => "s sort  / filter  m move  k kill  e explain  q quit".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::model::tests::sample;
    use super::*;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use std::time::Instant;

    #[test]
    fn small_screen_shows_all_sections() {
        let mut terminal = Terminal::new(TestBackend::new(80, 24)).unwrap();
        let mut model = Model::default();
        let began = Instant::now();
        terminal.draw(|frame| draw(frame, &mut model)).unwrap();
        model.update(sample(0, began));
        model.update(sample(1, began));
        terminal.draw(|frame| draw(frame, &mut model)).unwrap();
        let shown = terminal.backend().to_string();
        for text in [
            "afield top: 1 node, 1.0 of 4 CPUs free, 2 processes",
            "fast [||||||||||:::::     ]   1.0/4   free   6.0 GiB  x1.00  300 µs open",
            "PID     NODE         CPU%*",
            "20      fast         90     100.0 MiB  0        00:00    cc1 -O2 x.c",
            "s sort  / filter  m move  k kill  e explain  q quit",
        ] {
            assert!(shown.contains(text), "{text}\n{shown}");
        }
        model.input_mode = InputMode::Explained("because".to_owned(), 0);
        terminal.draw(|frame| draw(frame, &mut model)).unwrap();
        assert!(terminal.backend().to_string().contains("│because"));
        // Drawing must work at any terminal size.
        for (columns, rows) in [(1, 1), (10, 3), (300, 2)] {
            let mut terminal = Terminal::new(TestBackend::new(columns, rows)).unwrap();
            terminal.draw(|frame| draw(frame, &mut model)).unwrap();
        }
    }
}
