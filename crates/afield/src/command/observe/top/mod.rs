//! `afield top`: a live view of the nodes, their load and their processes.
//!
//! [`sample`] collects the data, [`model`] holds the displayed state and [`view`] draws it. This module
//! handles keys and runs the sampling thread.

mod machines;
mod model;
mod sample;
mod style;
#[cfg(test)]
mod tests;
mod view;

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use afield_linux::Pid;
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::span;
use afield_proto::{agents, client};
use afield_submissions::client::Patience;
use afield_sync::mpsc::{Receiver, SyncSender, sync_channel};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use rustix::process::{Signal, kill_current_process_group, kill_process};

use super::explain;
use crate::config::{Options, Settings};
use crate::contact::Agent;
use crate::detached::{self, Listed};
use crate::failure::{Failure, about, error_text};
use model::{InputMode, Model};
use sample::{Sample, Sampler};
use style::Capabilities;

/// Interval between samples of nodes and processes.
const PERIOD: Duration = Duration::from_secs(1);

/// Maximum time that `afield top` waits for a key press before checking for new data to display.
const KEY_TIME_MAX: Duration = Duration::from_millis(100);

/// Displays nodes and processes until the user quits.
pub fn top(settings: &Settings) -> Result<(), Failure> {
    if !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        bail!("`afield top` needs a terminal: `afield nodes` and `afield ps` print the same as lists");
    }
    let places = settings.places(&[])?;
    let runtime = Agent::of(settings).start()?;
    let ((samples, received), own) = (sync_channel(1), settings.clone());
    let movers = Movers {
        runtime: runtime.clone(),
        options: settings.options.clone(),
        samples: samples.clone(),
    };
    std::thread::Builder::new()
        .name("nodes".to_owned())
        .spawn(move || poll_agents(Sampler::new(runtime, places), &own, &samples))
        .map_err(about("thread"))?;
    let mut terminal = ratatui::try_init().map_err(about("terminal"))?;
    let shown = show(&mut terminal, &movers, &received);
    ratatui::restore();
    shown.map_err(about("terminal"))
}

/// Runs the migrations requested in `afield top` on background threads, so that the display keeps updating.
struct Movers {
    runtime: RuntimeDir,
    options: Options,
    /// The channel that reports a migration's outcome to the thread that draws `afield top`. That thread
    /// displays any `Err` as a status message, so even success is sent as `Err`.
    samples: SyncSender<Result<Sample, String>>,
}

impl Movers {
    /// Starts moving a process to the node `name`, and returns a status or error message.
    fn begin(&self, pid: Pid, name: &str) -> String {
        // The user may have added the node meanwhile.
        let place = match Settings::load(&self.options).and_then(|settings| settings.target_of(name)) {
            Ok(target) => target.first_place(),
            Err(error) => return error.to_string(),
        };
        let name = name.to_owned();
        let text = format!("moving process {pid} to {name}");
        let (runtime, samples) = (self.runtime.clone(), self.samples.clone());
        let work = move || {
            let text = match client::move_to(&agents::of_pid(&runtime, pid), pid, place, &name, false, |_| ())
            {
                Ok(moved) => format!("moved process {pid} to {name}, paused for {}", span(moved.pause)),
                Err(error) => format!("cannot move process {pid}: {error}"),
            };
            // The user may have quit already.
            let _ = samples.send(Err(text));
        };
        match std::thread::Builder::new().name("move".to_owned()).spawn(work) {
            Ok(_) => text,
            Err(error) => format!("thread: {}", error_text(&error)),
        }
    }
}

/// Periodically collects data for `afield top` from the agents. Returns when the receiver of `samples` is
/// dropped.
fn poll_agents(mut sampler: Sampler, settings: &Settings, samples: &SyncSender<Result<Sample, String>>) {
    let mut sample = || -> Result<Sample, Failure> {
        let mut jobs = detached::list(settings, Some(Patience::Brief(PERIOD)))?;
        jobs.retain(Listed::is_open);
        // The screen may have room for only a few.
        jobs.sort_by_key(|it| (it.status().is_some(), it.is_queued()));
        let detached = jobs.iter().map(Listed::row).collect();
        Ok(Sample {
            detached,
            ..sampler.sample()?
        })
    };
    loop {
        let began = Instant::now();
        if samples.send(sample().map_err(|error| error.to_string())).is_err() {
            return;
        }
        std::thread::sleep(PERIOD.saturating_sub(began.elapsed()));
    }
}

fn show(
    terminal: &mut ratatui::DefaultTerminal,
    movers: &Movers,
    samples: &Receiver<Result<Sample, String>>,
) -> io::Result<()> {
    let mut model = Model::default();
    let capabilities = Capabilities::from_environment();
    let mut is_new = true;
    loop {
        if let Ok(sample) = samples.try_recv() {
            match sample {
                Ok(sample) => model.update(sample),
                Err(error) => model.message = error,
            }
            is_new = true;
        }
        if std::mem::take(&mut is_new) {
            // Only cells that have changed are written.
            terminal.draw(|frame| view::draw(frame, &mut model, capabilities))?;
        }
        if event::poll(KEY_TIME_MAX)? {
            is_new = true;
            match event::read()? {
                Event::Key(key) if key.kind == KeyEventKind::Release => {}
                Event::Key(key) if is_control(key, 'z') => suspend(terminal)?,
                Event::Key(key) if !press(&mut model, movers, key) => return Ok(()),
                _ => {}
            }
        }
    }
}

fn is_control(key: KeyEvent, letter: char) -> bool {
    key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char(letter)
}

/// Suspends the process group for Ctrl-Z, which the terminal does not do in raw mode.
fn suspend(terminal: &mut ratatui::DefaultTerminal) -> io::Result<()> {
    terminal.show_cursor()?;
    ratatui::restore();
    kill_current_process_group(Signal::TSTP)?;
    *terminal = ratatui::try_init()?;
    Ok(())
}

/// Handles a key press. Returns `false` to quit.
fn press(model: &mut Model, movers: &Movers, key: KeyEvent) -> bool {
    if is_control(key, 'c') {
        return false;
    }
    model.message.clear();
    match &mut model.input_mode {
        InputMode::Filter => match key.code {
            KeyCode::Enter => model.input_mode = InputMode::Nothing,
            KeyCode::Esc => {
                model.filter.clear();
                model.input_mode = InputMode::Nothing;
            }
            KeyCode::Backspace => drop(model.filter.pop()),
            KeyCode::Char(letter) => model.filter.push(letter),
            _ => {}
        },
        InputMode::Signal(pid) => {
            let signal = match key.code {
                KeyCode::Char('t') => Some(Signal::TERM),
                KeyCode::Char('k') => Some(Signal::KILL),
                _ => None,
            };
            let pid = *pid;
            model.input_mode = InputMode::Nothing;
            if let Some(signal) = signal
                && let Some(process) = pid.to_rustix()
                && let Err(errno) = kill_process(process, signal)
            {
                model.message = format!("process {pid}: {}", error_text(&errno.into()));
            }
        }
        InputMode::Target(pid, name) => match key.code {
            KeyCode::Enter => {
                model.message = movers.begin(*pid, name);
                model.input_mode = InputMode::Nothing;
            }
            KeyCode::Esc => model.input_mode = InputMode::Nothing,
            KeyCode::Backspace => drop(name.pop()),
            KeyCode::Char(letter) => name.push(letter),
            _ => {}
        },
        InputMode::Page(_, _, scrolled) => match key.code {
            KeyCode::Up => *scrolled = scrolled.saturating_sub(1),
            KeyCode::Down => *scrolled = scrolled.saturating_add(1),
            _ => model.input_mode = InputMode::Nothing,
        },
        InputMode::Nothing => match key.code {
            KeyCode::Char('q') | KeyCode::F(10) | KeyCode::Esc => return false,
            KeyCode::Char('?' | 'h') | KeyCode::F(1) => {
                model.input_mode = InputMode::Page("Help", view::HELP.to_owned(), 0)
            }
            KeyCode::Char('t') | KeyCode::F(5) => model.is_tree = !model.is_tree,
            KeyCode::Left => model.first_machine = model.first_machine.saturating_sub(1),
            KeyCode::Right => model.first_machine += 1,
            KeyCode::Up => model.step(-1),
            KeyCode::Down => model.step(1),
            KeyCode::PageUp => model.step(-10),
            KeyCode::PageDown => model.step(10),
            KeyCode::Home => model.step(isize::MIN),
            KeyCode::End => model.step(isize::MAX),
            KeyCode::Char('s') | KeyCode::F(6) => model.sort = model.sort.next(),
            KeyCode::Char('/') | KeyCode::F(3 | 4) => model.input_mode = InputMode::Filter,
            code => act_on_selection(model, &movers.runtime, code),
        },
    }
    true
}

/// Handles the keys that need a selected process.
fn act_on_selection(model: &mut Model, runtime: &RuntimeDir, code: KeyCode) {
    let Some(pid) = model.selected else { return };
    match code {
        KeyCode::Char('m') | KeyCode::F(7) => model.input_mode = InputMode::Target(pid, String::new()),
        KeyCode::Char('k') | KeyCode::F(9) => model.input_mode = InputMode::Signal(pid),
        KeyCode::Char('e') | KeyCode::Enter => match explain::report(runtime, pid, false) {
            Ok(text) => model.input_mode = InputMode::Page("Explain", text, 0),
            Err(error) => model.message = error.to_string(),
        },
        _ => {}
    }
}
