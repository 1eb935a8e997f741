//! The rules of replay, as a state machine without IO. All clients share it.
//!
//! docs/design/replay.md has the rules, and their reasons.

pub(crate) mod calls;
mod displaced;
pub(crate) mod index;
pub(crate) mod journal;
mod lockstep;
pub(crate) mod machine;
pub(crate) mod matching;
mod notices;
mod peers;
mod repairs;
mod retries;
mod successful_retries;
