//! `afield storage`: what afield stores at home and on nodes, and how to free it.

use std::path::{Path, PathBuf};

use afield_content_cache::{StoreError, tree};
use afield_daemon::{bridge, stored};
use afield_link::resources::{StorageRequest, Stored};
use afield_proto::text::bytes;
use afield_snapshot::calls::Usage;
use afield_text::shown_path;
use afield_undelivered::snapshots::Snapshots;
use afield_undelivered::stale_reads::StaleReads;
use serde_json::json;

use super::cache;
use crate::command::detached;
use crate::config::{PathBase, Settings, absolute, node_storage};
use crate::contact;
use crate::failure::Failure;
use crate::job::storage;
use crate::output::{align, output};

/// The kind's name in JSON, its description, its size, and how to free it.
type Row = (&'static str, &'static str, u64, String);

pub fn show(names: &[String], is_json: bool, settings: &Settings) -> Result<u8, Failure> {
    let mut objects = Vec::new();
    let mut report = |node: Option<&str>, rows: Vec<Row>| {
        objects.extend(rows.iter().map(
            |(kind, _, bytes, remedy)| json!({"node": node, "kind": kind, "bytes": bytes, "remedy": remedy}),
        ));
        if is_json {
            Ok(())
        } else {
            output(&table(node, rows))
        }
    };
    report(None, at_home(settings).map_err(Failure::internal)?)?;

    let mut code = 0;
    for name in names {
        code = code.max(contact::for_each(name, |name| {
            for node in settings.places(&[name.to_owned()])? {
                let stored = cache::ask(settings, &node, StorageRequest::Measure)?;
                report(
                    Some(&node.name),
                    on_node(&node.name, &stored, detached::storage::measure(settings, &node)?),
                )?;
            }
            Ok(())
        })?);
    }

    if is_json {
        output(&format!("{:#}\n", serde_json::Value::from(objects)))?;
    } else if names.is_empty() {
        output("\n`afield storage NODE` adds what a node stores for you.\n")?;
    }
    Ok(code)
}

/// Omits the kinds that take no space.
fn table(node: Option<&str>, rows: Vec<Row>) -> String {
    let heading = node.map_or("AT HOME".to_owned(), |name| format!("ON {name}"));
    let rows = Vec::from_iter(rows.into_iter().filter(|row| row.2 > 0));
    let separator = node.map_or("", |_| "\n");
    let end = if rows.is_empty() { "nothing\n" } else { "" };

    let line = |(_, description, size, remedy): Row| [description.to_owned(), bytes(size), remedy];
    let lines = align([&heading, "SIZE", "TO FREE IT"], rows.into_iter().map(line), 1);
    format!("{separator}{lines}{end}")
}

#[rustfmt::skip]
fn on_node(name: &str, stored: &Stored, detached: Usage) -> Vec<Row> {
    vec![
        ("cache", "cache of your files", stored.cache, format!("afield node clear {name}")),
        ("copies", "copies of temporary files", stored.copies, format!("afield node clear {name}")),
        ("temporary", "running jobs' temporary files", stored.temporary, "end the jobs (see `afield ps`)".to_owned()),
        ("projects", "projects' temporary files", stored.projects, format!("afield stop, then afield node clear {name}")),
        ("volumes", "volumes", stored.volumes, format!("afield node volumes {name} --remove DIR")),
        ("detached", "detached jobs' changes and output", detached.layers, format!("afield attach JOB, afield changes --job JOB --discard, then afield node clear {name}")),
        ("snapshots", "snapshots for detached jobs", detached.blobs, format!("afield node clear {name}")),
        ("undelivered", "undelivered writes", stored.undelivered, format!("afield recover --on {name}")),
        ("program", "afield and its logs", stored.program, format!("afield node remove --purge {name}")),
    ]
}

/// Abbreviates paths as a shell does, as in `/directory/{one,other}`.
fn joined(paths: &[PathBuf]) -> String {
    let [first, _, ..] = paths else {
        return paths.iter().map(|path| shown_path(path)).collect();
    };

    let is_common = |above: &&Path| paths.iter().all(|path| path.starts_with(above));
    let common = first.ancestors().skip(1).find(is_common).unwrap_or(first);
    let rest = |path: &PathBuf| shown_path(path.strip_prefix(common).unwrap_or(path));
    format!(
        "{}{{{}}}",
        shown_path(&common.join("")),
        Vec::from_iter(paths.iter().map(rest)).join(",")
    )
}

fn at_home(settings: &Settings) -> Result<Vec<Row>, StoreError> {
    let all = |directory: &Path| stored::measure_contents(directory, |_| true);
    let delete = |path: &Path, condition: &str| format!("delete {}{condition}", shown_path(path));
    let idle = " while no job runs";
    let changes = stored::measure_contents(
        &storage::store(None, settings, &PathBase::of_process()),
        Path::is_dir,
    )?;

    let (removed, checkpoints) = (settings.store(), settings.checkpoints());
    let undelivered = afield_undelivered::store::Store::new(&removed);
    let folders = tree::entries(undelivered.path()).map_err(stored::at(undelivered.path()))?;
    let writes = folders
        .iter()
        .map(|path| stored::measure_writes(path))
        .sum::<Result<_, _>>()?;
    let (snapshots, stale) = (Snapshots::new(&removed), StaleReads::new(&removed));
    let others = [undelivered.path(), snapshots.path(), stale.path()];
    let replaced = stored::measure_contents(&removed, |path| !others.contains(&path))?;
    let others = others.map(|path| format!("`{}`", path.file_name().unwrap_or_default().display()));

    let files = Vec::from_iter(settings.records().into_iter().map(absolute));
    let records = files
        .iter()
        .map(|path| stored::measure(path))
        .sum::<Result<_, _>>()?;

    let (cache, log) = (&settings.cache_directory, settings.runtime().log());
    let (restricted, bench) = (
        cache.join(afield_confine::grant::CACHES),
        cache.join(afield_bench::CACHE),
    );
    let programs = stored::measure_contents(cache, |path| bridge::copy_of(path).is_some())?;
    let logged = tree::measure(&log).map_err(stored::at(&log))?;

    let (contents, volumes) = (
        node_storage::cache_policy(settings).directory,
        &settings.volumes_directory.value,
    );
    let directories = stored::temporary_directories(volumes);
    let temporary = directories.iter().map(|path| all(path)).sum::<Result<_, _>>()?;
    let lent = stored::measure_contents(volumes, |path| directories.iter().all(|other| other != path))?;

    #[rustfmt::skip]
    let rows = vec![
        ("undelivered", "undelivered writes", writes, "check `afield recover`, then add --discard".to_owned()),
        ("scratch", "changes of --scratch", changes, "afield changes --keep, or --discard".to_owned()),
        ("checkpoints", "periodic checkpoints", all(&checkpoints)?, delete(&checkpoints, idle)),
        ("replaced", "data that restores replaced", replaced, format!("delete all but {} in {}", others.join(", "), shown_path(&removed))),
        ("restricted", "caches of restricted jobs", all(&restricted)?, delete(&restricted, idle)),
        ("records", "records that speed up jobs", records, format!("delete {}{idle}", joined(&files))),
        ("detached", "records of detached jobs", all(crate::detached::records(settings).path())?, "afield node clear NODE".to_owned()),
        ("bench", "projects of `afield bench`", all(&bench)?, delete(&bench, "")),
        ("log", "the agent's log", logged.bytes, delete(&log, " after `afield agent stop`")),
        ("cache", "as a node: cache", all(&contents)?, "at each home: afield node clear NODE".to_owned()),
        ("copies", "as a node: temporary files", temporary, "afield node clear embedded; likewise at each home".to_owned()),
        ("volumes", "as a node: volumes and writes", lent, "see `afield storage embedded`; likewise at each home".to_owned()),
        ("program", "as a node: afield and its logs", programs, "at each home: afield node remove --purge NODE".to_owned()),
    ];
    Ok(rows)
}
