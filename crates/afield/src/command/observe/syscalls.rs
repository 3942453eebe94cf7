//! The `afield syscalls` command.

use std::fmt::Write;

use afield_abi::syscalls::{self, Row};

use crate::cli::Syscalls;
use crate::failure::Failure;
use crate::output::output;

/// Prints the system call table, or the selected rows.
pub fn syscalls(choice: &Syscalls) -> Result<u8, Failure> {
    if choice.markdown {
        output(&syscalls::markdown())?;
        return Ok(0);
    }
    let rows: Vec<&Row> = if choice.calls.is_empty() {
        syscalls::rows().collect()
    } else {
        choice
            .calls
            .iter()
            .map(|call| {
                let row = match call.parse() {
                    Ok(number) => syscalls::row(number),
                    Err(_) => syscalls::named(call),
                };
                row.ok_or_else(|| {
                    Failure::internal(format!("no system call `{call}` (unlisted calls are refused)"))
                })
            })
            .collect::<Result<_, _>>()?
    };
    let mut text = format!("{:>3} {:<23} CLASS\n", "NR", "CALL");
    for row in rows {
        let class = row.class_text();
        let note = match row.note {
            "" => String::new(),
            note => format!("  # {note}"),
        };
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{:>3} {:<23} {class}{note}", row.number, row.name);
    }
    output(&text)?;
    Ok(0)
}
