//! The base directories of the XDG specification.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// A kind of base directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Base {
    /// `~/.config` by default.
    Config,
    /// `~/.cache` by default.
    Cache,
    /// `~/.local/share` by default.
    Data,
    /// `~/.local/state` by default.
    State,
}

impl Base {
    /// Returns its variable, its default below the home directory, and the system's counterpart.
    fn names(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Config => ("XDG_CONFIG_HOME", ".config", "/etc"),
            Self::Cache => ("XDG_CACHE_HOME", ".cache", "/var/cache"),
            Self::Data => ("XDG_DATA_HOME", ".local/share", "/var/lib"),
            Self::State => ("XDG_STATE_HOME", ".local/state", "/var/lib"),
        }
    }

    /// Returns its default for the user with this home directory.
    pub fn below(self, home: &Path) -> PathBuf {
        home.join(self.names().1)
    }

    /// Returns this process's directory, unless neither its variable nor `HOME` is an absolute path.
    pub fn find(self) -> Option<PathBuf> {
        self.find_in(&|name| std::env::var_os(name))
    }

    /// Returns afield's directory in this base directory, or else in the system's.
    pub fn own_directory(self, environment: &dyn Fn(&str) -> Option<OsString>) -> PathBuf {
        let base = self.find_in(environment);
        base.unwrap_or_else(|| self.names().2.into()).join("afield")
    }

    fn find_in(self, environment: &dyn Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
        let absolute = |name| {
            environment(name)
                .map(PathBuf::from)
                .filter(|path| path.is_absolute())
        };
        absolute(self.names().0).or_else(|| Some(self.below(&absolute("HOME")?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_directories_follow_the_variable_then_home_then_the_system() {
        let all = |variables: &[(&str, &str)]| {
            let environment = |name: &str| Some(variables.iter().find(|it| it.0 == name)?.1.into());
            [Base::Config, Base::Cache, Base::Data, Base::State].map(|base| base.own_directory(&environment))
        };
        let own = |bases: [&str; 4]| bases.map(|base| Path::new(base).join("afield"));

        assert_eq!(all(&[]), own(["/etc", "/var/cache", "/var/lib", "/var/lib"]));
        assert_eq!(
            all(&[
                ("HOME", "/h"),
                ("XDG_CACHE_HOME", "/c"),
                ("XDG_DATA_HOME", "relative")
            ]),
            own(["/h/.config", "/c", "/h/.local/share", "/h/.local/state"])
        );
    }
}
