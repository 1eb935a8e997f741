//! The rules of replay, as a state machine without IO. All clients share it; docs/design/replay.md has the reasons.

pub(crate) mod journal;
pub(crate) mod machine;
pub(crate) mod matching;
