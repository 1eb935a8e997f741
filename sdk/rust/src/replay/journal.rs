//! The journal of a task: the events in the field `order` of its rows, and the calls that they describe.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::rows::{
    ANSWER, CLEANUP, FAILURE, LAST_TRY, REPAIR, RESULT, Row, SIGNAL, SLEEP, STEP, SUBTASK, WAIT,
};

pub(crate) const FORMAT: i64 = 2;

/// A digest for each argument of a call, by its name.
pub(crate) type Arguments = BTreeMap<String, String>;

/// An element of `order`. One counter gives calls their `id`, and outcomes their position.
#[derive(Clone, Deserialize, PartialEq, Serialize)]
#[serde(tag = "is", rename_all = "lowercase")]
pub(crate) enum Event {
    Call(Box<Began>),
    /// This row belongs to the call.
    Row {
        id: i64,
    },
    End(Ended),
    Drop(Dropped),
    /// The error or cancellation of this call has ended an attempt, so the call runs again.
    Void {
        id: i64,
        /// Whether the call runs again only if a retry of the task follows this row directly.
        #[serde(default, rename = "final")]
        is_final: bool,
    },
    /// The function has taken the new path at a patch marker.
    Patch {
        name: String,
        #[serde(default)]
        after: i64,
    },
    /// The value of the counter, and the version of the worker.
    Mark {
        last: i64,
        #[serde(default)]
        version: String,
    },
}

/// The function has made a call.
#[derive(Clone, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Began {
    pub id: i64,
    pub kind: String,
    pub name: String,
    pub key: String,
    pub place: i64,
    /// The highest position that the function had received.
    pub after: i64,
    /// Names the last outcome that its branch has received.
    pub cause: i64,
    /// A digest of the field names in the input, by which a replay tells steps apart.
    pub shape: String,
    /// `captured` of a call without a scope, in the field that release 0.7 reads.
    pub hint: String,
    /// The time after which something other than an outcome has woken the call's branch; 0 if
    /// nothing has.
    pub late_ms: u64,
    /// The function itself makes it, and no branch.
    pub main: bool,
    /// A replay may skip it.
    pub optional: bool,
    /// A digest of the name of a step's function. It is empty here: closures have no name.
    pub work: String,

    // Release 0.7 neither writes nor reads the following fields.
    pub args: Option<Arguments>,
    /// A digest of the arguments that the key lacks, such as the duration of a sleep.
    pub captured: String,
    /// Identifies the branch scope around it.
    pub scope: i64,
    /// The branch that owns the scope makes it.
    pub ordered: bool,
    /// Whether the call was made out of lockstep.
    pub timed: bool,
    /// An earlier call is equal, but may do other work.
    pub twin: bool,
    /// For a subtask without a name: the start of its key in the broker.
    pub child: String,
    /// The id of the call in whose error handler it was made.
    pub handles: i64,
    /// The id of the record in whose place an operator has let it run.
    pub replaces: i64,
    /// The token of that decision.
    pub repair: String,
}

impl Began {
    /// The key without its count. That of a result names its subtask.
    pub fn input(&self) -> &str {
        self.key
            .split_once('.')
            .filter(|_| self.kind != RESULT)
            .map_or(&self.key, |(input, _)| input)
    }

    /// A new row for this call.
    pub fn row(&self, kind: &str) -> Row {
        Row {
            key: self.key.clone(),
            place: self.place,
            ..Row::new(kind, &self.name)
        }
    }

    /// The inverse, for a row without an order.
    pub fn of(kind: &str, row: &Row) -> Self {
        let (name, key) = (row.name.clone(), row.key.clone());
        Self {
            id: row.number,
            kind: kind.into(),
            name,
            key,
            place: row.place,
            after: row.number - 1,
            ..Self::default()
        }
    }
}

/// The call has an outcome, which its last row describes.
#[derive(Clone, Copy, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Ended {
    pub id: i64,
    pub at: i64,
    pub error: bool,
    /// Whether only a retry of the task repeats the call.
    #[serde(rename = "final")]
    pub is_final: bool,
}

/// The function has canceled the call, and has not received its outcome.
#[derive(Clone, Copy, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Dropped {
    pub id: i64,
    pub after: i64,
    pub late_ms: u64,
}

/// What the journal knows of one call.
#[derive(Clone, Default)]
pub(crate) struct Record {
    pub began: Began,
    pub rows: Vec<Arc<Row>>,
    pub ended: Option<Ended>,
    pub dropped: Option<Dropped>,
    /// Later outcomes wait for this call.
    pub is_required: bool,
    /// Whether the record is found by key and place alone.
    pub is_by_name: bool,
    /// The snapshot replaces it.
    pub is_saved: bool,
    /// The call has begun before the snapshot, and was open at the `save`.
    pub is_carried: bool,
    /// Whether a call of this run has claimed the record.
    pub is_claimed: bool,
    /// Whether a stall has stopped waiting for the call.
    pub is_skipped: bool,
    /// Whether the record has followed an error whose call runs again.
    pub is_after_void: bool,
    /// Whether the call has failed, and has run again or will.
    pub was_voided: bool,
    /// The first position after its latest void.
    pub voided_at: i64,
    /// The cancellation that its latest void has taken back.
    pub voided_drop: Option<Dropped>,
    /// The error that its latest void has taken back.
    pub voided_end: Option<Ended>,
    /// Whether the record is retired: only an equal call can claim it, and it holds up no other.
    pub is_retired: bool,
    /// An equal record replaces it, so no call can claim it.
    pub is_superseded: bool,
    /// The ids of the calls in the handler of its error.
    pub handlers: Vec<i64>,
    /// The cause in `began`, or 0 if the snapshot replaces that outcome.
    pub cause: i64,
    /// See lockstep.rs.
    pub phase: i64,
    /// The attempt that has stored the call.
    pub attempt: i64,
}

impl Record {
    pub fn is_keyed(&self) -> bool {
        self.began.key == self.began.input()
    }

    pub fn captured(&self) -> &str {
        if self.began.captured.is_empty() {
            &self.began.hint
        } else {
            &self.began.captured
        }
    }

    pub fn scope(&self) -> i64 {
        if self.has_scope_as_cause() {
            self.began.cause
        } else {
            self.began.scope
        }
    }

    pub fn in_sequence(&self) -> bool {
        self.began.main || self.began.ordered || self.has_scope_as_cause()
    }

    /// Other clients of release 0.7 have stored the scope there. A real cause precedes its call.
    fn has_scope_as_cause(&self) -> bool {
        self.began.args.is_none() && self.began.cause > self.began.id
    }

    pub fn has_succeeded(&self) -> bool {
        self.dropped.is_none() && self.ended.is_some_and(|ended| !ended.error)
    }

    /// Whether this step of a sequence has followed a void error, and is void itself.
    pub fn may_be_failed_fallback(&self) -> bool {
        let is_step_of_sequence = self.began.kind == STEP && self.in_sequence();
        is_step_of_sequence && self.is_after_void && self.was_voided && self.ended.is_none()
    }

    /// The outcome of the record, if the function gets an error.
    pub fn error(&self) -> Option<Ended> {
        self.ended
            .filter(|ended| ended.error && self.dropped.is_none())
    }

    pub fn row_of(&self, kind: &str) -> Option<&Arc<Row>> {
        self.rows.iter().find(|row| row.kind == kind)
    }
}

#[derive(Default)]
pub(crate) struct Journal {
    /// The records by id. The run adds the records of its new calls.
    pub records: BTreeMap<i64, Record>,
    /// `after` of each.
    pub patches: BTreeMap<String, i64>,
    /// The last value of the counter.
    pub last: i64,
    /// The value that the counter had at the snapshot.
    pub last_saved: i64,
    pub version: String,
    /// The decisions of operators.
    pub repairs: Vec<Arc<Row>>,
    /// The events for the next row.
    pub unwritten: Vec<Event>,
    retried_at: i64,
    corrected_at: i64,
    /// The id of the latest call of the function itself.
    last_main: i64,
    /// The latest void has covered the records up to this id that follow this position.
    voided: (i64, i64),
    open_by_key: HashMap<([String; 3], bool), i64>,
}

impl Journal {
    /// The snapshot replaces the rows up to the number `floor`. `retried_at` is the last row
    /// before the latest retry, and `corrected_at` that before the latest corrected input.
    pub fn new(rows: &[Arc<Row>], floor: i64, retried_at: i64, corrected_at: i64) -> Self {
        let mut journal = Self {
            retried_at,
            corrected_at,
            ..Self::default()
        };
        for row in rows {
            if row.kind == REPAIR {
                journal.repairs.push(row.clone());
                continue;
            }
            let is_saved = row.number <= floor;
            if row.order.is_empty() {
                journal.add_unordered(row, is_saved);
            }
            for event in &row.order {
                journal.add(event, row, is_saved);
            }
            if is_saved {
                journal.last_saved = journal.last;
            }
        }
        let last_of_worker = rows.iter().rfind(|row| row.kind != REPAIR);
        if last_of_worker.is_some_and(|row| row.number > retried_at) {
            journal.unwritten.clear(); // a run after the retry has written them
        }
        let last_saved = journal.last_saved;
        for record in journal
            .records
            .values_mut()
            .filter(|each| each.began.cause > last_saved)
        {
            record.cause = record.began.cause;
        }
        journal
    }

    /// Undo the pending voids before the last `on_abort`, for the replay of a clean-up. That replay
    /// executes no step, so it would stop at a void one, and miss the compensation.
    pub fn restore_errors_before_cleanup(&mut self) {
        let last = self
            .records
            .values()
            .rfind(|each| each.began.kind == CLEANUP);
        let Some(last_id) = last
            .filter(|each| each.is_after_void)
            .map(|each| each.began.id)
        else {
            return;
        };
        for record in self.records.values_mut() {
            let is_pending = record.ended.is_none() && record.dropped.is_none();
            let is_in_the_way = record.began.id < last_id && last_id < record.voided_at;
            if record.began.kind == STEP && is_pending && is_in_the_way {
                record.ended = record.voided_end.filter(|ended| !ended.is_final);
            }
        }
    }

    /// Returns the records that no call has claimed. At the start of a run, these are the records
    /// of earlier ones.
    pub fn unclaimed(&self) -> impl Iterator<Item = &Record> {
        self.records.values().filter(|record| !record.is_claimed)
    }

    /// Whether the call has succeeded before the input of its task was corrected.
    pub fn has_result_for_old_input(&self, record: &Record) -> bool {
        let is_old = |row: &Arc<Row>| (1..=self.corrected_at).contains(&row.number);
        record.has_succeeded() && record.rows.last().is_some_and(is_old)
    }

    /// A run that starts from the snapshot has not received the outcomes before it.
    pub fn cause_of(&self, call: &Began) -> i64 {
        if call.cause > self.last_saved {
            call.cause
        } else {
            0
        }
    }

    pub fn record_mut(&mut self, id: i64) -> &mut Record {
        self.records.entry(id).or_default()
    }

    /// A call that stays open across a snapshot has a second event.
    fn add_call(&mut self, began: &Began, row: &Row, is_saved: bool) {
        if !self.records.contains_key(&began.id) {
            let record = Record {
                phase: self.phase_of(began),
                attempt: row.attempt,
                ..Record::default()
            };
            self.records.insert(began.id, record);
            if began.main {
                self.last_main = began.id;
            }
            if let Some(failed) = self.records.get_mut(&began.handles) {
                failed.handlers.push(began.id);
            }
            if let Some(replaced) = self.records.get_mut(&began.replaces) {
                retire_replaced(replaced, began);
            }
        }
        let is_carried = !is_saved && began.id <= self.last_saved;
        let record = self.record_mut(began.id);
        (record.began, record.is_saved) = (began.clone(), is_saved);
        record.is_carried = is_carried;
        record.is_required = !began.optional && !is_saved;
        self.last = self.last.max(began.id);
    }

    /// A call of the function itself begins a phase, unless it continues a fan-out.
    fn phase_of(&self, began: &Began) -> i64 {
        let previous = self.records.get(&self.last_main);
        let continues_fan_out = previous.is_some_and(
            |Record {
                 began: previous, ..
             }| {
                (&previous.kind, &previous.name) == (&began.kind, &began.name)
                    && (previous.cause == began.cause || began.kind == SUBTASK)
            },
        );
        if began.main && !continues_fan_out {
            return began.id;
        }
        previous.map_or(0, |previous| previous.phase)
    }

    /// `None` if a snapshot has freed the call.
    fn add(&mut self, event: &Event, row: &Arc<Row>, is_saved: bool) -> Option<()> {
        match event {
            Event::Call(began) => self.add_call(began, row, is_saved),
            Event::Patch { name, after } => self.patches.extend([(name.clone(), *after)]),
            Event::Mark { last, version } => {
                (self.last, self.version) = (self.last.max(*last), version.clone())
            }
            Event::Row { id } => self.records.get_mut(id)?.rows.push(row.clone()),
            Event::End(ended) => {
                self.records.get_mut(&ended.id)?.ended = Some(*ended);
                self.last = self.last.max(ended.at);
            }
            Event::Drop(dropped) => self.records.get_mut(&dropped.id)?.dropped = Some(*dropped),
            Event::Void {
                id,
                is_final: false,
            } => self.void(*id)?,
            Event::Void { id, .. } if row.number == self.retried_at => {
                self.void(*id)?;
                self.unwritten.push(Event::Void {
                    id: *id,
                    is_final: false,
                });
            }
            Event::Void { .. } => {}
        }
        Some(())
    }

    /// Later calls may have depended on the error, for example for a semaphore. So no outcome waits for them.
    fn void(&mut self, id: i64) -> Option<()> {
        let record = self.records.get_mut(&id)?;
        record.voided_drop = record.dropped.take();
        let dropped_at = record.voided_drop.map(|dropped| dropped.after);
        let position = dropped_at
            .or(record.ended.map(|ended| ended.at))
            .unwrap_or(self.last + 1);
        record.voided_end = record.ended.take_if(|ended| ended.error);
        record.was_voided = true;
        record.voided_at = self.last + 1;
        // A fan-out can void thousands of errors at once, so no record is visited twice.
        let (voided_id, voided_position) = self.voided;
        let covered_id = if position >= voided_position {
            voided_id.max(id)
        } else {
            id
        };
        for (_, later) in self.records.range_mut(covered_id + 1..) {
            if later.began.after >= position {
                (later.is_required, later.is_after_void) = (false, true);
            }
        }
        self.voided = (*self.records.keys().next_back()?, position);
        Some(())
    }

    /// A row of format 1. Its number serves as id and as position.
    fn add_unordered(&mut self, row: &Arc<Row>, is_saved: bool) {
        let kind = match &*row.kind {
            FAILURE => STEP,
            WAIT => SIGNAL,
            kind @ (STEP | SLEEP | SIGNAL | ANSWER | SUBTASK | RESULT | CLEANUP) => kind,
            _ => return,
        };
        let identity = ([kind, &row.name, &row.key].map(String::from), is_saved);
        let id = *self
            .open_by_key
            .entry(identity.clone())
            .or_insert(row.number);
        let new = || Record {
            began: Began::of(kind, row),
            is_by_name: true,
            is_saved,
            ..Record::default()
        };
        let record = self.records.entry(id).or_insert_with(new);
        record.rows.push(row.clone());
        self.last = self.last.max(row.number);
        let error = if row.kind == FAILURE {
            row.reference == LAST_TRY
        } else {
            !row.error.is_empty()
        };
        let is_outcome = if error {
            row.number > self.retried_at
        } else {
            ![FAILURE, WAIT, SLEEP].contains(&&*row.kind)
        };
        if is_outcome {
            record.ended = Some(Ended {
                id,
                at: row.number,
                error,
                is_final: error,
            });
            self.open_by_key.remove(&identity);
        }
    }
}

/// An operator has let a call run in place of this record. No outcome waits for it.
fn retire_replaced(record: &mut Record, new: &Began) {
    let old = &record.began;
    let captured = if new.captured.is_empty() {
        &new.hint
    } else {
        &new.captured
    };
    record.is_superseded = (&old.name, old.cause, old.input())
        == (&new.name, new.cause, new.input())
        && record.captured() == captured;
    (record.is_retired, record.is_required) = (true, false);
}
