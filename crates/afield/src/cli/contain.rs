//! The options of `afield run` for contained jobs.

use clap::{Args, value_parser};

#[derive(Debug, Default, Clone, PartialEq, Args)]
pub struct ContainArguments {
    /// Keep only files and the outside network at home, which is much faster
    #[arg(long)]
    pub contain: bool,
    /// The directory of the project whose container the job joins. Only its `afield.toml` sets this.
    #[arg(skip)]
    pub project: Option<std::path::PathBuf>,
    /// Make the contained job's TCP port reachable on home's loopback
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..), help_heading = "Contained jobs", hide_short_help = true)]
    pub publish: Vec<u16>,
    /// Let the contained job reach this port of home's loopback
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..), help_heading = "Contained jobs", hide_short_help = true)]
    pub home_port: Vec<u16>,
}
