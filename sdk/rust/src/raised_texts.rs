//! The texts of errors that a run has seen. Only readers of the mailbox get a reason with one.
//!
//! An error cannot carry this fact: `Error::TaskFailed` has public fields, and types like
//! `anyhow::Error` show only the text of their cause.

use std::sync::Mutex;

use serde_json::Value;

use crate::errors::Error;

/// The mark of a stored `TaskFailed` that has no such text. Release 0.11 omits it.
const DELIBERATE: &str = "deliberate";

#[derive(Default)]
pub(crate) struct RaisedTexts(Mutex<Vec<String>>);

impl RaisedTexts {
    pub fn add(&self, text: &str) {
        if !text.is_empty() && !self.are_in(text) {
            self.0.lock().unwrap().push(text.into());
        }
    }

    /// Returns a failure whose text the client has made of an error, and remembers that text.
    pub fn noted(&self, failure: Error) -> Error {
        self.add(failure.text());
        failure
    }

    /// The field `raised` for this reason.
    pub fn are_in(&self, reason: &str) -> bool {
        let texts = self.0.lock().unwrap();
        texts.iter().any(|text| reason.contains(text))
    }

    /// The field `exception` of a row, with what `on_replayed` needs.
    pub fn stored(&self, failure: &Error) -> Value {
        let mut stored = failure.stored();
        if failure.is_final() && !self.are_in(failure.text()) {
            stored[DELIBERATE] = true.into();
        }
        stored
    }

    /// Takes the error in the value of a row.
    pub fn on_replayed(&self, failure: &Error, value: &Value) {
        if failure.is_final() && value["exception"][DELIBERATE] != true {
            self.add(failure.text());
        }
    }
}
