//! Slow and broken links, lost nodes, and killed afield processes (`docs/reference/recovery.md`).

mod death;
mod late_changes;
mod link_faults;
mod losses;
mod orphans;
mod outages;
mod partitions;
mod reconnections;
mod recovering;
mod rerun;
mod saved_files;
mod slow_links;
mod spooling;
mod stale_reads;
mod unreported_reads;
