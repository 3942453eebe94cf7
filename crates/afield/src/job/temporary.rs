//! Decides whether a contained job keeps the user's `TMPDIR`.
//!
//! Its own is another file system, so renaming a file from there into the project fails with `EXDEV`. The usual remedy is a `TMPDIR`
//! inside the project. One elsewhere, as a login or a batch system sets it, is replaced: each use would wait for home.

use std::path::Path;

use afield_confine::paths::{enters, resolve};
use afield_view::{Access, View};

use super::facts::Facts;
use crate::project::Checkout;

/// `root` is the directory of the `afield.toml` that applies. Without one, the checkout or the working directory is the project.
pub fn is_kept(facts: &Facts, root: Option<&Path>, view: &View) -> bool {
    let Some(path) = facts.temporary.as_ref().filter(|path| !path.is_empty()) else {
        return false;
    };
    let directory = facts.base.directory();
    let path = directory.join(path);
    let real = resolve(&path).path;

    let checkout = || Checkout::containing(directory).map(|checkout| checkout.root);
    let root = root.map(Path::to_owned).or_else(checkout);
    let root = root.as_deref().unwrap_or(directory);
    let is_inside = !Path::new("/tmp").starts_with(root) && enters(&path, true, |it| it.starts_with(root));

    // The plaintext of `--encrypt` must not reach an ordinary directory.
    is_inside
        && view.encrypt.is_empty()
        && view
            .rules
            .iter()
            .all(|rules| rules.access(&real) == Access::Write)
}
