//! Gives restricted jobs caches of their own, because unrestricted builds trust what is in the user's.
//!
//! Each working tree has one cache directory. A node that can write to it can change the tree's sources too,
//! so sharing it among nodes gives none of them more influence.

use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use afield_view::{Access, Rules};

use super::{Grant, Origin, create_private};
use crate::paths::resolve;

const USER_CACHE: &str = "$XDG_CACHE_HOME $HOME/.cache";

/// The variables that select caches, each with its default (see `Origin::locate`).
const CACHES: [(&str, &str); 9] = [
    ("XDG_CACHE_HOME", "$HOME/.cache"),
    ("GOCACHE", "$XDG_CACHE_HOME/go-build $HOME/.cache/go-build"),
    ("CCACHE_DIR", "$XDG_CACHE_HOME/ccache $HOME/.cache/ccache"),
    ("CCACHE_TEMPDIR", "$XDG_RUNTIME_DIR/ccache-tmp"),
    ("SCCACHE_DIR", "$XDG_CACHE_HOME/sccache $HOME/.cache/sccache"),
    ("PIP_CACHE_DIR", "$XDG_CACHE_HOME/pip $HOME/.cache/pip"),
    ("UV_CACHE_DIR", "$XDG_CACHE_HOME/uv $HOME/.cache/uv"),
    ("npm_config_cache", "$HOME/.npm"),
    ("TEXMFVAR", "$HOME"),
];

impl Origin {
    /// Returns the cache directory of the job's working tree, which it creates if necessary. A job without
    /// one runs anyway, and its denied writes to caches are reported.
    pub fn own_cache(&self) -> Option<PathBuf> {
        let parent = self.locate(USER_CACHE)?.join("afield").join(super::CACHES);
        let mut hasher = DefaultHasher::new();
        self.working_tree().unwrap_or(&self.directory).hash(&mut hasher);

        let created = std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&parent);
        created
            .and_then(|()| create_private(parent.join(format!("{:016x}", hasher.finish()))))
            .inspect_err(|error| tracing::warn!("no cache in {}: {error}", parent.display()))
            .ok()
    }
}

impl Grant {
    /// Returns the variables that lead tools into `own_cache`, except where the user has granted a cache.
    pub(super) fn cache_variables(
        &self,
        origin: &Origin,
        rules: &Rules,
        own_cache: &Path,
    ) -> Vec<(String, OsString)> {
        let is_granted = |name: &str, cache: &Path| {
            let is_inside = |path: &PathBuf| resolve(path).path.starts_with(cache);
            rules.access(cache) == Access::Write
                || name == "XDG_CACHE_HOME" && self.read.iter().chain(&self.write).any(is_inside)
        };

        CACHES
            .into_iter()
            .filter(|(name, default)| {
                let cache = origin.path(name).or_else(|| origin.locate(default));
                !cache.is_some_and(|cache| is_granted(name, &resolve(&cache).path))
            })
            .map(|(name, _)| match name {
                // Some programs expect this directory to exist.
                "XDG_CACHE_HOME" => (name.to_owned(), own_cache.into()),
                _ => (name.to_owned(), own_cache.join(name.to_lowercase()).into()),
            })
            .collect()
    }
}
