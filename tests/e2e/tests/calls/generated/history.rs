//! Tells which earlier steps concern the descriptors of a step, so that a rule of `differences.txt` excuses no others.

use std::collections::HashMap;

use super::interpreter::operation;

/// The kinds that are open at home even if a guest creates them.
const HOME_KINDS: [&str; 8] = [
    "\"fifo",
    "\"terminal",
    "\"unix",
    "\"inet",
    "\"listener",
    "\"netlink",
    "\"inotify",
    "\"pidfd",
];

/// An open file description.
#[derive(Default)]
struct OpenFile<'a> {
    events: Vec<&'a str>,
    /// The other end of a channel.
    peer: Option<usize>,
    /// The files that have been added to an `epoll` instance.
    watched: Vec<usize>,
}

fn slots<'a>(step: &'a str, mark: &'a str) -> impl Iterator<Item = char> {
    step.split(mark).skip(1).filter_map(|rest| rest.chars().next())
}

/// Returns the history of each open file that the last of `steps` uses.
pub fn of_last(steps: &[String]) -> Vec<Vec<&str>> {
    let (mut files, mut table) = (Vec::<OpenFile>::new(), HashMap::<char, usize>::new());
    let operands = |table: &HashMap<char, usize>, step: &str| -> Vec<usize> {
        slots(step, "$")
            .chain(slots(step, "set:"))
            .filter_map(|slot| table.get(&slot).copied())
            .collect()
    };
    let (last, earlier) = steps.split_last().expect("there is a step");
    let mut given = None;

    for step in earlier {
        let (name, mut used, first) = (operation(step), operands(&table, step), files.len());
        match (name, &used[..]) {
            ("move" | "restore", _) => used = (0..first).collect(),
            ("give", &[_, file]) => (given, used) = (Some(file), vec![file]),
            ("take", _) => used = Vec::from_iter(given.take()),
            ("epoll_ctl", &[instance, file]) => files[instance].watched.push(file),
            _ => {}
        }

        let source = used.first().copied();
        for slot in slots(step, "=") {
            let copy = source.filter(|_| ["take", "dup", "dup2", "dup3", "fcntl"].contains(&name));
            table.insert(slot, copy.unwrap_or(files.len()));
            if copy.is_none() {
                let origin = source.filter(|_| !name.starts_with("openat"));
                let events = origin.map_or(Vec::new(), |origin| files[origin].events.clone());
                used.push(files.len());
                files.push(OpenFile {
                    events,
                    ..OpenFile::default()
                });
            }
        }
        let kind = step
            .split(' ')
            .nth(2)
            .filter(|_| name == "new")
            .unwrap_or_default();
        if ["\"pipe", "\"pair", "\"terminal"].contains(&kind) {
            (files[first].peer, files[first + 1].peer) = (Some(first + 1), Some(first));
        }

        let is_at_home = step.starts_with("home") || HOME_KINDS.contains(&kind);
        for file in used {
            files[file].events.push(step);
            files[file].events.extend(is_at_home.then_some("at-home"));
            if let Some(peer) = files[file].peer {
                files[peer].events.extend(is_at_home.then_some("at-home"));
                files[peer]
                    .events
                    .extend(name.starts_with("close").then_some("peer-gone"));
            }
        }
    }

    let mut used = operands(&table, last);
    if let (true, &[instance]) = (operation(last).contains("wait"), &used[..]) {
        used.extend(&files[instance].watched);
    }
    used.into_iter().map(|file| files[file].events.clone()).collect()
}

#[test]
fn a_history_follows_one_open_file() {
    let earlier = [
        "guest new \"inet SOCK_DGRAM =a =b",
        "guest new \"pipe 0 =d =e",
        "guest dup $a =c",
        "guest epoll_create1 0 =r",
        "guest epoll_ctl $r EPOLL_CTL_ADD $c",
    ];
    for (last, is_udp) in [
        ("guest poll [ 4/$c ]", true),
        ("guest poll [ 4/$d ]", false),
        ("guest select 64 set:e", false),
        ("guest epoll_wait $r", true),
    ] {
        let steps: Vec<_> = earlier.into_iter().chain([last]).map(str::to_owned).collect();
        assert_eq!(of_last(&steps).concat().contains(&earlier[0]), is_udp, "{last}");
    }
}
