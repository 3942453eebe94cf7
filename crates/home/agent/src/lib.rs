//! Home's side of afield: provides the kernel services for processes whose user mode runs on another machine.
//!
//! * [`run`]: implements `afield run`, which describes the job to the agent and then becomes its root
//!   *deputy*.
//! * [`agent`]: the per-user daemon that owns the links to nodes, serves files, and relays messages between
//!   links and deputies.
//! * [`deputy`]: the process that represents a guest: it executes its system calls, holds its descriptors,
//!   receives its signals and exits with its status.
//! * [`runtime`]: the directory through which jobs find the agent.
//! * [`spread`]: runs a job at home and distributes its programs to nodes with free capacity.
//! * [`trust`]: the nodes that this home trusts, and their keys.

pub mod agent;
mod channel;
pub mod deputy;
mod messages;
pub mod place;
mod proc;
mod ptrace_scope;
pub mod run;
pub mod runtime;
pub mod spread;
mod starts;
mod sys;
pub mod trust;
