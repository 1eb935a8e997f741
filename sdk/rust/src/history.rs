//! What earlier runs of a task have done, and which of it belongs to a call of this run. No IO.
//!
//! docs/decisions/0094 has the kinds of rows, and the reasons for these rules.

use std::collections::{HashMap, HashSet, VecDeque};

use serde::Deserialize;
use serde_json::Value;

use crate::errors::Error;
use crate::keys::hex_digest;
use crate::sealing::stored_name;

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
    /// 0 while the broker does not have the row.
    pub number: i64,
    pub due_ms: i64,
    /// The round in which a subtask was submitted.
    pub round: Option<i64>,
    /// `value` is a reference.
    #[serde(rename = "object")]
    pub is_object: bool,
    /// A run has used it before it saved the snapshot.
    #[serde(skip)]
    pub is_saved: bool,
    /// By this run.
    #[serde(skip)]
    pub is_used: bool,
    /// This run has made it, so its value is plain.
    #[serde(skip)]
    pub is_own: bool,
    /// Of an answer that the record of the snapshot contains.
    #[serde(skip)]
    pub question: Option<Value>,
}

/// Names one call of a function in all its runs.
#[derive(Clone)]
pub(crate) struct Call {
    pub name: String,
    pub key: String,
    /// 0: only a row with the same key belongs to it.
    pub place: i64,
}

impl Call {
    /// The call for a question without a name. Equal questions get their answers in order, so it has no count.
    pub fn of_question(secret: &str, question: &Value) -> Self {
        Self { name: stored_name(secret, "question"), key: format!("{}.0", digest(secret, &input_json(question))), place: 0 }
    }

    /// A new row for this call.
    pub fn row(&self, kind: &str) -> Row {
        let Self { name, key, place } = self.clone();
        Row { kind: kind.into(), name, key, place, is_used: true, is_own: true, ..Row::default() }
    }
}

/// The rows of a task, for one run.
#[derive(Default)]
pub(crate) struct History {
    pub rows: Vec<Row>,
    /// The snapshot replaces the rows up to this number.
    pub floor: i64,
    /// The run has not reached the point where the previous one has ended.
    pub is_replaying: bool,
    /// The function has read the snapshot, so it can skip the calls whose rows are saved.
    pub may_skip: bool,
    secret: String,     // hides the names and inputs of a sealed task
    known_count: usize, // of the rows from earlier runs
    newest_used: i64,
    uses_saved: bool,
    unstored: VecDeque<usize>, // the indexes of the rows that only the snapshot or this run has
    counts: HashMap<(&'static str, String, String), i64>,
    by_key: HashMap<(String, String, String), Vec<usize>>,
    by_place: HashMap<(String, String, i64), Vec<usize>>,
}

impl History {
    pub fn new(mut rows: Vec<Row>, floor: i64, secret: &str) -> Self {
        let mut history = Self { floor, secret: secret.into(), ..Self::default() };
        for (index, row) in rows.iter_mut().enumerate() {
            row.is_saved |= (1..=floor).contains(&row.number);
            history.by_key.entry((row.kind.clone(), row.name.clone(), row.key.clone())).or_default().push(index);
            if row.place != 0 {
                history.by_place.entry((row.kind.clone(), row.name.clone(), row.place)).or_default().push(index);
            }
            if row.number == 0 && !row.is_saved {
                history.unstored.push_back(index);
            }
        }
        let uses_saved = may_start_from_the_top(&rows);
        Self { is_replaying: !rows.is_empty(), known_count: rows.len(), uses_saved, rows, ..history }
    }

    /// Count a call with this input.
    pub fn call(&mut self, kind: &'static str, name: &str, input: &[u8]) -> Call {
        let (name, digest) = (stored_name(&self.secret, name), digest(&self.secret, input));
        Call { key: format!("{digest}.{}", self.count(kind, &name, &digest)), name, place: 0 }
    }

    /// The same for a call whose input can differ between runs.
    pub fn call_with_place(&mut self, kind: &'static str, name: &str, input: &[u8]) -> Call {
        let call = self.call(kind, name, input);
        Call { place: self.count(kind, &call.name, ""), ..call }
    }

    fn count(&mut self, kind: &'static str, name: &str, digest: &str) -> i64 {
        let count = self.counts.entry((kind, name.into(), digest.into())).or_default();
        *count += 1;
        *count
    }

    /// The next row of this kind for a call.
    pub fn take(&mut self, kind: &str, call: &Call) -> Option<Row> {
        self.take_equal(kind, call).or_else(|| self.at_place(kind, call).map(|index| self.use_row(index)))
    }

    /// The same, but only for an equal input.
    pub fn take_equal(&mut self, kind: &str, call: &Call) -> Option<Row> {
        let index = self.free_rows(kind, call).next()?;
        Some(self.use_row(index))
    }

    /// The rows with which a call has begun, such as failed tries. Those behind its `outcome` belong to a later call.
    pub fn take_all(&mut self, kind: &str, call: &Call, outcome: Option<&Row>) -> Vec<Row> {
        let is_earlier = |index: &usize| outcome.is_none_or(|outcome| self.rows[*index].number < outcome.number);
        let indexes = Vec::from_iter(self.free_rows(kind, call).filter(is_earlier));
        indexes.into_iter().map(|index| self.use_row(index)).collect()
    }

    /// The index of the row that a call gets if its input has changed.
    pub fn at_place(&self, kind: &str, call: &Call) -> Option<usize> {
        let indexes = self.by_place.get(&(kind.into(), call.name.clone(), call.place))?;
        indexes.iter().copied().find(|index| !self.rows[*index].is_used && !self.rows[*index].is_saved)
    }

    fn free_rows(&self, kind: &str, call: &Call) -> impl Iterator<Item = usize> {
        let indexes = self.by_key.get(&(kind.into(), call.name.clone(), call.key.clone()));
        let is_free = |row: &Row| !row.is_used && (!row.is_saved || self.uses_saved || !self.may_skip);
        indexes.into_iter().flatten().copied().filter(move |index| is_free(&self.rows[*index]))
    }

    fn use_row(&mut self, index: usize) -> Row {
        let row = &mut self.rows[index];
        row.is_used = true;
        self.uses_saved &= row.is_saved;
        self.is_replaying &= index + 1 != self.known_count;
        self.newest_used = self.newest_used.max(row.number);
        row.clone()
    }

    /// The rows of this kind that no call of this run has taken, and that no snapshot has replaced.
    pub fn unused(&self, kind: &str) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(move |row| row.kind == kind && !row.is_used && !row.is_saved)
    }

    // --- New rows ---------------------------------------------------------------------------------------------------

    /// Keep a row until the run becomes durable.
    pub fn keep(&mut self, row: Row) {
        self.unstored.push_back(self.rows.len());
        self.rows.push(row);
    }

    pub fn has_unstored(&self) -> bool {
        !self.unstored.is_empty()
    }

    /// The next row that the broker needs, with its index.
    pub fn take_unstored(&mut self) -> Option<(usize, Row)> {
        self.unstored.pop_front().map(|index| (index, self.rows[index].clone()))
    }

    /// The broker has given this number to a row. Without an index, it is a new one of this run.
    pub fn on_stored(&mut self, index: Option<usize>, number: i64) {
        if let Some(index) = index {
            self.rows[index].number = number;
        }
        if index.is_none_or(|index| self.rows[index].is_used) {
            self.newest_used = self.newest_used.max(number);
        }
    }

    /// The floor if the function saves now.
    pub fn floor_for_snapshot(&self) -> i64 {
        self.floor.max(self.newest_used)
    }

    /// The snapshot has replaced what the run has used. A run that starts with it counts its calls from 1, so this run does too.
    pub fn on_saved(&mut self, floor: i64) {
        self.floor = floor;
        self.counts.clear();
        self.unstored.retain(|index| !self.rows[*index].is_used);
    }
}

/// Whether a call can belong to a saved row. If a newer row has the same name, the function is a loop, which skips those.
fn may_start_from_the_top(rows: &[Row]) -> bool {
    let saved: HashSet<_> = rows.iter().filter(|row| row.is_saved).map(topic).collect();
    let mut newer = rows.iter().filter(|row| !row.is_saved).peekable();
    !saved.is_empty() && newer.peek().is_some() && newer.all(|row| !saved.contains(&topic(row)))
}

/// All questions without a name have the same one, so their text counts too.
fn topic(row: &Row) -> (&str, &str) {
    (&row.name, if row.kind == ANSWER && row.place == 0 { &row.key } else { "" })
}

fn digest(secret: &str, input: &[u8]) -> String {
    hex_digest(&[secret.as_bytes(), input].concat(), 16)
}

/// Bytes that are equal for equal values, also in another process.
pub(crate) fn input_json(value: &Value) -> Vec<u8> {
    let mut value = value.clone();
    value.sort_all_objects();
    value.to_string().into()
}

/// INVALID_REQUEST unless the broker can store the name.
pub(crate) fn check_name(name: &str, call: &str) -> Result<(), Error> {
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
        let size = name.len();
        return Err(Error::invalid_request(format_args!("`{call}` needs a name of 1 to {NAME_BYTES_MAX} bytes, not {size}")));
    }
    Ok(())
}
