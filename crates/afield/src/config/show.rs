//! Formats the settings as an equivalent configuration file, with each value's source in a comment.

use std::fmt::{self, Formatter};
use std::path::PathBuf;

use afield_link::shortcuts::Shortcut;
use toml::Value;

use super::{Setting, Settings, Source, file, views};

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (file, exists) = &self.file;
        writeln!(
            f,
            "# {}{}",
            file.display(),
            if *exists { "" } else { " (not found)" }
        )?;
        entry(f, "on", &self.on)?;
        plain(f, "spread", &self.spread)?;
        plain(f, "portable", &self.portable)?;
        plain(f, "fallback", &self.fallback)?;
        entry(f, "stay", &self.stay)?;
        entry(f, "go", &self.go)?;
        entry(f, "own", &self.own)?;
        plain(f, "verbose", &self.verbose)?;
        entry(f, "log", &self.log)?;
        path(f, "runtime_dir", &self.runtime_dir)?;

        writeln!(f, "\n[agent]")?;
        plain(f, "idle_seconds_max", &self.idle_seconds_max)?;
        plain(f, "readers", &self.readers)?;

        writeln!(f, "\n[link]")?;
        plain(f, "grace_seconds", &self.grace_seconds)?;

        writeln!(f, "\n[files]")?;
        plain(f, "cache", &self.cache)?;
        plain(f, "cache_shared", &self.cache_shared)?;
        entry(f, "lock_memory", &self.lock_memory)?;
        entry(f, "mapped_data", &self.mapped_data)?;
        plain(f, "ahead_answers_max", &self.ahead_answers_max)?;
        plain(f, "ahead_bytes_max", &self.ahead_bytes_max)?;
        path(f, "asked", &self.asked)?;
        let Setting { value: off, source } = &self.shortcuts_off;
        let names = Shortcut::ALL
            .iter()
            .filter(|it| off.contains(**it))
            .map(|it| it.name());
        line(f, "shortcuts_off", Value::from(Vec::from_iter(names)), source)?;
        plain(f, "download", &self.download)?;
        let Setting { value: hosts, source } = &self.download_hosts;
        let hosts = Vec::from_iter(hosts.iter().map(ToString::to_string));
        line(f, "download_hosts", Value::from(hosts), source)?;

        writeln!(f, "\n[contents]")?;
        plain(f, "bytes_max", &self.contents_bytes_max)?;
        path(f, "directory", &self.contents_directory)?;

        writeln!(f, "\n[volumes]")?;
        path(f, "directory", &self.volumes_directory)?;

        writeln!(f, "\n[scheduling]")?;
        plain(f, "drain_seconds", &self.scheduling.drain_seconds)?;
        plain(f, "slice_seconds", &self.scheduling.slice_seconds)?;
        plain(f, "reserve_bytes", &self.scheduling.reserve_bytes)?;
        plain(f, "compute_at_home", &self.scheduling.compute_at_home)?;

        writeln!(f, "\n[layers]")?;
        views::show(f, &self.layers)?;
        self.show_nodes(f)
    }
}

impl Settings {
    fn show_nodes(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for (name, access) in &self.nodes {
            writeln!(f, "\n[node.{}]", file::key_text(name))?;
            for (key, value) in access.value.lines() {
                line(f, key, value, &access.source)?;
            }
            if let Some(options) = self.node_options.get(name) {
                writeln!(f, "options = {}", Value::from(options.as_str()))?;
            }
            if let Some(directories) = self.node_directories.get(name) {
                writeln!(f, "dirs = {}", Value::from(directories.clone()))?;
            }
            if let Some(rights) = self.restricted.get(name) {
                writeln!(f, "restrict = true")?;
                views::show(f, rights)?;
            }
        }
        Ok(())
    }
}

/// Writes a number or a flag.
fn plain(f: &mut Formatter<'_>, key: &str, setting: &Setting<impl fmt::Display>) -> fmt::Result {
    line(f, key, &setting.value, &setting.source)
}

fn entry(f: &mut Formatter<'_>, key: &str, setting: &Setting<impl Clone + Into<Value>>) -> fmt::Result {
    line(f, key, setting.value.clone().into(), &setting.source)
}

fn path(f: &mut Formatter<'_>, key: &str, setting: &Setting<PathBuf>) -> fmt::Result {
    line(
        f,
        key,
        Value::from(&*setting.value.to_string_lossy()),
        &setting.source,
    )
}

fn line(f: &mut Formatter<'_>, key: &str, value: impl fmt::Display, source: &Source) -> fmt::Result {
    let pair = format!("{key} = {value}");
    match source {
        Source::Default => writeln!(f, "{pair:<40} # default"),
        Source::File(line) => writeln!(f, "{pair:<40} # line {line}"),
        Source::Environment(name) | Source::Option(name) => writeln!(f, "{pair:<40} # {name}"),
    }
}
