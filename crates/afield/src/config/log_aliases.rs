//! Aliases for use in log filters. An alias, such as `afield_home` or `afield_node`, stands for one or more
//! other crates or modules.

use tracing_subscriber::filter::Targets;

/// Each short name that a log filter accepts, with the `tracing` targets that the name stands for.
const ALIASES: &[(&str, &[&str])] = &[
    ("afield_door", &["afield_intercept"]),
    (
        "afield_home",
        &[
            "afield_agent",
            "afield_deputy",
            "afield_dial",
            "afield_hub",
            "afield_proto",
            "afield_streams",
            "afield_supervisor",
        ],
    ),
    (
        "afield_home::agent",
        &["afield_agent", "afield_dial", "afield_hub", "afield_streams"],
    ),
    (
        "afield_home::agent::requests",
        &["afield_agent::session::requests"],
    ),
    ("afield_mount", &["afield_store", "afield_fuse", "afield_files"]),
    ("afield_node", &["afield_daemon"]),
];

/// Expands the short aliases in a log filter to the `tracing` targets that they stand for. If levels
/// conflict, a longer alias overrides a shorter one, and a target's own name overrides both.
pub fn expand(filter: Targets) -> Targets {
    let mut expanded = filter.clone();
    for (alias, targets) in ALIASES {
        for (name, level) in &filter {
            if let Some(rest) = name.strip_prefix(alias) {
                expanded.extend(targets.iter().map(|target| (format!("{target}{rest}"), level)));
            }
        }
    }
    expanded.with_targets(filter)
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use crate::config::file::log_filter;

    #[test]
    fn aliases_select_their_crates() {
        for (filter, target, selected) in [
            ("afield_node=debug", "afield_daemon::session", true),
            ("afield_node=debug", "afield_fuse_server::fs", false),
            ("afield_node::session=debug", "afield_daemon::session", true),
            ("afield_node::session=debug", "afield_daemon::hub", false),
            ("afield_door=debug", "afield_intercept::notify", true),
            ("afield_home=debug", "afield_dial::login", true),
            ("afield_home=debug", "afield_home_sys::process", true),
            ("afield_home=debug", "afield_file_service::files", false),
            ("afield_home::agent=off,afield_home=debug", "afield_agent", false),
            ("afield_dial=off,afield_home=debug", "afield_dial", false),
            ("debug,afield_home=off", "afield_link", true),
        ] {
            let enabled = log_filter(filter).unwrap().would_enable(target, &Level::DEBUG);
            assert_eq!(enabled, selected, "{filter} for {target}");
        }
    }
}
