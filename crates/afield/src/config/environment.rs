//! Parsing of environment variables, and precedence between configuration sources.

use std::path::PathBuf;

use afield_link::shortcuts::{Shortcuts, UnknownShortcut};

use super::{ConfigError, Environment, GRACE_SECONDS_MAX, READERS_MAX, Setting, Settings, Source, file};

/// The value of an environment variable, if it has one.
type Variable<T> = Result<Option<T>, ConfigError>;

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
        parse: impl Fn(Environment<'_>, &'static str) -> Variable<T>,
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

pub(super) fn path(environment: Environment<'_>, name: &'static str) -> Variable<PathBuf> {
    Ok(environment(name).filter(|it| !it.is_empty()).map(super::absolute))
}

/// Parses a variable, unless it is unset or empty.
fn parsed<T>(
    environment: Environment<'_>,
    name: &'static str,
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Variable<T> {
    let value = environment(name).filter(|value| !value.is_empty());
    let parsed = value.map(|value| parse(value.to_str().ok_or("not UTF-8")?));
    parsed
        .transpose()
        .map_err(|message| ConfigError::Value { name, message })
}

pub(super) fn text(environment: Environment<'_>, name: &'static str) -> Variable<String> {
    parsed(environment, name, |text| Ok(text.to_owned()))
}

/// Parses an environment variable as a comma-separated list.
pub(super) fn names(environment: Environment<'_>, name: &'static str) -> Variable<Vec<String>> {
    let names = |text: &str| Ok(text.split(',').map(|name| name.trim().to_owned()).collect());
    parsed(environment, name, names)
}

pub(super) fn hosts(
    environment: Environment<'_>,
    name: &'static str,
) -> Variable<Vec<afield_archives::Host>> {
    let hosts = |text: &str| text.split(',').map(|host| host.trim().parse()).collect();
    parsed(environment, name, hosts)
}

/// Validates the names in `files.shortcuts_off`.
pub(super) fn shortcuts(names: Setting<Vec<String>>) -> Result<Setting<Shortcuts>, ConfigError> {
    let Setting { value, source } = names;
    let name = match source {
        Source::Environment(name) => name,
        _ => "files.shortcuts_off",
    };
    let value = value
        .join(",")
        .parse()
        .map_err(|error: UnknownShortcut| error.to_string());
    let value = value.map_err(|message| ConfigError::Value { name, message })?;
    Ok(Setting { value, source })
}

pub fn boolean(environment: Environment<'_>, name: &'static str) -> Variable<bool> {
    parsed(environment, name, |text| match &*text.to_ascii_lowercase() {
        "1" | "true" | "yes" | "on" => Ok(true),
        "0" | "false" | "no" | "off" => Ok(false),
        other => Err(format!("`{other}` is neither true nor false")),
    })
}

pub(super) fn number(environment: Environment<'_>, name: &'static str) -> Variable<u64> {
    let parse = |text: &str| text.parse().map_err(|_| format!("`{text}` is not a number"));
    parsed(environment, name, parse)
}

pub(super) fn size(environment: Environment<'_>, name: &'static str) -> Variable<u64> {
    let parse = |text: &str| afield_text::size::parse(text, super::spelling::BARE_SIZE_MIN);
    parsed(environment, name, parse)
}

/// Checks the values that an option or a variable has set. The file's parser checks the others.
pub(super) fn check_values(settings: &Settings) -> Result<(), ConfigError> {
    let (log, readers, grace) = (&settings.log, &settings.readers, &settings.grace_seconds);
    let check = |source: &Source, problem| match (source, problem) {
        (Source::Environment(name) | Source::Option(name), Some(message)) => {
            Err(ConfigError::Value { name, message })
        }
        _ => Ok(()),
    };
    check(&log.source, file::log_filter(&log.value).err())?;
    check(&readers.source, file::out_of_range(readers.value, READERS_MAX))?;
    let problem = file::out_of_range(grace.value, GRACE_SECONDS_MAX).map(|_| {
        format!(
            "{} seconds is out of range (1 to {GRACE_SECONDS_MAX})",
            grace.value
        )
    });
    check(&grace.source, problem)
}
