use clap::Parser;

use super::*;
use crate::cli::{Cli, Command};
use crate::job::facts::Ignored;
use crate::project::git::GitVariables;
use crate::project::{Approved, FileState, ProjectFile};

const NODES: &str = "[node.big]\naddress = 'ssh://big'\n[node.small]\naddress = 'ssh://small'\n";
const FILE: &str = "contain = 'project'\nvolumes = ['target']\nown = ['lib']\nhome_ports = [5432]";
const FACTS: [&str; 8] = [
    "unapproved",
    "changed",
    "missing",
    "unrecorded",
    "down",
    "built",
    "logged",
    "networked",
];

/// Plans `afield run WORDS true` in a project, and returns the notices and the plan or error as text. `@` is the project's
/// directory. The words `NAME=VALUE`, `unapproved`, `down` and the other `FACTS` stand for the environment and the facts.
fn outline(words: &str) -> String {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path().canonicalize().unwrap();
    let config = root.join("config.toml");
    std::fs::write(&config, NODES).unwrap();

    let words = words.replace('@', root.to_str().unwrap());
    let is_fact = |word: &&str| word.starts_with("AFIELD_") || FACTS.contains(word);
    let (facts, words): (Vec<_>, Vec<_>) = words.split_whitespace().partition(is_fact);
    let Command::Run(run) = Cli::parse_from([&["afield", "run"], &words[..], &["true"]].concat()).command
    else {
        unreachable!();
    };
    let environment = |name: &str| match name {
        "HOME" => Some(root.join("home").into()),
        "AFIELD_CONFIG" => Some(config.clone().into()),
        _ => facts
            .iter()
            .find_map(|it| it.strip_prefix(name)?.strip_prefix('=').map(Into::into)),
    };
    let settings = Settings::resolve(&options(&run, Options::default()), &environment).unwrap();
    let file = |text: &str| ProjectFile {
        root: root.clone(),
        bytes: text.into(),
    };
    let is_approved = !facts.contains(&"unapproved");
    let state = if facts.contains(&"changed") {
        FileState::Changed(file("own = ['lib/', 'src']").parse().unwrap().into())
    } else if facts.contains(&"missing") {
        FileState::Missing
    } else {
        FileState::Current
    };
    let facts = Facts {
        seeks_project: true,
        base: PathBase {
            working: Some(root.clone()),
            home: Some(root.join("home")),
        },
        git: GitVariables::default(),
        program: facts.contains(&"built").then(|| root.join("target/app")),
        outputs: Vec::from_iter(facts.contains(&"logged").then(|| root.join("log"))),
        temporary: None,
        gpu_selection: None,
        project: (is_approved && !run.no_project).then(|| Approved {
            file: match facts.contains(&"networked") {
                true => file("node_network = true"),
                false => file(FILE),
            },
            are_options_known: !facts.contains(&"unrecorded"),
            state,
        }),
        ignored: (!is_approved).then(|| Ignored::Unapproved(file(FILE))),
        absence: facts.contains(&"down").then(|| "it is down".to_owned()),
    };

    let mut notices = Notices::default();
    let outcome =
        plan(&run, &settings, &facts, &mut notices).map_or_else(|it| it.message, |it| describe(&it));
    assert_eq!(root.read_dir().unwrap().count(), 1, "planning has created a file");
    let lines = [notices.warnings, notices.notes, vec![outcome]].concat();
    lines.join(" | ").replace(root.to_str().unwrap(), "@")
}

fn describe(plan: &Plan) -> String {
    let mut words = vec![format!("on {}", plan.settings.on.value)];
    words.extend(plan.picks_node.then(|| "picked".to_owned()));
    words.extend(plan.queue.map(|priority| format!("queued {priority}")));
    if let Some(Container { project, ports, .. }) = &plan.container {
        words.push(if project.is_some() { "shared" } else { "contained" }.to_owned());
        words.extend(ports.at_home.iter().map(|pair| format!("port {pair}")));
    }
    words.extend(
        plan.needs
            .options
            .node_volume
            .iter()
            .map(|it| format!("volume {}", it.display())),
    );
    words.extend(
        plan.needs
            .options
            .node_network
            .then(|| "node's network".to_owned()),
    );
    words.extend(plan.own.iter().map(|it| format!("own {}", it.display())));
    plan.absence
        .iter()
        .map(|text| format!("{text} | "))
        .collect::<String>()
        + &words.join(", ")
}

/// `…` in an expected text stands for anything.
#[test]
#[rustfmt::skip]
fn arguments_settings_and_the_project_make_one_plan() {
    for (words, expected) in [
        ("", "@/afield.toml: ignored, because the job has no node… | on embedded"),
        ("unapproved", "on embedded"),
        ("--on home", "on home"),
        ("--on big", "on big, shared, port 5432, volume @/target, own @/lib"),
        ("AFIELD_ON=small", "on small, shared, port 5432, volume @/target, own @/lib"),
        ("AFIELD_ON=small --on big --no-project --contain", "on big, contained"),
        ("AFIELD_OWN=@/out --on big", "on big, …, own @/out, own @/lib"),
        ("--on big --home-port 5432:1", "on big, shared, port 5432:1, volume…"),
        ("--on big unapproved", "@/afield.toml: ignored until you approve it… | on big"),
        ("--on big changed", "@/afield.toml has changed, … without `5432` in `home_ports`; … | on big, shared, volume @/target, own @/lib"),
        ("--on big missing", "@/afield.toml is missing, …--revoke` | on big, shared, port 5432, volume @/target, own @/lib"),
        ("--on big changed unrecorded", "@/afield.toml has changed, and an earlier release …: run `afield init`…"),
        ("--on big changed unrecorded --retry 1", "ignored because of --retry; … | on big"),
        ("--on big changed unrecorded --fallback down", "it is down | on home"),
        ("--on big --retry 1", "ignored because of --retry; … | on big"),
        ("AFIELD_SPREAD=1", "ignored because of --spread; … | on embedded"),
        ("--on big --read-only @", "volume `target` is left out, … | on big, shared, port 5432, own @/lib"),
        ("--on big --no-network", "the ports are left out: … | on big, shared, volume @/target, own @/lib"),
        ("--on big networked", "on big, node's network"),
        ("--on big networked --no-network", "`node_network` is left out: … | on big"),
        ("--on any", "the volumes are left out: … | on any, picked, shared, port 5432, own @/lib"),
        ("--on any --no-project --priority 3", "on any, queued 3"),
        ("--on any --no-project --queue --checkpoint-every 1m", "on any, picked, queued 0"),
        ("--on big --fallback", "on big, shared, port 5432, volume @/target, own @/lib"),
        ("--on big --fallback down", "it is down | on home"),
        ("--on big --fallback down --quiet", "on home"),
        ("--on big --fallback down AFIELD_SCHEDULING_COMPUTE_AT_HOME=no", "not running at home… | on big, shared…"),
        ("--on big --fallback --contain", "a job with …--contain runs once, on one node: remove --fallback"),
        ("--on any --no-project --node-volume @/out", "…: each node has its own files, so name one node with `--on`"),
        ("--own /dev/null", "--own /dev/null: not a directory; …"),
        ("--own=", "--own : cannot make an empty path absolute; …"),
        ("--on home --own=", "on home"),
        ("--on big --no-project --own @/config.toml", "on big, own @/config.toml"),
        ("--on home --own @/lib --node-volume @/out", "on home, volume @/out, own @/lib"),
        ("--on big --fallback down --publish 80", "--publish and --home-port need --contain: without it, a job already shares localhost with this machine"),
        ("--on big --no-project --own config.toml --node-volume out --node-volume ~/data", "on big, volume out, volume ~/data, own @/config.toml"),
        ("--on any --no-project --node-volume out", "…@/out…: each node has its own files, so name one node with `--on`"),
        ("--on any --no-project --node-volume ~/data", "…@/home/data…: each node has its own files, so name one node with `--on`"),
        ("--no-project --hide config.toml", "on embedded"),
        ("--hide .", "the working directory @ is hidden…"),
        ("--on big built", "@/target/app is hidden by a volume of @/afield.toml…"),
        ("--encrypt . logged", "@/log would be plaintext in an encrypted directory…"),
        ("--jobs 4", "--jobs sets the CPU count of a spread job…"),
        ("--no-project --audit @/log --scratch=@", "on embedded"),
        ("--no-project --checkpoint-every 1m --private-tmp", CONFINED_CHECKPOINT),
    ] {
        let text = outline(words);
        let rest = expected.split('…').try_fold(&*text, |rest, part| Some(rest.split_once(part)?.1));
        let matches = if expected.contains('…') { rest == Some("") || expected.ends_with('…') && rest.is_some() } else { text == expected };
        assert!(matches, "{words}: {text}");
    }
}
