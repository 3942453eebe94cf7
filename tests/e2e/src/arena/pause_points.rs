//! Holds afield's processes at the named points of `afield_pause_points`.

use std::time::Duration;

use super::Arena;
use crate::{Ended, Mode};

/// A point that holds the next thread to reach it.
#[must_use = "the point must be released"]
pub struct Hold(&'static str);

impl Arena {
    /// Creates an arena whose processes have pause points. Its node has not been started.
    pub fn with_pause_points(mode: Mode) -> Self {
        let mut arena = Self::new(mode);
        arena.require_pause_points();

        // Home and the node may be different users.
        let path = arena.base.join("pause-points");
        super::put_for_all(&path, "", 0o666);

        let path = path.display().to_string().leak();
        arena.environment.push(("AFIELD_TEST_PAUSE_POINTS", path));
        arena
    }

    /// Ends the test if `AFIELD_BIN` names a release build.
    pub fn require_pause_points(&self) {
        if self.run(&self.afield(&["pause-point", "list"])).ended != Ended::Exit(0) {
            afield_runner::missing("needs a debug build of afield");
        }
    }

    /// Call this before the step that reaches `point`.
    #[track_caller]
    pub fn hold(&self, point: &'static str) -> Hold {
        self.control_point("hold", point);
        Hold(point)
    }

    /// Waits until a thread is held at the point.
    #[track_caller]
    pub fn until_held(&self, hold: &Hold) {
        self.control_point("await", hold.0);
    }

    #[track_caller]
    pub fn release(&self, hold: Hold) {
        self.control_point("release", hold.0);
    }

    #[track_caller]
    fn control_point(&self, action: &str, point: &str) {
        let mut job = self.afield(&["pause-point", action, point]);
        // The command has a shorter limit of its own.
        job.timeout = Duration::from_mins(2);

        let outcome = self.run(&job);
        assert!(
            outcome.ended == Ended::Exit(0),
            "{}\n{}",
            outcome.message(),
            self.watch.describe()
        );
    }
}
