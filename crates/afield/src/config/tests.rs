use afield_dial::trust::TrustedNode;
use afield_link::secure::Fingerprint;

use afield_proto::place::Place;

use super::*;

struct Temporary(tempfile::TempPath);

impl Temporary {
    fn new(text: &str) -> Self {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&path, text).unwrap();
        Self(path)
    }

    fn options(&self) -> Options {
        Options {
            config: Some(self.0.to_path_buf()),
            ..Options::default()
        }
    }
}

fn nothing(_: &str) -> Option<OsString> {
    None
}

#[test]
fn options_win_over_environment_over_file_over_defaults() {
    let file = Temporary::new("verbose = true\n\n[agent]\nreaders = 7\nidle_seconds_max = 8\n");
    let environment = |name: &str| match name {
        "AFIELD_AGENT_READERS" => Some(OsString::from("9")),
        "AFIELD_ON" => Some(OsString::from("10.0.0.1:70")),
        _ => None,
    };
    let options = Options {
        on: Some("home".to_owned()),
        ..file.options()
    };
    let settings = Settings::resolve(&options, &environment).unwrap();
    assert_eq!(settings.on.source, Source::Option("--on"));
    assert_eq!(settings.target().unwrap(), Target::Home);
    assert_eq!(
        (settings.readers.value, settings.readers.source),
        (9, Source::Environment("AFIELD_AGENT_READERS"))
    );
    assert_eq!(
        (settings.idle_seconds_max.value, settings.idle_seconds_max.source),
        (8, Source::File(5))
    );
    assert_eq!(
        (settings.verbose.value, settings.verbose.source),
        (true, Source::File(1))
    );
    assert_eq!(
        (settings.log.value.as_str(), settings.log.source),
        ("warn", Source::Default)
    );
}

#[test]
fn a_node_takes_precedence_over_a_keyword_in_capitals() {
    let on = |text| {
        let file = Temporary::new(text);
        Settings::resolve(&file.options(), &nothing).unwrap().on.value
    };
    assert_eq!(on("on = 'Home'"), "home");
    assert_eq!(on("on = 'ANY'"), "any");
    assert_eq!(on("on = 'Home'\nnode.Home.command = 'sh'"), "Home");
}

#[test]
fn a_missing_file_matters_only_if_it_was_asked_for() {
    let environment = |name: &str| (name == "HOME").then(|| OsString::from("/nonexistent"));
    let settings = Settings::resolve(&Options::default(), &environment).unwrap();
    assert_eq!(
        settings.file,
        (PathBuf::from("/nonexistent/.config/afield/config.toml"), false)
    );
    assert_eq!(settings.target().unwrap(), Target::Node(Place::Embedded));
    let options = Options {
        config: Some("/nonexistent/file".into()),
        ..Options::default()
    };
    let error = Settings::resolve(&options, &nothing).unwrap_err();
    assert_eq!(error.to_string(), "/nonexistent/file: No such file or directory");
}

#[test]
fn nodes_are_found_by_name_if_they_are_trusted() {
    let file =
        Temporary::new("[node.fast]\naddress = \"10.0.0.1:70\"\n[node.new]\naddress = \"10.0.0.9:70\"\n");
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path().join("config-trust");
    let home = folder.clone();
    let environment = move |name: &str| (name == "XDG_CONFIG_HOME").then(|| home.clone().into_os_string());
    let key = |number| Fingerprint::from_bytes([number; 32]);
    for (number, name, address) in [
        (1, "quick", "10.0.0.1:70"),
        (2, "far", "[::1]:70"),
        (3, "fast", "10.0.0.3:70"),
    ] {
        let node = TrustedNode {
            name: name.to_owned(),
            address: address.to_owned(),
            key: key(number),
        };
        afield_dial::trust::add(&folder.join("afield/trusted_nodes"), &node).unwrap();
    }
    let on = |name: &str| {
        let options = Options {
            on: Some(name.to_owned()),
            ..file.options()
        };
        Settings::resolve(&options, &environment).unwrap().target()
    };
    let place = |address: &str, number| {
        Target::Node(Place::Tcp {
            address: address.to_owned(),
            key: key(number),
        })
    };
    assert_eq!(on("fast").unwrap(), place("10.0.0.1:70", 3));
    assert_eq!(on("quick").unwrap(), place("10.0.0.1:70", 1));
    assert_eq!(on("[::1]:70").unwrap(), place("[::1]:70", 2));
    assert_eq!(
        on("slow").unwrap_err().to_string(),
        "unknown node `slow`: known nodes are embedded, home, fast, new, quick, far; or give HOST:PORT"
    );
    for name in ["new", "10.0.0.9:70"] {
        let message = on(name).unwrap_err().to_string();
        assert!(
            message.contains("afield trust add NAME 10.0.0.9:70 --ask"),
            "{message}"
        );
    }
    assert!(on("10.0.0.1:").unwrap_err().to_string().contains("HOST:PORT"));
}

#[test]
fn bad_variables_are_named() {
    let check = |name: &'static str, value: &'static str, message: &str| {
        let environment = move |asked: &str| (asked == name).then(|| OsString::from(value));
        let error = Settings::resolve(&Options::default(), &environment).unwrap_err();
        assert_eq!(error.to_string(), message);
    };
    check(
        "AFIELD_VERBOSE",
        "maybe",
        "AFIELD_VERBOSE: `maybe` is neither true nor false",
    );
    check(
        "AFIELD_AGENT_IDLE_SECONDS_MAX",
        "-1",
        "AFIELD_AGENT_IDLE_SECONDS_MAX: `-1` is not a number",
    );
    check(
        "AFIELD_AGENT_READERS",
        "0",
        "AFIELD_AGENT_READERS: 0 is not between 1 and 64",
    );
}

#[test]
fn every_value_is_documented() {
    let page = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/configuration.md"
    );
    let page = std::fs::read_to_string(page).unwrap();
    let shown = Settings::resolve(&Options::default(), &nothing)
        .unwrap()
        .to_string();
    let mut table = String::new();
    for line in shown.lines() {
        if let Some(name) = line.strip_prefix('[') {
            table = format!("{}.", name.trim_end_matches(']'));
        } else if let Some((key, _)) = line.split_once(" = ") {
            let variable = format!("{table}{key}").replace('.', "_").to_uppercase();
            let row = match table.as_str() {
                // These keys have no environment variables.
                "layers." => format!("`layers.{key}`"),
                _ => format!("| `{table}{key}` | `AFIELD_{variable}` |"),
            };
            assert!(page.contains(&row), "{table}{key}");
        }
    }
}

#[test]
fn shown_configuration_round_trips() {
    let file = Temporary::new(
        "on = \"fast\"\nlog = \"afield\\\"b\"\n[node.fast]\naddress = \"10.0.0.1:70\"\n[node.\"odd.name\"]\naddress = \"[::1]:7\"\n",
    );
    let settings = Settings::resolve(&file.options(), &nothing).unwrap();
    let shown = settings.to_string();
    assert!(shown.contains("address = \"10.0.0.1:70\""), "{shown}");
    assert!(shown.contains("# line 4"), "{shown}");
    let again = Temporary::new(&shown);
    let again = Settings::resolve(&again.options(), &nothing).unwrap();
    assert_eq!(again.log.value, settings.log.value);
    assert_eq!(again.on.value, "fast");
    assert_eq!(
        again.nodes.keys().collect::<Vec<_>>(),
        settings.nodes.keys().collect::<Vec<_>>()
    );
}
