//! Writes a random program: a few objects, each with an origin, and calls on them by all who hold them.
//!
//! The slots from `a` on hold the objects, their other ends and their copies. The guest also has a pipe (`p`, `q`) and an
//! `epoll` instance (`r`). Descriptors travel over socket pairs: `w` and `x` within the guest, `y` and `z` between it and home.

use afield_e2e::Random;

use super::grammar::Grammar;

const CALLS: usize = 30;
const SLOTS: [[char; 3]; 3] = [['a', 'b', 'c'], ['d', 'e', 'f'], ['g', 'h', 'i']];

#[derive(Clone, Copy, PartialEq)]
enum Origin {
    Opened,
    Inherited,
    Received,
    SentHome,
}

/// A descriptor that an actor holds.
#[derive(Clone)]
struct Held {
    actor: &'static str,
    slot: char,
    kind: String,
    /// The name or kind, if it is a regular file.
    file: Option<String>,
}

struct Writer<'a> {
    grammar: &'a Grammar,
    random: Random,
    prefix: &'static str,
    held: Vec<Held>,
    /// The files whose pages may be in a pipe or socket.
    lent: Vec<String>,
    steps: Vec<String>,
}

pub fn generate(grammar: &Grammar, seed: u64) -> Vec<String> {
    let mut writer = Writer {
        grammar,
        random: Random::from_seed(seed),
        prefix: "",
        held: Vec::new(),
        lent: Vec::new(),
        steps: Vec::new(),
    };

    // A move costs as much as several programs.
    let (start, journey): (_, &[_]) = match writer.random.below(24) {
        0 | 1 => ("home", &["move node"]),
        2 => ("node", &["move home"]),
        3 => ("node", &["move home", "move node"]),
        4 => ("node", &["restore node"]),
        5 => ("home", &["restore node"]),
        _ => ("node", &[]),
    };
    writer.open_objects(start, journey.contains(&"restore node"));
    for relocation in journey {
        (0..CALLS / 4).for_each(|_| writer.call());
        writer.push(&format!("home {relocation}"));
    }
    (0..CALLS).for_each(|_| writer.call());

    writer.push("guest read $p out:20000");
    writer.observe("guest");
    writer.push("home wait");
    writer.observe("home");
    writer.push("home files");

    // A child cannot move, because it shares the `epoll` instance, and the refusal takes seconds.
    let needs_home = |step: &String| step.contains(" tee ") || step.contains(" vmsplice ");
    writer
        .steps
        .retain(|step| !(step.starts_with("child") && needs_home(step)));
    writer.steps
}

impl Writer<'_> {
    fn one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
    }

    fn push(&mut self, step: &str) {
        self.steps
            .push(self.grammar.expand(step, self.prefix, &mut self.random));
    }

    fn hold(&mut self, actor: &'static str, slot: char, object: &str) {
        let kind = object.split(' ').next().unwrap_or_default().to_owned();
        let name = object.split_once('"').map_or(object, |(_, name)| name);
        let file = ["file", "memfd", "unnamed"]
            .contains(&kind.as_str())
            .then(|| name.to_owned());
        self.held.push(Held {
            actor,
            slot,
            kind,
            file,
        });
    }

    fn held_by(&self, actor: &str) -> Vec<Held> {
        self.held
            .iter()
            .filter(|held| held.actor == actor)
            .cloned()
            .collect()
    }

    /// A checkpoint does not preserve what the guest shares with home.
    fn open_objects(&mut self, start: &str, is_restored: bool) {
        use Origin::*;
        let (kinds, origins): (_, &[_]) = match is_restored {
            true => ("%restorable", &[Opened]),
            false => (
                "%kind",
                &[
                    Opened, Opened, Inherited, Inherited, Inherited, Received, SentHome,
                ],
            ),
        };
        let mut objects = Vec::<(_, String, _)>::new();
        for slots in &SLOTS[..=self.random.below(3) as usize] {
            let object = self.grammar.expand(kinds, "", &mut self.random);
            if object == "terminal" {
                self.prefix = "terminal";
            }
            objects.push((*slots, object, *self.random.choose(origins).unwrap()));
        }

        if !is_restored {
            self.push("home new \"pair SOCK_STREAM =y =z");
            self.push("home fcntl $y F_SETFD 1");
        }
        let (early, late): (Vec<_>, Vec<_>) = objects.iter().partition(|object| object.2 == Inherited);
        early.into_iter().for_each(|object| self.open(object));
        self.push(&format!("home start {start}"));
        self.push("guest new \"pipe %blocking =p =q");
        self.push("guest write $q in:%size");
        self.push("guest epoll_create1 0 =r");
        late.into_iter().for_each(|object| self.open(object));

        for ([slot, _, copy], object, _) in objects {
            match self.random.below(8) {
                0..3 if object.starts_with("file") => {
                    self.about(slot, "guest", &format!("%file_copy ={copy}"))
                }
                0..2 => self.about(slot, "guest", &format!("%copy ={copy}")),
                3 if !is_restored => {
                    self.push("guest new \"%channel =w =x");
                    self.push(&format!("guest give $w ${slot}"));
                    self.push(&format!("guest take $x ={copy}"));
                }
                _ => continue,
            }
            self.hold("guest", copy, &object);
        }
    }

    fn open(&mut self, &([slot, peer, _], ref object, origin): &([char; 3], String, Origin)) {
        let is_homes = matches!(origin, Origin::Inherited | Origin::Received);
        let opener = if is_homes { "home" } else { "guest" };
        let kind = object.split(' ').next().unwrap_or_default();
        let is_channel = ["pipe", "fifo", "terminal", "pair", "unix", "inet"].contains(&kind);
        let (near, far) = if is_channel && self.one_in(3) {
            (peer, slot)
        } else {
            (slot, peer)
        };

        self.push(&format!("{opener} new \"{object} ={near} ={far}"));
        if is_channel {
            self.push(&format!("{opener} write ${far} in:%size"));
        }
        if is_channel || ["file", "directory", "listener"].contains(&kind) {
            self.hold(opener, peer, object);
        }

        match origin {
            Origin::Opened => {}
            Origin::Inherited => self.push(&format!("home fcntl ${peer} F_SETFD 1")),
            Origin::Received => {
                self.push(&format!("home give $y ${slot}"));
                self.push(&format!("guest take $z ={slot}"));
            }
            Origin::SentHome => {
                self.push(&format!("guest give $z ${slot}"));
                self.push(&format!("home take $y ={slot}"));
            }
        }

        // Twice, so that most calls are the guest's.
        self.hold("guest", slot, object);
        self.hold("guest", slot, object);
        if origin != Origin::Opened {
            self.hold("home", slot, object);
        }
    }

    fn about(&mut self, slot: char, actor: &str, call: &str) {
        let others = self.held_by(if actor == "home" { actor } else { "guest" });
        let other = self.random.choose(&others).map_or(slot, |held| held.slot);
        let call = self.grammar.expand(call, self.prefix, &mut self.random);
        let call = call
            .replace('@', &slot.to_string())
            .replace('?', &other.to_string());
        self.push_if_specified(actor, &call);
    }

    /// `splice` and `sendfile` may pass a file's pages instead of copying them, so the effect of changing these before they
    /// are consumed is unspecified.
    fn push_if_specified(&mut self, actor: &str, call: &str) {
        const CHANGES: [&str; 8] = [
            "write",
            "truncate",
            "allocate",
            "PROT_WRITE",
            "submit",
            "splice",
            "sendfile",
            "copy",
        ];
        let file_in = |text: &str| {
            self.held
                .iter()
                .find(|held| text.starts_with(held.slot))?
                .file
                .clone()
        };
        let mut files: Vec<_> = call.split('$').skip(1).map(file_in).collect();
        if call.starts_with("sendfile") {
            files.reverse();
        }
        let target = files.pop().flatten();
        let source = files
            .pop()
            .flatten()
            .filter(|_| call.starts_with("splice") || call.starts_with("sendfile"));

        if let Some(file) = &target
            && CHANGES.iter().any(|change| call.contains(change))
            && (self.lent.contains(file) || source == target)
        {
            return;
        }
        self.steps.push(format!("{actor} {call}"));
        match (source, target) {
            (Some(_), _) if call.contains("$q") => self.push(&format!("{actor} read $p out:65536")),
            (Some(file), None) => self.lent.push(file),
            _ => {}
        }
    }

    fn call(&mut self) {
        let Held {
            actor, slot, kind, ..
        } = self.random.choose(&self.held).unwrap().clone();
        if self.one_in(60) && actor == "guest" {
            self.push("home %touch");
            return self.about(slot, actor, "%own_path");
        }

        // A device is not the test's own, so its attributes and locks are left alone.
        let rule = if self.one_in(8) && kind != "device" {
            "any"
        } else {
            &kind
        };
        let actor = if actor == "guest" && self.one_in(20) {
            "child"
        } else {
            actor
        };
        self.about(slot, actor, &format!("%{rule}"));
    }

    fn observe(&mut self, actor: &str) {
        for held in self.held_by(actor) {
            self.about(held.slot, actor, "%observe");
        }
    }
}
