//! Translates device numbers and mount ids in the results of the `stat` family.
//!
//! The node's kernel numbers its FUSE mounts as it likes. That is harmless until a process moves: programs
//! such as `find` compare `st_dev` with what they saw earlier. A guest with [`DeviceNumbers`] therefore stops
//! after each of these calls. Other guests do not pay for that stop, except when they ask `statx` for a mount
//! id, which they can only look up in home's `mountinfo`.

use afield_guests::descriptors::HIDDEN_DIRECTORY;
use afield_link::wire::DeviceNumbers;

use super::Tracer;

impl Tracer {
    /// Returns the `st_dev` that thread `tid` must see for a file system, given the device number `home` that
    /// the file system has at home. Returns `None` if the value from the node's kernel needs no translation
    /// for this process.
    pub(super) fn device_for(&self, tid: i32, home: u64) -> Option<u64> {
        let register = self.mount.guests.lock();
        let numbers: &DeviceNumbers = register.process(self.threads.get(&tid)?.pid)?.devices.as_ref()?;
        let renumbered = numbers.iter().find(|(of_home, _)| *of_home == home);
        Some(renumbered.map_or(home, |&(_, shown)| shown))
    }

    /// Finds the path of mount `id` in the guest's sandbox, and returns the ID of the mount that contains
    /// this path at home.
    pub(super) fn home_mount(&self, tid: i32, id: u64) -> Option<u32> {
        let list = std::fs::read(format!("/proc/{tid}/mountinfo")).ok()?;
        let (list, id) = (String::from_utf8_lossy(&list), format!("{id} "));
        let point = list
            .lines()
            .find(|line| line.starts_with(&id))?
            .split(' ')
            .nth(4)?;
        let point = point
            .strip_prefix(&format!("/{HIDDEN_DIRECTORY}"))
            .unwrap_or(point);
        self.mount
            .files
            .mount_points
            .mount_at(point.replace("\\040", " ").as_ref())
    }
}
