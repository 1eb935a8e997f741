//! What the client infers from its runtime: the id of a tokio task, and the use of a waker.
//!
//! Programs that use only the explicit forms do not depend on it.

pub(crate) mod branches;
pub(crate) mod ordering;
