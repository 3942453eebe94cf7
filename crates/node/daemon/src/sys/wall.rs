//! Local wall-clock time.

use crate::admission::Moment;

/// Returns the current day of the week and time of day. Uses this process's time zone (`TZ`, or the
/// machine's).
///
/// # References
///
/// localtime(3)
pub fn moment() -> Moment {
    // SAFETY: `fields` is a plain structure that localtime_r fills, or leaves as zeros.
    let fields = unsafe {
        let now = libc::time(std::ptr::null_mut());
        let mut fields: libc::tm = std::mem::zeroed();
        libc::localtime_r(&now, &mut fields);
        fields
    };
    Moment {
        day: ((fields.tm_wday + 6) % 7) as u8,
        minute: (fields.tm_hour * 60 + fields.tm_min) as u16,
    }
}
