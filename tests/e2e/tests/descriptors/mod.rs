//! Sockets, pipes, terminals and open files, also if several machines share them (`docs/compatibility.md`).

mod between_guests;
mod fdinfo;
mod guest_descriptors;
mod holders;
mod network_faults;
mod open_files;
mod output_order;
mod sockets;
mod terminal_state;
mod terminals;
