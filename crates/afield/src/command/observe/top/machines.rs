//! The machine panel of `afield top`: meters and histories of CPU, memory and link traffic.

use afield_proto::text::span;
use afield_text::printable;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, RenderDirection, Sparkline, Wrap};

use super::model::{Meters, Model};
use super::style::{machine_colour, panel, size};

/// Maximum number of screen rows per machine in `afield top`. One row shows the current load, and the others
/// show graphs of past load.
const ROWS_MAX: usize = 4;

/// Minimum value at the top of a network traffic graph, in bytes per second. Without a minimum, keep-alives
/// on an idle link would fill the graph.
const TRAFFIC_SCALE_MIN: f64 = 65536.0;

/// The colours of `afield top` for CPU usage, memory usage and network traffic, respectively.
const COLOURS: [Color; 3] = [Color::Green, Color::Yellow, Color::Magenta];

/// Returns the height of the machine list in `afield top`, on a screen of `rows` rows.
pub fn height(model: &Model, rows: u16) -> u16 {
    let (available, count) = (usize::from(rows / 3), model.machines.len().max(1));
    let each = (available / count).clamp(1, if rows < 32 { 2 } else { ROWS_MAX });
    (each * count).min(available) as u16 + 2
}

pub fn draw(frame: &mut Frame<'_>, model: &mut Model, area: Rect) {
    let legend = vec![
        " ■".green(),
        " your jobs ".reset(),
        " ▪".blue(),
        " other work ".reset(),
    ];
    let mut block = panel("Machine").title_bottom(Line::from(legend).right_aligned());
    let inner = block.inner(area);
    let count = model.machines.len();
    let shown = count.min(inner.height.into());
    model.first_machine = model.first_machine.min(count - shown);
    if shown < count {
        block = block.title_bottom(format!(" {shown} of {count} machines; left/right: scroll ").reset());
    }
    frame.render_widget(block, area);
    if shown == 0 {
        return;
    }
    let names = model
        .machines
        .iter()
        .map(|meters| Span::raw(&meters.machine.name).width());
    let name_width = names.max().unwrap_or(0).min(usize::from(area.width / 5)).max(12) as u16;
    let widths = [
        Constraint::Length(name_width),
        Constraint::Fill(10),
        Constraint::Fill(11),
        Constraint::Fill(9),
    ];
    let columns: [Rect; 4] = Layout::horizontal(widths).spacing(2).areas(inner);
    for (title, column) in [" CPUs busy ", " Memory used ", " Link traffic "]
        .iter()
        .zip(&columns[1..])
    {
        let area = Rect::new(column.x.saturating_sub(1), area.y, column.width, 1);
        frame.render_widget(Span::raw(*title).reset().bold(), area);
    }
    let height = inner.height / shown as u16;
    for (row, index) in (model.first_machine..).take(shown).enumerate() {
        let y = inner.y + row as u16 * height;
        let [name, cells @ ..] = columns.map(|column| Rect { y, height, ..column });
        draw_name(frame, &model.machines[index], machine_colour(index), name);
        draw_meters(frame, &model.machines[index], cells);
    }
}

fn draw_name(frame: &mut Frame<'_>, Meters { machine, .. }: &Meters, colour: Color, area: Rect) {
    let mut lines = vec![Line::from(printable(&machine.name).fg(colour).bold())];
    if machine.error.is_none() {
        match (machine.state, machine.speed) {
            ("open", _) => {}
            (state, None) => lines.push(state.dim().into()),
            (state, _) if area.height == 1 => lines[0].push_span(format!(" {state}").red()),
            (state, _) => lines.push(state.red().into()),
        }
        lines.extend(
            machine
                .round_trip
                .map(|time| Line::from(format!("rtt {}", span(time)).dim())),
        );
        lines.extend(
            machine
                .speed
                .map(|speed| Line::from(format!("speed {speed:.2}").dim())),
        );
    }
    frame.render_widget(Paragraph::new(lines), area);
}

fn draw_meters(frame: &mut Frame<'_>, meters: &Meters, cells: [Rect; 3]) {
    let (machine, rates, history) = (&meters.machine, meters.rates, &meters.history);
    if let Some(error) = &machine.error {
        let text = Paragraph::new(printable(&format!("{}: {error}", machine.state))).red();
        return frame.render_widget(text.wrap(Wrap { trim: true }), cells[0].union(cells[2]));
    }
    let (cpus, memory) = (f64::from(machine.cpus), machine.memory_total as f64);
    let used = machine.memory_used as f64;
    let memory_colour = if used > 0.9 * memory {
        Color::Red
    } else {
        COLOURS[1]
    };
    let meters = [
        meter(
            &[
                (machine.own / cpus, "■", COLOURS[0]),
                (machine.busy / cpus, "▪", Color::Blue),
            ],
            format!("{:>7}", format!("{:.1}/{cpus}", machine.busy)),
            cells[0].width,
        ),
        meter(
            &[(used / memory, "■", memory_colour)],
            format!("{:>9}", format!("{}/{}", size(used), size(memory))),
            cells[1].width,
        ),
        match rates {
            Some((sent, received)) => Line::from(vec![
                "↑".fg(COLOURS[2]),
                format!("{:>4}/s ", size(sent)).into(),
                "↓".fg(COLOURS[2]),
                format!("{:>4}/s", size(received)).into(),
            ]),
            None => "no network link".dim().into(),
        },
    ];
    let traffic = history.iter().take(cells[2].width.into()).map(|values| values[2]);
    let scales = [cpus, memory, traffic.fold(TRAFFIC_SCALE_MIN, f64::max)];
    for (index, (meter, cell)) in meters.into_iter().zip(cells).enumerate() {
        let [first, rest] = Layout::vertical([Constraint::Length(1), Constraint::Fill(1)]).areas(cell);
        frame.render_widget(meter, first);
        // A character has eight levels. The lowest is the base line, and the highest stays free as a gap.
        let levels = u64::from(rest.height.max(1)) * 8;
        let level = |values: &[f64; 3]| {
            1 + ((values[index] / scales[index]).min(1.0) * (levels - 2) as f64).round() as u64
        };
        let graph = Sparkline::default().data(history.iter().map(level)).max(levels);
        frame.render_widget(
            graph
                .direction(RenderDirection::RightToLeft)
                .fg(COLOURS[index])
                .dim(),
            rest,
        );
    }
}

/// Builds a horizontal bar graph followed by the text `value`. Each entry of `parts` describes one segment:
/// its end as a fraction of the bar's width, its fill symbol and its colour.
fn meter(parts: &[(f64, &str, Color)], value: String, width: u16) -> Line<'static> {
    let width = usize::from(width).saturating_sub(value.len() + 1);
    let (mut line, mut filled) = (Line::default(), 0);
    for &(fraction, symbol, colour) in parts.iter().chain(&[(1.0, "·", Color::DarkGray)]) {
        let end = ((fraction * width as f64).round() as usize).clamp(filled, width);
        line.push_span(symbol.repeat(end - filled).fg(colour));
        filled = end;
    }
    line.push_span(format!(" {value}"));
    line
}
