//! The rules of replay, as a state machine without IO. All clients share it; docs/decisions/0094 has the reasons.

pub(crate) mod journal;
pub(crate) mod machine;
pub(crate) mod matching;
