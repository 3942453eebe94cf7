//! The colours, borders and number formats of `afield top`. It uses only the terminal's own 16 colours, so
//! that it suits light and dark themes.

use ratatui::buffer::Buffer;
use ratatui::style::{Color, Stylize};
use ratatui::widgets::{Block, BorderType, Padding};

/// The display features of the user's terminal.
#[derive(Debug, Clone, Copy)]
pub struct Capabilities {
    pub colour: bool,
    pub unicode: bool,
}

impl Capabilities {
    /// Reads `NO_COLOR`, `TERM` and the locale.
    pub fn from_environment() -> Self {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().find_map(variable);
        let is_monochrome = |name: String| ["dumb", "vt100", "vt102", "vt220"].contains(&name.as_str());
        Self {
            colour: variable("NO_COLOR").is_none() && !variable("TERM").is_some_and(is_monochrome),
            unicode: locale.is_none_or(|locale| locale.to_lowercase().contains("utf")),
        }
    }

    /// Adapts the rendered screen in `buffer` to the terminal, by replacing unsupported colours and symbols.
    pub fn reduce(self, buffer: &mut Buffer) {
        for cell in &mut buffer.content {
            if !self.colour {
                cell.set_fg(Color::Reset);
            }
            if !self.unicode && !cell.symbol().is_ascii() {
                let replacement = match cell.symbol() {
                    "─" | "▄" | "▅" => '-',
                    "│" | "├" | "■" => '|',
                    "╭" | "╮" | "╰" | "╯" => '+',
                    "└" => '`',
                    "▪" => ':',
                    "▁" => '_',
                    "·" | "▂" | "▃" => '.',
                    "▆" | "▇" | "█" => '#',
                    "↑" => '^',
                    "↓" | "▾" => 'v',
                    "µ" => 'u',
                    _ => '?',
                };
                cell.set_char(replacement);
            }
        }
    }
}

/// Returns the border of a panel.
pub fn panel(title: &str) -> Block<'static> {
    Block::bordered()
        .border_type(BorderType::Rounded)
        .border_style(Color::DarkGray)
        .padding(Padding::horizontal(1))
        .title(format!(" {title} ").reset().bold())
}

/// Returns the colour that identifies a machine in all panels. Home has index 0.
pub fn machine_colour(index: usize) -> Color {
    const COLOURS: [Color; 5] = [
        Color::LightBlue,
        Color::Cyan,
        Color::Magenta,
        Color::Yellow,
        Color::Green,
    ];
    COLOURS[index % COLOURS.len()]
}

/// Formats a number of bytes in at most four characters, with binary units: `512B`, `1.5M`, `23G`.
pub fn size(mut bytes: f64) -> String {
    for unit in "BKMGTP".chars() {
        match bytes {
            ..9.95 if unit != 'B' => return format!("{bytes:.1}{unit}"),
            ..999.5 => return format!("{bytes:.0}{unit}"),
            _ => bytes /= 1024.0,
        }
    }
    format!("{bytes:.0}E")
}
