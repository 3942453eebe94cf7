//! Summaries, timelines, the event log and `afield top`.
