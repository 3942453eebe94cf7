//! Parsing of environment variables, and precedence between configuration sources.

use std::path::PathBuf;

use afield_link::shortcuts::{Shortcuts, UnknownShortcut};

use super::{ConfigError, Environment, GRACE_SECONDS_MAX, READERS_MAX, Setting, Settings, Source, file};

/// The sources of settings, other than options.
pub(super) struct Sources<'a> {
    pub environment: Environment<'a>,
    /// The text of the configuration file.
    pub text: &'a str,
}

impl Sources<'_> {
    /// Returns the value of the variable `name`, or else the file's `entry`, or else `default`.
    pub fn get<T>(
        &self,
        name: &'static str,
        parse: impl Fn(Environment<'_>, &'static str) -> Result<Option<T>, ConfigError>,
        entry: file::Entry<T>,
        default: T,
    ) -> Result<Setting<T>, ConfigError> {
        let (value, source) = match (parse(self.environment, name)?, file::with_line(self.text, entry)) {
            (Some(value), _) => (value, Source::Environment(name)),
            (None, Some((value, line))) => (value, Source::File(line)),
            (None, None) => (default, Source::Default),
        };
        Ok(Setting { value, source })
    }
}

pub(super) fn path(environment: Environment<'_>, name: &'static str) -> Result<Option<PathBuf>, ConfigError> {
    Ok(environment(name)
        .filter(|value| !value.is_empty())
        .map(super::absolute))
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

pub fn boolean(environment: Environment<'_>, name: &'static str) -> Result<Option<bool>, ConfigError> {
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

/// Checks the values that an option or a variable has set. The file's parser checks the others.
pub(super) fn check_values(settings: &Settings) -> Result<(), ConfigError> {
    let (log, readers, grace) = (&settings.log, &settings.readers, &settings.grace_seconds);
    let outside = |value: u64, max| Some(value).filter(|value| !(1..=max).contains(value));
    let problems = [
        (&log.source, file::log_filter(&log.value).err()),
        (
            &readers.source,
            outside(readers.value, READERS_MAX).map(file::readers_message),
        ),
        (
            &grace.source,
            outside(grace.value, GRACE_SECONDS_MAX).map(file::grace_message),
        ),
    ];

    problems.into_iter().try_for_each(|problem| match problem {
        (Source::Environment(name) | Source::Option(name), Some(message)) => {
            Err(ConfigError::Value { name, message })
        }
        _ => Ok(()),
    })
}
