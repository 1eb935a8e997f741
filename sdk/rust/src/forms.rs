//! The explicit forms: fan-out, durable timeout, approval, clock, ids and random numbers.
//!
//! They record each decision that depends on timing, so a replay needs no inference for them.
//! docs/design/replay.md has their rows.

pub(crate) mod approval;
mod coordinator;
pub(crate) mod decisions;
pub(crate) mod fan_out;
pub(crate) mod gates;
pub(crate) mod recorded_values;
mod timeout;
