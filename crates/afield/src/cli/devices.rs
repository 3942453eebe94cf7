//! The options of `afield run` that ask for a node's devices.

use afield_link::devices::{DeviceRequest, Gpus};
use clap::Args;

#[derive(Debug, Default, Clone, PartialEq, Args)]
#[command(next_help_heading = "Devices")]
pub struct DeviceOptions {
    /// Use a device of the node: a CDI name (nvidia.com/gpu=0) or a path
    #[arg(long, value_name = "NAME", value_parser = device, hide_short_help = true)]
    device: Vec<String>,
    /// Use all or N of the node's GPUs
    #[arg(long, value_name = "all|N", value_parser = gpus, hide_short_help = true)]
    gpus: Option<Gpus>,
}

impl DeviceOptions {
    /// Returns a request that shares the devices with other jobs.
    pub fn request(&self) -> DeviceRequest {
        DeviceRequest {
            names: self.device.clone(),
            gpus: self.gpus,
            ..DeviceRequest::default()
        }
    }
}

fn device(text: &str) -> Result<String, &'static str> {
    if text.starts_with('/') {
        return match text.rsplit_once(':') {
            Some((path, "rw" | "rwm")) => Ok(path.to_owned()),
            Some((_, "r" | "w" | "m" | "rm" | "wm")) => {
                Err("a device is always lent for reading and writing")
            }
            _ => Ok(text.to_owned()),
        };
    }
    match text.split_once('=') {
        _ if text.contains(',') => Err("repeat --device for each device"),
        Some((kind, name)) if kind.contains('/') && !name.is_empty() => Ok(text.to_owned()),
        _ => {
            Err("expected a name such as nvidia.com/gpu=all, or a path such as /dev/kvm (see `afield nodes`)")
        }
    }
}

fn gpus(text: &str) -> Result<Gpus, &'static str> {
    match text.parse::<u16>() {
        Ok(count @ 1..) => Ok(Gpus::Count(count)),
        _ if text.eq_ignore_ascii_case("all") => Ok(Gpus::All),
        _ => Err(
            "expected `all` or a count of at least 1; `--device nvidia.com/gpu=0` selects a particular GPU",
        ),
    }
}
