//! The `afield syscalls` command.

use afield_abi::syscalls::{self, Row};

use crate::cli::Syscalls;
use crate::failure::Failure;
use crate::output::output;

/// Prints the system call table, or the selected rows.
pub fn syscalls(choice: &Syscalls) -> Result<(), Failure> {
    if choice.markdown {
        return output(&syscalls::markdown());
    }
    let find = |call: &String| {
        let row = call.parse().map_or_else(|_| syscalls::named(call), syscalls::row);
        row.ok_or_else(|| failure!("no system call `{call}` (unlisted calls are refused)"))
    };
    let rows: Vec<&Row> = match choice.calls.is_empty() {
        true => syscalls::rows().collect(),
        false => choice.calls.iter().map(find).collect::<Result<_, _>>()?,
    };
    let mut text = format!("{:>3} {:<23} CLASS\n", "NR", "CALL");
    for row in rows {
        let class = row.class_text();
        let note = match row.note {
            "" => String::new(),
            note => format!("  # {note}"),
        };
        text += &format!("{:>3} {:<23} {class}{note}\n", row.number, row.name);
    }
    output(&text)
}
