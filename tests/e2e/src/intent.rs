//! Checks that a differential case tests what it means to. Two runs also agree if both fail at the first line,
//! or if both run at home.

use serde_json::Value;

use crate::{Arena, Ended, Outcome};

/// The command that `eval $STOP_AGENT` runs in a script at home. It saves the event log for the check.
pub(crate) const STOP_AGENT: &str = "$BIN/afield log --json >> $BIN/events; $BIN/afield agent stop";

/// How a case departs from the rule: a silent success, on a node from start to end.
#[derive(Clone, Debug, Default)]
pub(crate) struct Intent {
    pub ended: Option<Ended>,
    pub stderr: Option<&'static str>,
    pub no_guest: bool,
    pub comes_home: bool,
}

impl Intent {
    pub fn check_native(&self, native: &Outcome) -> Vec<String> {
        let mut report = Vec::new();

        // With a pipe in `kernel.core_pattern`, the kernel dumps core whatever the limit is.
        let ended = match native.ended {
            Ended::Signal { number, .. } => Ended::Signal { number, core: false },
            other => other,
        };
        let expected = self.ended.unwrap_or(Ended::Exit(0));
        if ended != expected {
            report.push(format!(
                "the native run ended with {ended}, not {expected} (see `Case::exits`)"
            ));
        }

        let message = native.message();
        if !message.is_empty() && !self.stderr.is_some_and(|text| message.contains(text)) {
            report.push(format!(
                "the native run printed errors (see `Case::stderr`):\n{message}"
            ));
        }
        report
    }

    /// Reads the agent's event log to find out where the programs ran.
    pub fn check_placement(&self, arena: &Arena) -> Vec<String> {
        let log = arena.run(&arena.afield(&["log", "--json"]));
        let mut lines = std::fs::read(arena.bin().join("events")).unwrap_or_default();
        lines.extend_from_slice(&log.stdout);
        let events = serde_json::Deserializer::from_slice(&lines).into_iter::<Value>();

        let mut report = Vec::new();
        let mut guests = 0;
        for event in events {
            let event = event.expect("the log is JSON");
            let text = event["text"].as_str().expect("an event has a text");
            match event["kind"].as_str().expect("an event has a kind") {
                "start" | "move" if text.starts_with("on ") || text.starts_with("to ") => guests += 1,
                // A move that the test asked for has no reason.
                "move" if !text.contains(": ") => {}
                "start" | "move" if !self.comes_home => {
                    report.push(format!("a process ran at home (see `Case::comes_home`): {text}"));
                }
                "end" if text.contains(": not started: ") => guests -= 1,
                _ => {}
            }
        }

        if guests <= 0 && !self.no_guest {
            report.push(format!(
                "no program ran on a node (see `Case::no_guest`)\n{}",
                log.message()
            ));
        }
        report
    }
}
