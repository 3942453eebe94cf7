//! The options of `afield run` that select layers.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Default, Clone, PartialEq, Args)]
#[command(next_help_heading = "Layers")]
pub struct ViewOptions {
    /// Deny changes to PATH and everything below it
    #[arg(long, value_name = "PATH", hide_short_help = true)]
    pub read_only: Vec<PathBuf>,
    /// Make PATH appear not to exist
    #[arg(long, value_name = "PATH", hide_short_help = true)]
    pub hide: Vec<PathBuf>,
    /// Hide everything but PATH and the system's directories
    #[arg(long, value_name = "PATH", hide_short_help = true)]
    pub allow: Vec<PathBuf>,
    /// Deny network access, including loopback
    #[arg(long, hide_short_help = true)]
    pub no_network: bool,
    /// Give the job its own /tmp and TMPDIR, on the node
    #[arg(long, hide_short_help = true)]
    pub private_tmp: bool,
    /// List the files that the job uses in FILE, as JSON lines
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    pub audit: Option<PathBuf>,
    #[command(flatten)]
    pub storage: super::StorageOptions,
    #[command(flatten)]
    pub devices: super::devices::DeviceOptions,
    #[command(flatten)]
    pub resources: super::resources::ResourceOptions,
}

impl ViewOptions {
    /// Returns whether any option is given, other than those for the node's directories and network.
    pub fn has_layers(&self) -> bool {
        let resources = self.resources.clone();
        *self
            != Self {
                resources,
                ..Self::default()
            }
    }
}
