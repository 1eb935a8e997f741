//! The state machine of one run: calls and outcomes in, "execute" and "deliver" out. No IO, and no clock.
//!
//! sdk/conformance/vectors/replay.json has the scenarios of all clients.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::take;
use std::sync::Arc;

use super::journal::{Began, Dropped, Ended, Event, Journal, Record};
use super::matching::{Call, CallId, Difference, Key, Matcher, Mismatch, OrPause};
use crate::rows::{Row, SLEEP, STEP};

const FIRST_STALL_MS: u64 = 1000; // for code outside steps that was quick in the first run
const NEXT_STALL_MS: u64 = 20; // the order is lost already

#[derive(Default)]
pub(crate) struct Machine {
    pub matcher: Matcher,
    /// The client takes them.
    pub warnings: Vec<Mismatch>,
    /// The field `order` of the next row. The client takes them, and stores its rows in this order.
    pub events: Vec<Event>,
    /// The highest one that the function has received.
    pub position: i64,
    /// Neither delivered nor dropped.
    pub open: BTreeSet<CallId>,
    pub calls: BTreeMap<CallId, Call>,
    /// Each warning pauses.
    pub is_strict: bool,
    pub version: String,
    last: i64,
    held: BTreeSet<CallId>,               // without a record
    unstarted: Vec<CallId>,               // with a record, but without an outcome
    undropped: BTreeMap<CallId, Dropped>, // the first run has canceled them
    outcomes: BTreeMap<i64, CallId>,      // by position
    unstored: BTreeSet<CallId>,
    errors: Vec<(CallId, CallId)>, // errors and cancellations, each with the latest call before it
    expected: BTreeSet<(i64, i64)>, // `after` and id of the required records that no call has claimed
    last_after: i64,
    has_stalled: bool,
    blind: HashMap<Key, CallId>,
    patches: BTreeMap<String, bool>,
}

impl Machine {
    pub fn new(mut journal: Journal, is_strict: bool, version: &str) -> Self {
        let required = journal.records.values().filter(|record| record.is_required);
        let mut machine = Self {
            expected: required
                .map(|record| (record.began.after, record.began.id))
                .collect(),
            last_after: journal
                .records
                .values()
                .map(|record| record.began.after)
                .max()
                .unwrap_or_default(),
            events: take(&mut journal.unwritten),
            last: journal.last,
            matcher: Matcher::new(journal),
            is_strict,
            version: version.into(),
            ..Self::default()
        };
        if version != machine.journal().version {
            machine.mark();
        }
        machine
    }

    pub fn journal(&self) -> &Journal {
        &self.matcher.journal
    }

    /// `None` while the call is held, and after a snapshot has replaced it.
    pub fn record(&self, call: CallId) -> Option<&Record> {
        self.journal().records.get(&self.calls.get(&call)?.record?)
    }

    pub fn record_mut(&mut self, call: CallId) -> Option<&mut Record> {
        self.matcher
            .journal
            .records
            .get_mut(&self.calls.get(&call)?.record?)
    }

    // --- From the function ------------------------------------------------------------------------------------------

    pub fn call(&mut self, id: CallId, mut call: Call) -> OrPause {
        self.matcher.count(&mut call);
        let record = self.matcher.exact(&call)?;
        self.calls.insert(id, call);
        self.open.insert(id);
        self.held.insert(id);
        self.claim(id, record)?;
        let call = &self.calls[&id];
        if !call.blind || call.began.kind == SLEEP {
            return Ok(());
        }
        let twin = *self
            .blind
            .entry(self.matcher.identity(&call.began))
            .or_insert(id);
        if twin == id || call.began.late_ms == 0 || call.began.main {
            return Ok(());
        }
        match self
            .record(twin)
            .filter(|record| record.began.id <= self.journal().last && !record.is_by_name)
        {
            None => self.warn(Difference::Ambiguous.between(None, Some(call))),
            recorded => Err(Difference::Ambiguous.between(recorded, Some(call))),
        }
    }

    /// The function cancels a call. `late_ms` is not 0 if no outcome has caused this: the age of the run.
    pub fn drop(&mut self, call: CallId, late_ms: u64) -> OrPause {
        self.open.remove(&call);
        self.held.remove(&call);
        self.undropped.remove(&call);
        self.unstarted.retain(|each| *each != call);
        self.outcomes.retain(|_, each| *each != call);
        let Some(id) = self.record(call).map(|record| record.began.id) else {
            return Ok(());
        };
        self.on_error(call);
        let record = self.matcher.journal.record_mut(id);
        if record.dropped.is_some() {
            return Ok(());
        }
        if record.is_required
            && record
                .ended
                .is_some_and(|ended| ended.at <= self.last_after)
        {
            return Err(Difference::Canceled.between(Some(record), self.calls.get(&call)));
        }
        self.events
            .push(Event::Drop(*record.dropped.insert(Dropped {
                id,
                after: self.position,
                late_ms,
            })));
        Ok(())
    }

    fn on_error(&mut self, call: CallId) {
        self.errors
            .push((call, *self.calls.keys().next_back().unwrap_or(&call)));
    }

    /// False if the task has passed this point without the marker.
    pub fn patched(&mut self, name: &str) -> bool {
        if !self.patches.contains_key(name) {
            let is_recorded = self.journal().patches.contains_key(name);
            self.patches
                .insert(name.into(), is_recorded || !self.is_behind());
            if self.patches[name] && !is_recorded {
                self.events.push(Event::Patch {
                    name: name.into(),
                    after: self.position,
                });
            }
        }
        self.patches[name]
    }

    /// Whether an earlier run has come further.
    pub fn is_behind(&self) -> bool {
        let is_passed = |record: &Record| {
            record.is_claimed || (record.is_saved && self.matcher.has_read_snapshot)
        };
        let mut records = self.journal().records.values().rev();
        self.position <= self.journal().last
            && records.any(|record| record.began.after >= self.position && !is_passed(record))
    }

    /// A framework continues from its own checkpoint, and skips calls. This client has no adapter for one.
    #[cfg(test)]
    pub fn ignore_order(&mut self) {
        for record in self.matcher.journal.records.values_mut() {
            record.is_required = false;
            record.is_by_name |= !record.is_claimed && !record.is_saved;
        }
        self.expected.clear();
        self.matcher.index();
    }

    // --- From the work of a call ------------------------------------------------------------------------------------

    /// This row, which is the next one, belongs to the call.
    pub fn wrote(&mut self, call: CallId, row: Arc<Row>) {
        let Some(record) = self.record_mut(call) else {
            return;
        };
        let id = record.began.id;
        record.rows.push(row);
        self.events.push(Event::Row { id });
    }

    /// A call has its outcome. This one and all later ones wait for `stored`.
    pub fn end(&mut self, call: CallId, error: bool, is_final: bool) {
        let at = self.last + 1;
        let Some(record) = self.record_mut(call) else {
            return;
        };
        let ended = *record.ended.insert(Ended {
            id: record.began.id,
            at,
            error,
            is_final,
        });
        self.last = at;
        self.events.push(Event::End(ended));
        if self.open.contains(&call) {
            self.unstored.insert(call);
            self.outcomes.insert(at, call);
        }
    }

    pub fn stored(&mut self, call: CallId) {
        self.unstored.remove(&call);
    }

    // --- Decisions --------------------------------------------------------------------------------------------------

    /// The calls whose work begins now. Nothing begins before the journal is used up.
    pub fn next_executions(&mut self) -> Vec<CallId> {
        let is_replaying = self
            .next_outcome()
            .is_some_and(|position| position <= self.journal().last);
        if is_replaying || self.missing().is_some() || !self.undropped.is_empty() {
            return Vec::new();
        }
        for call in self.held.clone() {
            if !self.matcher.has_rivals(&self.calls[&call]) {
                self.begin(call);
            }
        }
        take(&mut self.unstarted)
    }

    /// The call that gets its outcome now. The function must have reacted to the previous one.
    pub fn next_delivery(&mut self) -> OrPause<Option<CallId>> {
        self.claim_in_sequence()?;
        let Some((&position, &call)) = self.outcomes.first_key_value() else {
            return Ok(None);
        };
        if self.is_blocked(position) || self.unstored.contains(&call) {
            return Ok(None);
        }
        self.outcomes.pop_first();
        self.position = self.position.max(position);
        self.open.remove(&call);
        self.calls
            .entry(call)
            .and_modify(|call| call.is_delivered = true);
        if self.error_of(call).is_some() {
            self.on_error(call);
        }
        Ok(Some(call))
    }

    pub fn claim_in_sequence(&mut self) -> OrPause {
        for call in Vec::from_iter(
            self.held
                .iter()
                .copied()
                .filter(|call| self.calls[call].began.main),
        ) {
            self.claim(call, self.matcher.in_sequence(&self.calls[&call]))?;
        }
        Ok(())
    }

    /// If there is nothing to execute or deliver: the silence after which the client calls `stall`. `None`: never.
    pub fn patience_ms(&self) -> Option<u64> {
        let has_waiting = self.held.len() + self.unstarted.len() + self.undropped.len() > 0;
        let is_stuck = has_waiting || (self.next_outcome().is_some() && self.missing().is_some());
        is_stuck.then(|| {
            2 * self.late_ms()
                + if self.has_stalled {
                    NEXT_STALL_MS
                } else {
                    FIRST_STALL_MS
                }
        })
    }

    /// How long the first run has needed for the calls and cancellations that are due.
    fn late_ms(&self) -> u64 {
        let drops = self
            .undropped
            .values()
            .filter(|each| each.after <= self.position)
            .map(|each| each.late_ms);
        let calls = self
            .expected
            .range(..(self.position + 1, 0))
            .map(|(_, id)| self.journal().records[id].began.late_ms);
        drops.chain(calls).max().unwrap_or_default()
    }

    /// The expected call does not come. `hidden`: whether a branch waits for a lock or a queue; `None` if that is unknown.
    pub fn stall(&mut self, hidden: Option<bool>) -> OrPause {
        self.has_stalled = true;
        for (name, after) in &self.journal().patches {
            if !self.patches.contains_key(name) && *after == self.position {
                return Err(Difference::Patch
                    .between(
                        self.missing(),
                        self.held.first().map(|call| &self.calls[call]),
                    )
                    .because(name));
            }
        }
        let position = self.next_outcome();
        // Where timing counts, the other branches first get their outcomes, and claim their own records.
        let is_others_turn =
            self.journal().is_timed && position.is_some_and(|position| self.is_blocked(position));
        if !is_others_turn && self.claim_similar(hidden)? {
            return Ok(());
        }
        let has_skipped = self.skip_expected(position.unwrap_or(self.last + 1))?;
        while let (None, Some(&call)) = (position, self.held.first()) {
            self.matcher.on_new(&self.calls[&call]);
            self.begin(call);
        }
        match self.undropped.keys().next() {
            Some(call) if !has_skipped => {
                Err(Difference::Canceled.between(self.record(*call), None))
            }
            _ => Ok(()),
        }
    }

    /// The first call that the function must still make.
    pub fn missing(&self) -> Option<&Record> {
        self.expected
            .first()
            .map(|(_, id)| &self.journal().records[id])
    }

    fn next_outcome(&self) -> Option<i64> {
        self.outcomes.keys().next().copied()
    }

    /// Whether a call or a cancellation that has preceded this outcome is missing.
    fn is_blocked(&self, position: i64) -> bool {
        let lacks_call = self
            .missing()
            .is_some_and(|record| record.began.after < position);
        position > self.journal().last_saved
            && (lacks_call || self.undropped.values().any(|each| each.after < position))
    }

    fn claim_similar(&mut self, hidden: Option<bool>) -> OrPause<bool> {
        let held = self.held.clone();
        for call in &held {
            let record = self.matcher.same_input(&self.calls[call], hidden)?;
            self.claim(*call, record)?;
        }
        if self.held.len() == held.len() {
            for call in &held {
                let peers = self.held.iter().map(|each| &self.calls[each]);
                self.claim(
                    *call,
                    self.matcher
                        .similar(&self.calls[call], peers, self.position, hidden)?,
                )?;
            }
        }
        Ok(self.held.len() < held.len())
    }

    fn skip_expected(&mut self, position: i64) -> OrPause<bool> {
        let Some(first) = self
            .missing()
            .filter(|record| record.began.after < position)
        else {
            return Ok(false);
        };
        let actual = self
            .held
            .first()
            .or(self.open.first())
            .map(|call| &self.calls[call]);
        let difference = if self.held.is_empty() {
            Difference::Missing
        } else {
            Difference::Added
        };
        self.warn(difference.between(Some(first), actual))?;
        while let Some(&(_, id)) = self.expected.first().filter(|(after, _)| *after < position) {
            self.expected.pop_first();
            self.matcher.journal.record_mut(id).is_required = false;
        }
        Ok(true)
    }

    fn claim(&mut self, call: CallId, id: Option<i64>) -> OrPause {
        let Some(id) = id else { return Ok(()) };
        let (record, actual) = (&self.journal().records[&id], &self.calls[&call]);
        if record.began.input() != actual.input && !actual.keyed {
            self.warn(Difference::Changed.between(Some(record), Some(actual)))?;
            self.matcher.on_changed(id);
        }
        self.matcher.claim(id);
        self.held.remove(&call);
        self.calls
            .entry(call)
            .and_modify(|call| call.record = Some(id));
        let record = &self.matcher.journal.records[&id];
        self.expected.remove(&(record.began.after, id));
        match (record.dropped, record.ended) {
            (Some(dropped), _) if !record.is_by_name && !record.began.optional => {
                self.undropped.extend([(call, dropped)])
            }
            (_, Some(ended)) => self.outcomes.extend([(ended.at, call)]),
            _ => self.unstarted.push(call),
        }
        Ok(())
    }

    fn begin(&mut self, id: CallId) {
        let call = self.calls.entry(id).or_default();
        self.matcher.make_unique(call);
        self.last += 1;
        call.record = Some(self.last);
        let began = Began {
            id: self.last,
            after: self.position,
            ..call.began.clone()
        };
        self.events.push(Event::Call(began.clone()));
        self.matcher.journal.records.insert(
            self.last,
            Record {
                began,
                is_claimed: true,
                ..Record::default()
            },
        );
        self.held.remove(&id);
        self.unstarted.push(id);
    }

    pub fn warn(&mut self, mismatch: Box<Mismatch>) -> OrPause {
        if self.is_strict {
            return Err(mismatch);
        }
        self.warnings.push(*mismatch);
        Ok(())
    }

    // --- Snapshots, and the end of the function ---------------------------------------------------------------------

    /// Before a snapshot: the next row has what must outlast the earlier ones.
    pub fn mark(&mut self) {
        self.events.push(Event::Mark {
            last: self.last,
            version: self.version.clone(),
        });
        let taken = self.patches.iter().filter(|(_, is_new)| **is_new);
        self.events.extend(taken.map(|(name, _)| Event::Patch {
            name: name.clone(),
            after: 0,
        }));
    }

    /// Directly after that row is made: continue like a run that starts from the snapshot.
    pub fn saved(&mut self) {
        let mut journal = Journal::default();
        journal.last_saved = self.last;
        self.calls.retain(|call, _| self.open.contains(call));
        for record in self
            .calls
            .values()
            .filter_map(|call| self.matcher.journal.records.remove(&call.record?))
        {
            self.events.push(Event::Call(Began {
                after: 0,
                cause: 0,
                optional: true,
                ..record.began.clone()
            }));
            journal.records.insert(
                record.began.id,
                Record {
                    is_saved: false,
                    ..record
                },
            );
        }
        // After an added step, a function that ignores its snapshot has not passed all recorded calls yet.
        for (id, record) in take(&mut self.matcher.journal.records) {
            if !record.is_claimed && !self.matcher.has_read_snapshot {
                journal.records.insert(
                    id,
                    Record {
                        is_saved: true,
                        is_required: false,
                        ..record
                    },
                );
            }
        }
        self.matcher = Matcher::new(journal);
        self.patches.retain(|_, is_new| *is_new);
        self.expected.clear();
        self.errors.clear();
        self.restart_counts();
    }

    /// The function passes a snapshot.
    pub fn restart_counts(&mut self) {
        self.matcher.restart_counts();
        self.blind.clear();
    }

    /// The function has returned a result.
    pub fn complete(&mut self) -> OrPause {
        let mut passed_over = self
            .matcher
            .passed_over
            .iter()
            .map(|id| &self.journal().records[id]);
        if let Some(record) =
            passed_over.find(|record| !record.is_claimed && record.ended.is_some())
        {
            return Err(Difference::Ambiguous.between(Some(record), None));
        }
        match self.missing().or_else(|| self.lost_reaction()) {
            None => Ok(()),
            missing => self.warn(Difference::Missing.between(missing, None)),
        }
    }

    /// A step that only an error has caused, such as a refund, although the failed call has run again.
    fn lost_reaction(&self) -> Option<&Record> {
        let mut lost = self
            .journal()
            .records
            .values()
            .filter(|each| each.is_after_void && !each.is_claimed && !each.is_saved);
        lost.find(|each| each.began.kind == STEP && each.ended.is_some() && !each.began.optional)
    }

    /// The function has returned an error, which comes from the errors of `causes`. Returns the calls that run again.
    pub fn fail(&mut self, causes: &[CallId]) -> Vec<CallId> {
        if self.missing().is_some() {
            return Vec::new();
        }
        let unhandled = self
            .errors
            .iter()
            .filter(|(call, latest)| !self.is_handled(*call, *latest, causes));
        let mut again = Vec::from_iter(unhandled.map(|(call, _)| *call));
        // An error cancels the other branches of its group. If it runs again, so do they.
        let first = again
            .iter()
            .filter_map(|call| Some(self.error_of(*call)?.at))
            .min()
            .unwrap_or(self.last + 1);
        for (call, _) in &self.errors {
            let dropped = self.record(*call).and_then(|record| record.dropped);
            if dropped.is_some_and(|dropped| dropped.after >= first) && !again.contains(call) {
                again.push(*call);
            }
        }
        again.extend(
            self.open
                .iter()
                .filter(|call| self.error_of(**call).is_some()),
        );
        for call in &again {
            let is_final = self.error_of(*call).is_some_and(|ended| ended.is_final);
            self.events.extend(
                self.calls[call]
                    .record
                    .map(|id| Event::Void { id, is_final }),
            );
        }
        again
    }

    fn error_of(&self, call: CallId) -> Option<Ended> {
        self.record(call)?.error()
    }

    fn is_handled(&self, call: CallId, latest: CallId, causes: &[CallId]) -> bool {
        let mut later = self.calls.range(latest + 1..).map(|(_, each)| each);
        if !causes.is_empty() && !causes.contains(&call) {
            return later.next().is_some();
        }
        later.any(|each| {
            (each.joins || each.follows == Some(call)) && (each.is_delivered || causes.is_empty())
        })
    }
}
