//! The rows of a task, and the digests in them. docs/design/replay.md#journal has their kinds.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::errors::Error;
use crate::keys::hex_digest;
use crate::long_numbers;
use crate::replay::journal::Event;
use crate::sealing::stored_name;
use crate::step_store::without_empty;

pub(crate) const STEP: &str = "step";
pub(crate) const FAILURE: &str = "failure";
pub(crate) const SLEEP: &str = "sleep";
pub(crate) const WAIT: &str = "wait";
pub(crate) const SIGNAL: &str = "signal";
pub(crate) const ANSWER: &str = "answer";
pub(crate) const SUBTASK: &str = "subtask";
pub(crate) const RESULT: &str = "result";
pub(crate) const SEND: &str = "send";
pub(crate) const CLEANUP: &str = "cleanup";
pub(crate) const CALLS: &str = "calls";
pub(crate) const WARNING: &str = "warning";
pub(crate) const REPAIR: &str = "repair"; // the decision of an operator, which the broker writes

pub(crate) const LAST_TRY: i64 = 1; // `ref` of a failure
pub(crate) const NAME_BYTES_MAX: usize = 256; // the limit of the broker

/// One row of a task.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Row {
    pub kind: String,
    pub name: String,
    pub key: String,
    pub place: i64,
    #[serde(rename = "ref")]
    pub reference: i64,
    pub value: Value,
    pub error: String,
    /// The number of the row, or 0 while the broker does not have it.
    pub number: i64,
    pub attempt: i64,
    pub due_ms: i64,
    /// When the broker has stored it, if an earlier run has written it.
    pub time_ms: i64,
    /// The round in which a subtask was submitted.
    pub round: Option<i64>,
    /// `value` is a reference.
    #[serde(rename = "object")]
    pub is_object: bool,
    /// The events since the previous row.
    pub order: Vec<Event>,
    /// This run has made or opened it, so its value is plain.
    #[serde(skip)]
    pub is_own: bool,
}

impl Row {
    pub fn new(kind: &str, name: &str) -> Self {
        Self {
            kind: kind.into(),
            name: name.into(),
            is_own: true,
            ..Self::default()
        }
    }

    /// Names a question without a name in a snapshot. Equal questions get their answers in order, so it has no count.
    pub fn of_question(secret: &str, question: &Value) -> Self {
        Self {
            key: format!("{}.0", digest(secret, &input_json(question))),
            ..Self::new(ANSWER, &stored_name(secret, "question"))
        }
    }

    /// `order` without the fields that have their defaults.
    pub fn stored_order(&self) -> Value {
        let stored = |event: &Event| {
            if matches!(event, Event::Mark { .. }) {
                json!(event)
            } else {
                without_empty(json!(event))
            }
        };
        self.order.iter().map(stored).collect()
    }
}

/// The names of the fields of all objects in a value.
pub(crate) fn field_names(value: &Value) -> BTreeSet<&str> {
    match value {
        Value::Array(items) => items.iter().flat_map(field_names).collect(),
        Value::Object(fields) => fields
            .keys()
            .map(String::as_str)
            .chain(fields.values().flat_map(field_names))
            .collect(),
        _ => BTreeSet::new(),
    }
}

pub(crate) fn digest(secret: &str, input: &[u8]) -> String {
    hex_digest(&[secret.as_bytes(), input].concat(), 16)
}

/// Bytes that are equal for equal values, also in another process.
pub(crate) fn input_json(value: &Value) -> Vec<u8> {
    let mut value = long_numbers::rounded(value).into_owned();
    value.sort_all_objects();
    value.to_string().into()
}

/// INVALID_REQUEST unless the broker can store the name.
pub(crate) fn check_name(name: &str, call: &str) -> Result<(), Error> {
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
        let size = name.len();
        return Err(Error::invalid_request(format_args!(
            "`{call}` needs a name of 1 to {NAME_BYTES_MAX} bytes, not {size}"
        )));
    }
    Ok(())
}
