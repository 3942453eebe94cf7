//! The `afield explain --shortcuts` command.

use std::collections::BTreeMap;

use afield_link::shortcuts::Shortcut;
use afield_proto::{agents, client};
use afield_text::printable;
use serde_json::{Value, json};

use crate::config::Settings;
use crate::failure::Failure;
use crate::output::output;

/// Prints how many requests each shortcut has answered on each node, since home has connected to it.
pub fn shortcuts(settings: &Settings, as_json: bool) -> Result<(), Failure> {
    let mut nodes: BTreeMap<String, [u64; Shortcut::ALL.len()]> = BTreeMap::new();
    for (node, hits) in agents::collect(&settings.runtime(), client::shortcut_hits)? {
        let sums = nodes.entry(node).or_insert([0; Shortcut::ALL.len()]);
        sums.iter_mut()
            .zip(hits)
            .for_each(|(sum, count)| *sum = sum.saturating_add(count));
    }

    let is_off = |shortcut: Shortcut| settings.shortcuts_off.value.contains(shortcut);
    let hits = |shortcut: Shortcut| nodes.values().map(move |hits| hits[shortcut as usize]);
    if as_json {
        let object = |&shortcut: &Shortcut| {
            let hits: BTreeMap<_, _> = nodes.keys().zip(hits(shortcut)).collect();
            json!({"name": shortcut.name(), "off": is_off(shortcut), "hits": hits})
        };
        let objects = Value::from_iter(Shortcut::ALL.iter().map(object));
        return output(&format!("{objects:#}\n"));
    }

    let row = |name: &str, cells: Vec<String>| {
        let cells: String = cells.iter().map(|cell| format!(" {cell:>10}")).collect();
        format!("{}\n", format!("{name:26}{cells}").trim_end())
    };
    let mut text = row("SHORTCUT", nodes.keys().map(|node| printable(node)).collect());
    for &shortcut in Shortcut::ALL {
        let cell = |count: u64| match is_off(shortcut) {
            true => "off".to_owned(),
            false => count.to_string(),
        };
        text += &row(shortcut.name(), hits(shortcut).map(cell).collect());
    }
    output(&text)
}
