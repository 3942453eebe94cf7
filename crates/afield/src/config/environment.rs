//! Parsing of environment variables, and precedence between configuration sources.

use std::path::{Path, PathBuf};

use afield_link::shortcuts::{Shortcuts, UnknownShortcut};

use super::{ConfigError, Environment, GRACE_SECONDS_MAX, READERS_MAX, Setting, Source, file};

/// Returns the default path of the configuration file.
pub(super) fn default_path(environment: Environment<'_>) -> PathBuf {
    folder(environment).join("config.toml")
}

/// Returns the configuration directory: `$XDG_CONFIG_HOME/afield` or `~/.config/afield`.
pub(super) fn folder(environment: Environment<'_>) -> PathBuf {
    folder_in(environment, "XDG_CONFIG_HOME", ".config", "/etc")
}

/// Returns afield's subdirectory of an XDG base directory. The environment variable `variable` gives the
/// base. The first fallback is the path `of_home` below `$HOME`, and the second is the path `without`.
pub(super) fn folder_in(
    environment: Environment<'_>,
    variable: &str,
    of_home: &str,
    without: &str,
) -> PathBuf {
    let absolute = |name: &str| {
        environment(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let folder = absolute(variable)
        .or_else(|| absolute("HOME").map(|home| home.join(of_home)))
        .unwrap_or_else(|| Path::new(without).to_owned());
    folder.join("afield")
}

pub(super) fn choose<T>(
    (option_name, option): (&'static str, Option<T>),
    (variable_name, variable): (&'static str, Option<T>),
    file: Option<(T, usize)>,
    default: T,
) -> Setting<T> {
    let (value, source) = if let Some(value) = option {
        (value, Source::Option(option_name))
    } else if let Some(value) = variable {
        (value, Source::Environment(variable_name))
    } else if let Some((value, line)) = file {
        (value, Source::File(line))
    } else {
        (default, Source::Default)
    };
    Setting { value, source }
}

pub(super) fn text(environment: Environment<'_>, name: &'static str) -> Result<Option<String>, ConfigError> {
    match environment(name) {
        None => Ok(None),
        Some(value) if value.is_empty() => Ok(None),
        Some(value) => value.into_string().map(Some).map_err(|_| ConfigError::Value {
            name,
            message: "not UTF-8".to_owned(),
        }),
    }
}

/// Parses an environment variable as a comma-separated list.
pub(super) fn names(
    environment: Environment<'_>,
    name: &'static str,
) -> Result<Option<Vec<String>>, ConfigError> {
    let names = |text: String| text.split(',').map(|name| name.trim().to_owned()).collect();
    Ok(text(environment, name)?.map(names))
}

/// Validates the names in `files.shortcuts_off`.
pub(super) fn shortcuts(names: Setting<Vec<String>>) -> Result<Setting<Shortcuts>, ConfigError> {
    let Setting { value, source } = names;
    let value = value
        .join(",")
        .parse()
        .map_err(|error: UnknownShortcut| ConfigError::Value {
            name: match source {
                Source::Environment(name) => name,
                _ => "files.shortcuts_off",
            },
            message: error.to_string(),
        })?;
    Ok(Setting { value, source })
}

pub(super) fn boolean(environment: Environment<'_>, name: &'static str) -> Result<Option<bool>, ConfigError> {
    text(environment, name)?
        .map(|text| match text.to_ascii_lowercase().as_str() {
            "1" | "true" | "yes" | "on" => Ok(true),
            "0" | "false" | "no" | "off" => Ok(false),
            other => Err(ConfigError::Value {
                name,
                message: format!("`{other}` is neither true nor false"),
            }),
        })
        .transpose()
}

pub(super) fn number(environment: Environment<'_>, name: &'static str) -> Result<Option<u64>, ConfigError> {
    text(environment, name)?
        .map(|text| {
            text.parse().map_err(|_| ConfigError::Value {
                name,
                message: format!("`{text}` is not a number"),
            })
        })
        .transpose()
}

pub(super) fn size(environment: Environment<'_>, name: &'static str) -> Result<Option<u64>, ConfigError> {
    text(environment, name)?
        .map(|text| afield_text::size::parse(&text, super::spelling::BARE_SIZE_MIN))
        .transpose()
        .map_err(|message| ConfigError::Value { name, message })
}

/// Validates the timeout for reconnecting to a node, if an environment variable set it. Values from the
/// configuration file are validated during parsing.
pub(super) fn grace(setting: Setting<u64>) -> Result<Setting<u64>, ConfigError> {
    match setting.source {
        Source::Environment(name) if !(1..=GRACE_SECONDS_MAX).contains(&setting.value) => {
            Err(ConfigError::Value {
                name,
                message: file::grace_message(setting.value),
            })
        }
        _ => Ok(setting),
    }
}

pub(super) fn log(setting: Setting<String>) -> Result<Setting<String>, ConfigError> {
    let name = match setting.source {
        Source::Environment(name) | Source::Option(name) => name,
        Source::Default | Source::File(_) => return Ok(setting),
    };
    match file::log_filter(&setting.value) {
        Ok(_) => Ok(setting),
        Err(message) => Err(ConfigError::Value { name, message }),
    }
}

pub(super) fn readers(setting: Setting<u64>) -> Result<Setting<u64>, ConfigError> {
    let name = match setting.source {
        Source::Environment(name) | Source::Option(name) => name,
        Source::Default | Source::File(_) => return Ok(setting),
    };
    if (1..=READERS_MAX).contains(&setting.value) {
        Ok(setting)
    } else {
        Err(ConfigError::Value {
            name,
            message: file::readers_message(setting.value),
        })
    }
}
