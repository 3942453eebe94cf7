//! Keeps the delay of a start request out of the new job's clocks.
//!
//! Readings that are behind the previous ones mean either that home has been suspended, or that the request has been delayed. The
//! node cannot tell which, so it asks for new readings until they arrive promptly.

use std::sync::Arc;
use std::time::Instant;

use afield_context::Context;
use afield_context::threads;
use afield_image::Clocks;
use afield_link::wire::Hello;
use afield_linux::Pid;
use afield_sync::Mutex;

/// Maximum number of queries for one job. On some links, no reply is prompt.
const QUERIES_MAX: u32 = 4;

/// The time namespace offsets of the latest job.
#[derive(Debug, Clone)]
pub struct HomeClocks {
    context: Arc<Context>,
    latest: Arc<Mutex<Clocks>>,
}

impl HomeClocks {
    pub(crate) fn new(context: &Arc<Context>, hello: &Hello) -> Self {
        let readings = Clocks([hello.monotonic_ns as i64, hello.boottime_ns as i64]);
        Self {
            context: Arc::clone(context),
            latest: Arc::new(Mutex::new(readings.minus(Clocks::of_kernel()))),
        }
    }

    /// Calls `start` with the offsets for job `pid`, whose `readings` have just arrived. Does not block.
    pub(crate) fn resolve(
        &self,
        pid: Pid,
        readings: Clocks,
        start: impl FnOnce(Clocks) + Send + 'static,
    ) -> std::io::Result<()> {
        let offsets = readings.minus(Clocks::of_kernel());
        let mut latest = self.latest.lock();
        if offsets.lag_behind(*latest) <= Clocks::TOLERANCE {
            *latest = latest.later(offsets);
            start(offsets);
            return Ok(());
        }

        let clocks = self.clone();
        threads::start("clocks", move || {
            let offsets = clocks.ask(pid, offsets);
            *clocks.latest.lock() = offsets;
            start(offsets);
        })
    }

    fn ask(&self, pid: Pid, mut offsets: Clocks) -> Clocks {
        for _ in 0..QUERIES_MAX {
            let asked = Instant::now();
            let reply = self.context.home.clocks(pid);
            let Ok(Some(readings)) =
                reply.inspect_err(|error| tracing::debug!("reading home's clocks: {error}"))
            else {
                break;
            };

            offsets = Clocks(readings).minus(Clocks::of_kernel());
            if asked.elapsed() <= Clocks::TOLERANCE {
                break;
            }
        }
        offsets
    }
}
