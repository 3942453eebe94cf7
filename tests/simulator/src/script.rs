//! Chooses what the processes of a run do.

use std::fmt;

use afield_file_service::coherence::mounts::Consistency;
use afield_link::deferred::Scope;
use afield_link::shortcuts::{Shortcut, Shortcuts};
use afield_link::wall_clock::ClockUse;
use fastrand::Rng;
use libc::{O_APPEND, O_CREAT, O_EXCL, O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY};

use crate::columns::{self, Store};
use crate::protocols::{self, Protocol};
use crate::workdays::{self, Job};
use crate::{installs, lockers, named_file, neighbours, saves, timeline};

pub const NODES: usize = 2;
pub const GUESTS: usize = 3;

/// The directories, of which `n` and `d/n` do not exist at first.
const DIRECTORIES: [&str; 5] = ["", "d/", "d/e/", "n/", "d/n/"];
const NAMES: [&str; 3] = ["a", "b", "c"];

/// A system call. Those without a path use the process's one open file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    Stat(String),
    /// Also asks for the birth time.
    Statx(String),
    Access(String),
    List(String),
    ReadLink(String),
    Open(String, i32),
    Close,
    Fstat,
    /// The first page, and the number of pages.
    Read(usize, usize),
    /// The same, and the number with which they are filled.
    Write(usize, usize, u32),
    /// Maps the file, and stores into it.
    Store(Store),
    /// Copies the first page of another file with `copy_file_range`.
    Copy(String),
    Truncate(usize),
    Sync,
    Lock,
    Unlock,
    /// Takes a record lock for reading.
    Share,
    /// `fstatfs`.
    FileSystem,
    /// Without a path, these two change the open file.
    Chmod(Option<String>, u32),
    SetTime(Option<String>, u32),
    Mkdir(String),
    Rmdir(String),
    Unlink(String),
    Rename(String, String),
    Link(String, String),
    Symlink(String, u32),
    /// A round trip through the deputy, in which the guest may learn of anything that has happened at home.
    Message,
    /// Adds an `inotify` watch for these events, which lasts as long as the job.
    Watch(u32),
    /// Ends the job, which has no other guest, and begins the next.
    Start(Job),
    /// Calls that are made until one fails.
    Section(Vec<Call>),
    /// Adds one to the number in the first page, and takes the old value as a [token](crate::protocols).
    Increment,
    Token(String),
}

impl Call {
    pub fn has_path(&self) -> bool {
        use Call::*;
        let is_on_file = matches!(
            self,
            Close | Fstat | Read(..) | Write(..) | Store(_) | Truncate(_) | Sync | Lock | Unlock
        );
        !is_on_file
            && !matches!(
                self,
                Chmod(None, _) | SetTime(None, _) | Message | Share | FileSystem
            )
    }
}

/// The purpose of a run that needs more than its scripts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Theme {
    Plain,
    /// The job can date each of its changes. See [`timeline`].
    DatedBuild,
    /// See [`saves`].
    Saves,
    /// See [`workdays`].
    Workday,
    /// The guests lock files that the nodes take for another user's.
    ForeignFiles,
}

/// Everything about a run that is decided before it starts.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The scripts of each node's guests in turn, of the process at home, and of a shared file system's other client.
    pub scripts: Vec<Vec<Call>>,
    /// The calls that the process at home makes after its script, just before home receives a change that a node has acknowledged.
    pub intrusion: Option<Call>,
    /// How home's client behaves, if the tree is on a shared file system.
    pub shared: Option<Consistency>,
    pub scopes: [Scope; NODES],
    /// Whether a node's last guest is a build step.
    pub has_step: [bool; NODES],
    /// Whether the user has named the tree, so that jobs hold its directories.
    pub is_owned: bool,
    /// The part of it that the user has named.
    pub named: &'static str,
    pub has_content_cache: [bool; NODES],
    pub disabled: Shortcuts,
    /// The seed of the order of events.
    pub schedule: u64,
    /// Whether the first node's job has only [`neighbours`].
    pub has_neighbours: bool,
    pub has_outages: bool,
    pub has_small_limits: bool,
    /// Whether the guests take record locks as a contained job does, instead of `flock`.
    pub has_record_locks: bool,
    /// Whether the user has named the [file](named_file) that all processes lock.
    pub has_named_file: bool,
    pub theme: Theme,
    pub clock_use: ClockUse,
    /// By how much the nodes' clock is ahead of home's.
    pub skew_ms: i64,
}

struct Author {
    random: Rng,
    /// The paths on which the run concentrates, so that its processes meet.
    directories: Vec<&'static str>,
    names: usize,
    /// The kinds of [`episode`](Self::episode) that the run uses, some several times.
    kinds: Vec<u32>,
    tag: u32,
}

impl Plan {
    /// Returns the runs of a seed. The second has small limits, mapped stores or both, lockers, or an installer. A third may have neighbours or a named file.
    /// The last uses the nodes' clock.
    pub fn all(seed: u64) -> impl Iterator<Item = Self> {
        let first = Self::new(seed);
        let mut second = Self {
            has_small_limits: seed % 7 < 2,
            ..first.clone()
        };
        if matches!(seed % 7, 1 | 2) {
            let mut random = Rng::with_seed(seed);
            second.scripts = (0..=NODES * GUESTS)
                .map(|column| columns::script(&mut random, column))
                .collect();
            second.intrusion = None;
        }
        if matches!(seed % 7, 3 | 4) {
            let mut random = Rng::with_seed(seed);
            second.has_record_locks = seed % 7 == 4;
            for script in &mut second.scripts[..NODES * GUESTS] {
                *script = lockers::script(&mut random, second.has_record_locks);
            }
            // Lockers create the files again that stand for tasks, so natively too a task could be claimed twice.
            let is_claim = |call: &Call| matches!(call, Call::Section(calls) if matches!(calls.last(), Some(Call::Token(_))));
            second.scripts[NODES * GUESTS].retain(|call| !is_claim(call));
            second.intrusion = None;
        }
        if seed % 7 > 4 {
            second.install(&mut Rng::with_seed(seed));
        }
        let third = seed
            .is_multiple_of(3)
            .then(|| first.beside(&mut Rng::with_seed(seed)));
        let fourth = (seed % 3 == 1).then(|| first.around_named_file(&mut Rng::with_seed(seed)));
        let last = Self::with_clock(seed);
        [first, second]
            .into_iter()
            .chain(third)
            .chain(fourth)
            .chain([last])
    }

    fn with_clock(seed: u64) -> Self {
        let random = &mut Rng::with_seed(!seed);
        let varied = Self {
            clock_use: [ClockUse::Related, ClockUse::Compared][random.usize(..2)],
            skew_ms: [0, 0, 200, -200][random.usize(..4)],
            ..Self::new(random.u64(..))
        };
        let mut plan = Self {
            scripts: vec![Vec::new(); NODES * GUESTS + 1],
            intrusion: None,
            shared: None,
            scopes: [Scope::Delegation; NODES],
            has_step: [false; NODES],
            is_owned: true,
            disabled: Shortcuts::NONE,
            has_outages: false,
            ..varied.clone()
        };

        let (home, is_rare) = (NODES * GUESTS, random.u8(..3) == 0);
        match seed % 8 {
            0 => {
                (plan.theme, plan.clock_use) = (Theme::DatedBuild, ClockUse::Compared);
                plan.scripts[0] = timeline::build(random, true);
            }
            1 => {
                plan.scripts[0] = timeline::build(random, false);
                plan.scripts[1].extend(
                    is_rare
                        .then(|| timeline::build(random, false))
                        .into_iter()
                        .flatten(),
                );
                plan.scripts[2].extend(
                    random
                        .bool()
                        .then(|| timeline::inspection(random))
                        .into_iter()
                        .flatten(),
                );
                plan.scripts[home] = timeline::touches(random);
            }
            2 => {
                (plan.theme, plan.has_outages, plan.is_owned) = (Theme::Saves, true, !is_rare);
                (plan.scripts[0], plan.scripts[home]) = (saves::formatter(random), saves::user(random));
            }
            3 | 4 => {
                (plan.theme, plan.has_small_limits, plan.is_owned) = (Theme::Workday, is_rare, random.bool());
                (plan.scripts[0], plan.scripts[GUESTS]) = (workdays::jobs(random), workdays::jobs(random));
                plan.scripts[home] = workdays::edits(random);
            }
            5 if is_rare => {
                (plan.theme, plan.has_record_locks) = (Theme::ForeignFiles, true);
                plan.scopes = [Scope::Nothing; NODES];
                plan.scripts[..home].fill_with(|| lockers::script(random, true));
            }
            _ => return varied.with_more_calls(random),
        }
        plan
    }

    /// Lets the guests also ask for birth times, and watch files.
    fn with_more_calls(mut self, random: &mut Rng) -> Self {
        for call in self.scripts[..NODES * GUESTS].iter_mut().flatten() {
            match call {
                Call::Stat(path) if random.bool() => *call = Call::Statx(path.clone()),
                Call::Message if random.u8(..32) == 0 => *call = Call::Watch(libc::IN_ALL_EVENTS),
                _ => {}
            }
        }
        self
    }

    fn around_named_file(&self, random: &mut Rng) -> Self {
        let mut scripts = vec![Vec::new(); NODES * GUESTS + 1];
        for (index, script) in scripts.iter_mut().enumerate() {
            // With fewer rivals, a node keeps the lease for longer.
            if index == 0 || random.u8(..if index == NODES * GUESTS { 2 } else { 6 }) == 0 {
                *script = named_file::script(random);
            }
        }
        Self {
            scripts,
            intrusion: random.bool().then(named_file::intrusion),
            shared: None,
            scopes: [Scope::Delegation; NODES],
            has_step: [false; NODES],
            is_owned: true,
            named: named_file::PATH,
            disabled: Shortcuts::NONE,
            has_record_locks: random.u8(..3) == 0,
            has_named_file: true,
            ..self.clone()
        }
    }

    fn beside(&self, random: &mut Rng) -> Self {
        let mut scripts = vec![Vec::new(); NODES * GUESTS + 1];
        let (job, intrusion) = match self.has_outages && random.bool() {
            true => neighbours::cleaners(random),
            false => (neighbours::job(random), neighbours::intrusion(random)),
        };
        scripts[0] = job;
        Self {
            scripts,
            intrusion: Some(intrusion),
            shared: None,
            scopes: [Scope::Delegation; NODES],
            has_step: [false; NODES],
            is_owned: true,
            disabled: Shortcuts::NONE,
            has_neighbours: true,
            ..self.clone()
        }
    }

    fn install(&mut self, random: &mut Rng) {
        let links = random.u8(..3) > 0;
        let script = |index: usize| match (index / GUESTS, links) {
            _ if index > 0 && index < NODES * GUESTS && random.u8(..3) > 0 => Vec::new(),
            (0, true) => installs::link(random),
            (_, true) => installs::change_store(random),
            (NODES, false) => Vec::new(),
            (_, false) => installs::replace(random, index > 0),
        };
        self.scripts = (0..=NODES * GUESTS).map(script).collect();

        (self.intrusion, self.shared, self.disabled) = (None, None, Shortcuts::NONE);
        (self.scopes, self.has_step) = ([Scope::Delegation; NODES], [false; NODES]);
        (self.is_owned, self.named) = (true, if links { installs::TREE } else { "" });
        self.has_small_limits = random.u8(..8) == 0;
        if links && random.bool() {
            self.scripts[GUESTS..].fill(Vec::new());
            self.intrusion = Some(installs::intrusion(random));
        }
    }

    fn new(seed: u64) -> Self {
        let mut random = Rng::with_seed(seed);
        let mut author = Author {
            directories: (0..random.usize(1..=3))
                .filter_map(|_| random.choice(DIRECTORIES))
                .collect(),
            names: random.usize(1..=NAMES.len()),
            kinds: (0..random.usize(4..16)).map(|_| random.u32(..EPISODES)).collect(),
            tag: 100,
            random: random.fork(),
        };
        let protocol = (seed % 5 == 2).then(|| Protocol::new(&mut random));
        let mut script = |index| {
            if let Some(protocol) = &protocol {
                // With fewer rivals, a job holds the tree for longer.
                let takes_part = index == 0 || random.u8(..if index == NODES * GUESTS { 2 } else { 6 }) == 0;
                return if takes_part {
                    protocol.script(&mut random, index == 0)
                } else {
                    Vec::new()
                };
            }
            let episodes = *random.choice(&[0, 4, 12, 12]).unwrap_or(&0);
            (0..episodes).flat_map(|_| author.episode()).collect()
        };
        let mut scripts: Vec<_> = (0..=NODES * GUESTS).map(&mut script).collect();

        let shared = match seed % 10 {
            3 | 4 => Some(Consistency::Strict),
            9 => Some(Consistency::Loose),
            _ => None,
        };
        scripts.extend(shared.map(|_| (0..12).flat_map(|_| author.episode()).collect()));

        let share_off = *random.choice(&[0, 0, 1, 4]).unwrap_or(&0);
        let scopes = [
            Scope::Nothing,
            Scope::NestedSteps,
            Scope::BuildStep,
            Scope::Delegation,
            Scope::Delegation,
            Scope::Delegation,
        ];
        let mut plan = Self {
            scripts,
            intrusion: protocol
                .filter(|_| random.u8(..4) > 0)
                .as_ref()
                .map(Protocol::count),
            shared,
            scopes: std::array::from_fn(|_| scopes[random.usize(..scopes.len())]),
            has_step: std::array::from_fn(|_| random.u8(..6) == 0),
            is_owned: random.u8(..3) > 0,
            named: "",
            has_content_cache: std::array::from_fn(|_| random.u8(..4) > 0),
            disabled: Shortcut::ALL
                .iter()
                .copied()
                // Another draw would change the schedules of the seeds that have found faults.
                .filter(|it| {
                    !matches!(
                        it,
                        Shortcut::TerminalState
                            | Shortcut::Edits
                            | Shortcut::LinkSources
                            | Shortcut::Removals
                            | Shortcut::FreeSpace
                            | Shortcut::LockLeases
                            | Shortcut::DatedChanges
                            | Shortcut::Mounts
                            | Shortcut::Worktrees
                    ) && random.u8(..10) < share_off
                })
                .collect(),
            schedule: random.u64(..),
            has_neighbours: false,
            has_outages: seed % 4 == 3,
            has_small_limits: false,
            has_record_locks: false,
            has_named_file: false,
            theme: Theme::Plain,
            clock_use: ClockUse::Unrelated,
            skew_ms: 0,
        };

        // Home allows these only on the types of local file systems, which the tree really has.
        if shared.is_some() {
            let off = Shortcut::ALL.iter().copied();
            plan.disabled = off
                .filter(|it| *it == Shortcut::WriteBehind || plan.disabled.contains(*it))
                .collect();
            plan.scopes = [Scope::Nothing; NODES];
        }
        if plan.is_owned && plan.scopes.contains(&Scope::Delegation) {
            plan.scripts[NODES * GUESTS].retain(|call| !protocols::is_unmarked_claim(call));
        }
        plan
    }

    /// Returns whether the job on `node` must not fail, whatever the other processes do.
    pub fn is_exact(&self, node: usize) -> bool {
        let has_step = |node: usize| self.scopes[node] == Scope::BuildStep || self.has_step[node];
        match self.scopes[node] {
            Scope::Nothing => true,
            Scope::Delegation
                if self.named == installs::TREE || self.has_neighbours || self.has_named_file =>
            {
                true
            }
            // Home recalls the tree for every rival that waits for it.
            Scope::Delegation if self.is_owned => {
                !(0..NODES).any(has_step)
                    && self.scripts[NODES * GUESTS].is_empty()
                    && self.intrusion.is_none()
            }
            _ => !has_step(node),
        }
    }

    /// Returns a copy without some calls of one script.
    pub fn shortened(&self, random: &mut Rng) -> Self {
        let mut plan = self.clone();
        let mut scripts: Vec<_> = plan
            .scripts
            .iter_mut()
            .filter(|script| !script.is_empty())
            .collect();
        if !scripts.is_empty() {
            let script = scripts.swap_remove(random.usize(..scripts.len()));
            let count = (script.len() >> random.u32(..5)).max(1);
            let start = random.usize(..=script.len() - count);
            script.drain(start..start + count);
        }
        if random.bool() {
            plan.schedule = random.u64(..);
        }
        plan
    }
}

const EPISODES: u32 = 24;

impl Author {
    fn directory(&mut self) -> &'static str {
        self.directories[self.random.usize(..self.directories.len())]
    }

    fn path(&mut self) -> String {
        format!("{}{}", self.directory(), NAMES[self.random.usize(..self.names)])
    }

    fn tag(&mut self) -> u32 {
        self.tag += 1;
        self.tag
    }

    fn range(&mut self) -> (usize, usize) {
        match self.random.u8(..8) {
            0 => (self.random.usize(..36), self.random.usize(1..20)),
            1..4 => (0, self.random.usize(1..4)),
            _ => (self.random.usize(..4), self.random.usize(1..3)),
        }
    }

    fn read(&mut self) -> Call {
        let (start, count) = self.range();
        Call::Read(start, count + self.random.usize(..4))
    }

    fn write(&mut self) -> Call {
        let (start, count) = self.range();
        Call::Write(start, count, self.tag())
    }

    fn mode(&mut self) -> u32 {
        0o600 | self.random.u32(..0o200)
    }

    /// Returns a few calls as real programs combine them.
    fn episode(&mut self) -> Vec<Call> {
        use Call::*;
        let (path, other) = (self.path(), self.path());
        let directory = self.directory().trim_end_matches('/').to_owned();
        let new = if self.random.bool() { "n" } else { "d/n" };
        let open = |flags| Open(path.clone(), flags);

        let mut calls = match self.kinds[self.random.usize(..self.kinds.len())] {
            0 => vec![Stat(path), Access(other)],
            1 => vec![List(directory), Stat(path)],
            2 | 3 => vec![open(O_RDONLY), self.read(), Fstat, Close],
            4 => vec![
                open(O_RDONLY),
                Read(0, 1),
                Read(1, 1),
                Read(2, 1),
                Read(3, 1),
                Read(4, 1),
                Read(5, 1),
            ],
            5 => vec![self.read(), Message, self.read(), Fstat],
            6 | 7 => vec![
                open(O_WRONLY | O_CREAT | O_TRUNC),
                self.write(),
                Close,
                open(O_RDONLY),
                self.read(),
            ],
            8 => vec![open(O_RDWR), self.write(), self.read(), self.write(), Fstat],
            9 => vec![open(O_WRONLY | O_CREAT | O_APPEND), self.write(), Close],
            10 => vec![open(O_RDWR), Truncate(self.random.usize(..12)), self.read(), Sync],
            11 => vec![
                open(O_RDWR | O_CREAT | O_EXCL),
                self.write(),
                Close,
                Rename(path, other),
            ],
            12 => vec![Unlink(path), Stat(other)],
            13 => vec![
                Chmod(Some(path.clone()), self.mode()),
                Access(path),
                SetTime(Some(other), self.tag()),
            ],
            14 => {
                let (mode, time) = (Chmod(None, self.mode()), SetTime(None, self.tag()));
                vec![
                    open(O_RDWR | O_CREAT | O_TRUNC),
                    self.write(),
                    mode,
                    time,
                    Close,
                    Stat(path),
                ]
            }
            15 => vec![Mkdir(new.into()), List(new.into()), Mkdir(directory)],
            16 => vec![Link(path, other.clone()), Stat(other), Rmdir(new.into())],
            17 => vec![
                Unlink(path.clone()),
                Symlink(path.clone(), self.tag()),
                ReadLink(path),
                ReadLink(other),
            ],
            18 => {
                let flags = if self.random.bool() {
                    O_RDONLY
                } else {
                    O_RDWR | O_CREAT
                };
                vec![open(flags), Lock, self.read(), self.write(), Unlock]
            }
            19 => {
                let mut calls = vec![open(O_RDWR | O_CREAT)];
                for _ in 0..9 {
                    calls.extend([Lock, Read(0, 2), Write(1, 1, self.tag()), Unlock]);
                }
                calls
            }
            20 | 21 => {
                // The calls of an installer, in a directory that it has made.
                let [first, second, third] = NAMES.map(|name| format!("{new}/{name}"));
                let mut calls = vec![Mkdir(new.into())];
                for name in [&first, &second, &third] {
                    calls.extend([Open(name.clone(), O_RDWR | O_CREAT | O_EXCL), Fstat, self.write()]);
                }
                let mut rest = vec![
                    vec![Unlink(first.clone()), Link(second.clone(), first.clone())],
                    vec![Rename(second.clone(), third.clone()), Mkdir(second.clone())],
                    vec![Open(third.clone(), O_RDWR | O_TRUNC), self.write(), self.read()],
                    vec![
                        Unlink(third.clone()),
                        Symlink(third.clone(), self.tag()),
                        ReadLink(third),
                    ],
                    vec![Access(first.clone()), Rename(first, path)],
                    vec![Close, Rmdir(second), Rmdir(new.into())],
                ];
                self.random.shuffle(&mut rest);
                [calls, rest.concat()].concat()
            }
            23 => {
                // The calls of a program that looks at the result of each change.
                let [first, second, _] = NAMES.map(|name| format!("{new}/{name}"));
                let mut calls = vec![Mkdir(new.into())];
                for _ in 0..5 {
                    let (create, tag) = (Open(first.clone(), O_RDWR | O_CREAT | O_TRUNC), self.tag());
                    let change = match self.random.u8(..6) {
                        0 => Chmod(None, self.mode()),
                        1 => SetTime(None, self.tag()),
                        2 => Truncate(self.random.usize(..2)),
                        3 => Link(first.clone(), second.clone()),
                        4 => Rename(first.clone(), second.clone()),
                        _ => self.write(),
                    };
                    calls.extend([create, Write(0, 2, tag), Fstat, change, Fstat, Stat(new.into())]);
                }
                calls
            }
            _ => {
                let create = open(O_WRONLY | O_CREAT | O_TRUNC);
                vec![
                    Unlink(path.clone()),
                    Unlink(other.clone()),
                    create,
                    self.write(),
                    Close,
                    Rename(path, other),
                ]
            }
        };
        if self.random.u8(..3) == 0 {
            calls.push(Message);
        }
        calls
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let off = Shortcut::ALL
            .iter()
            .filter(|shortcut| self.disabled.contains(**shortcut));
        let off: Vec<&str> = off.map(|shortcut| shortcut.name()).collect();
        writeln!(
            f,
            "  scopes {:?}, steps {:?}, owned {}, content caches {:?}, shared {:?}, small limits {}, record locks {}, off {off:?}",
            self.scopes,
            self.has_step,
            self.is_owned,
            self.has_content_cache,
            self.shared,
            self.has_small_limits,
            self.has_record_locks
        )?;
        writeln!(
            f,
            "  {:?}, clock {:?} and {} ms ahead",
            self.theme, self.clock_use, self.skew_ms
        )?;

        for (index, script) in self
            .scripts
            .iter()
            .enumerate()
            .filter(|(_, script)| !script.is_empty())
        {
            match index / GUESTS {
                NODES if index > NODES * GUESTS => writeln!(f, "  other client: {script:?}")?,
                NODES => writeln!(f, "  home: {script:?}")?,
                node => writeln!(f, "  node {node} guest {}: {script:?}", index % GUESTS)?,
            }
        }
        Ok(())
    }
}
