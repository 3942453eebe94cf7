//! Aliases for use in log filters. An alias, such as `afield_home`, stands for one or more other crates or modules. The names that
//! crates and modules have had in earlier releases are aliases too.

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
        &[
            "afield_agent::session::requests",
            "afield_agent::session::files::executing",
        ],
    ),
    ("afield_node", &["afield_daemon"]),
    (
        "afield_mount",
        &[
            "afield_fuse_server",
            "afield_context",
            "afield_tree",
            "afield_proxies",
            "afield_content_cache",
            "afield_fuse_device",
            "afield_file_client",
        ],
    ),
    (
        "afield_mount::fs",
        &[
            "afield_fuse_server",
            "afield_context",
            "afield_tree",
            "afield_proxies",
        ],
    ),
    ("afield_mount::fs::handles", &["afield_proxies"]),
    ("afield_files", &["afield_file_client"]),
    ("afield_fuse", &["afield_fuse_device"]),
    ("afield_store", &["afield_content_cache"]),
    (
        "afield_export",
        &["afield_file_service", "afield_loader", "afield_dial::mounts"],
    ),
    ("afield_export::mounts", &["afield_dial::mounts"]),
    (
        "afield_export::coherence::session",
        &["afield_file_service::coherence::subscription"],
    ),
    (
        "afield_agent::session::requests",
        &["afield_agent::session::files::executing"],
    ),
    (
        "afield_agent::session::from_deputies",
        &["afield_agent::session::calls::results"],
    ),
    (
        "afield_agent::session::event_loop",
        &["afield_agent::session::deaths::confirmations"],
    ),
];

const AGENT_SESSION: &str = "afield_agent::session::";

/// The parts of the agent's session. A filter may omit the part, and name one of its modules directly.
const SESSION_PARTS: [&str; 9] = [
    "calls", "deaths", "export", "files", "guests", "link", "outages", "reports", "writes",
];

/// An alias that would select too much as a target, because targets match by prefix.
const PREFIX_OF_CRATES: &str = "afield_fuse";

/// Expands the aliases in a log filter to the `tracing` targets that they stand for. If levels
/// conflict, a longer alias overrides a shorter one, and a target's own name overrides both.
pub fn expand(filter: Targets) -> Targets {
    let mut expanded = Targets::new();
    for (alias, targets) in ALIASES {
        for (name, level) in &filter {
            if let Some(rest) = name.strip_prefix(alias) {
                expanded.extend(targets.iter().map(|target| (format!("{target}{rest}"), level)));
            }
        }
    }
    expanded.extend(filter.iter().filter(|(name, _)| *name != PREFIX_OF_CRATES));

    let mut within_parts = Vec::new();
    for (name, level) in &expanded {
        if let Some(module) = name.strip_prefix(AGENT_SESSION) {
            within_parts
                .extend(SESSION_PARTS.map(|part| (format!("{AGENT_SESSION}{part}::{module}"), level)));
        }
    }

    let targets = Targets::from_iter(within_parts).with_targets(expanded);
    match filter.default_level() {
        Some(level) => targets.with_default(level),
        None => targets,
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use crate::config::file::log_filter;

    #[test]
    fn aliases_select_their_crates() {
        for (filter, target, selected) in [
            ("afield_node=debug", "afield_daemon::session", true),
            ("afield_node=debug", "afield_fuse_server::home", false),
            ("afield_node::session=debug", "afield_daemon::session", true),
            ("afield_node::session=debug", "afield_daemon::hub", false),
            ("afield_door=debug", "afield_intercept::notify", true),
            ("afield_home=debug", "afield_dial::login", true),
            ("afield_home=debug", "afield_home_sys::process", true),
            ("afield_home=debug", "afield_file_service::files", false),
            ("afield_home::agent=off,afield_home=debug", "afield_agent", false),
            ("afield_dial=off,afield_home=debug", "afield_dial", false),
            ("afield_export=debug", "afield_file_service::files", true),
            (
                "afield_export::files=debug",
                "afield_file_service::coherence",
                false,
            ),
            ("afield_files=debug", "afield_file_client::client", true),
            ("afield_store=debug", "afield_content_cache", true),
            ("afield_fuse=debug", "afield_fuse_device::grafts", true),
            ("afield_fuse=debug", "afield_fuse_server::home", false),
            ("afield_mount=debug", "afield_context::receipts", true),
            ("afield_mount=debug,afield_files=off", "afield_file_client", false),
            (
                "afield_mount::fs::home=debug",
                "afield_fuse_server::home::driving",
                true,
            ),
            (
                "afield_mount::fs::handles::open=debug",
                "afield_proxies::open",
                true,
            ),
            (
                "afield_mount::fs::handles=debug",
                "afield_fuse_server::home",
                false,
            ),
            (
                "afield_agent::session::fencing=debug",
                "afield_agent::session::deaths::fencing",
                true,
            ),
            (
                "afield_agent::session::fencing=debug",
                "afield_agent::session::deaths::drains",
                false,
            ),
            (
                "afield_home::agent::requests=debug",
                "afield_agent::session::files::executing",
                true,
            ),
            ("debug,afield_home=off", "afield_link", true),
        ] {
            let enabled = log_filter(filter).unwrap().would_enable(target, &Level::DEBUG);
            assert_eq!(enabled, selected, "{filter} for {target}");
        }
    }
}
