//! Executes the operations by which a node uses a buffered stream. The agent does this itself, without the deputy.

use afield_link::wire::Variant;

use super::Calls;
use super::operations::Request;
use crate::session::error::SessionError;
use crate::session::guests::write_errors::Target;

impl Calls {
    /// Takes the data that a guest has read from the stream's read-ahead.
    pub(super) fn consume(&self, request: &Request<'_>) -> Result<(), SessionError> {
        let Request {
            header, pid, handle, ..
        } = *request;
        if self.guests.streams().consume(handle, header.argument.get()) {
            if let Some(pipe) = self.guests.streams().take_conflict(handle) {
                let why = format!(
                    "process {pid} was ended, because another process has read the same data from {}; \
                     run all readers of that pipe in one job, or at home",
                    pipe.display()
                );
                self.deaths.end_job_of(pid, &why);
            }
            self.buffering.send_stream_updates()?;
        }
        Ok(())
    }

    /// Writes data for which the guest has not waited.
    pub(super) fn append(&self, request: &Request<'_>) -> Result<(), SessionError> {
        let Request {
            header,
            data,
            variant,
            pid,
            handle,
            ..
        } = *request;
        let data = match variant {
            Variant::Repeated => self.writes.settle_repeated(header, data)?,
            _ => data,
        };

        let writer = self.guests.deputy(pid);
        // A process that sees this output may check the effects of the guest's earlier operations.
        if let Some(writer) = &writer
            && self.buffering.delay_writes(handle, writer)?
            && writer.is_responsive()
            && !self.buffering.await_confirmation(handle, writer)
        {
            let why = format!(
                "process {pid} is blocked at home, and was ended because its later calls would overtake its output; \
                 check for a debugger or a stalled file system"
            );
            self.deaths.end_job_of(pid, &why);
            self.guests.streams().refuse(handle, data.len());
            return Ok(());
        }

        let writer = writer.map(|writer| writer.pid);
        let reader = header.argument.get();
        let appended = match variant {
            Variant::Delivered => self
                .guests
                .streams()
                .append_delivered(handle, writer, reader, data),
            _ => self.guests.streams().append(handle, writer, reader, data),
        };
        if appended.map_err(|error| SessionError::Violation(error.to_string()))? {
            if let Some((path, errno)) = self.guests.streams().take_lost_write(handle) {
                self.writes
                    .record_error(pid, Target::Handle(handle), &path, errno)?;
            }
            self.buffering.send_stream_updates()?;
        }
        Ok(())
    }
}
