//! The state machine of one run: calls and outcomes in, "execute" and "deliver" out. No IO, and no clock.
//!
//! sdk/conformance/vectors/replay.json has the scenarios of all clients.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::{replace, take};
use std::sync::Arc;

use super::calls::{Call, CallId, Difference, Mismatch, OrPause};
use super::index::Key;
use super::journal::{Began, Dropped, Ended, Event, Journal, Record};
use super::matching::{Matcher, Pair, Stall};
use super::repairs::{Repair, Repairs, token_for};
use super::retries::Failure;
use crate::rows::{Row, STEP};

const FIRST_STALL_MS: u64 = 1000; // for code outside steps that was quick in the first run
const NEXT_STALL_MS: u64 = 20; // the order is lost already

/// One run against one journal.
///
/// A call is *held* until it has a record. It takes an equal one at once, one at its position when
/// the function has settled, and any other only at a stall. Or it passes the gate, and gets a new
/// one. It is *open* until the function has received its outcome, or has canceled it.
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
    /// The held calls whose position is not tried yet. The client can still mark them `shuffled`.
    pub unplaced: BTreeSet<CallId>,
    /// Each warning pauses.
    pub is_strict: bool,
    /// The records can be those of another input of the task.
    pub has_corrected_input: bool,
    pub version: String,
    last: i64,
    held: BTreeSet<CallId>,               // without a record
    unstarted: Vec<CallId>,               // with a record, but without an outcome
    undropped: BTreeMap<CallId, Dropped>, // the first run has canceled them
    outcomes: BTreeMap<i64, CallId>,      // by position
    unstored: BTreeSet<CallId>,
    /// By topic: the calls that were dropped while they were held.
    canceled: HashMap<Key, BTreeSet<CallId>>,
    pub(super) failures: Vec<Failure>,
    expected: BTreeSet<(i64, i64)>, // `after` and id of the required records that no call has claimed
    last_after: i64,
    has_stalled: bool,
    repairs: Repairs,
    /// The lowest id of a record in whose place an operator has let a call run.
    first_replaced_id: i64,
    patches: BTreeMap<String, bool>,
    /// The finished records whose equal calls were canceled while they were held.
    withheld: Vec<i64>,
}

impl Machine {
    pub fn new(mut journal: Journal, is_strict: bool, version: &str) -> Self {
        let required = journal.records.values().filter(|record| record.is_required);
        let replaced_ids = journal.records.values().map(|record| record.began.replaces);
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
            repairs: Repairs::new(&journal.repairs),
            first_replaced_id: replaced_ids
                .filter(|id| *id != 0)
                .min()
                .unwrap_or(journal.last + 1),
            events: take(&mut journal.unwritten),
            last: journal.last,
            matcher: Matcher::new(journal),
            is_strict,
            version: version.into(),
            ..Self::default()
        };
        machine.forget_retired();
        if version != machine.journal().version {
            machine.mark();
        }
        machine
    }

    pub fn journal(&self) -> &Journal {
        &self.matcher.index.journal
    }

    /// `None` while the call is held, and after a snapshot has replaced it.
    pub fn record(&self, call: CallId) -> Option<&Record> {
        self.journal().records.get(&self.calls.get(&call)?.record?)
    }

    pub fn record_mut(&mut self, call: CallId) -> Option<&mut Record> {
        self.matcher
            .index
            .journal
            .records
            .get_mut(&self.calls.get(&call)?.record?)
    }

    // --- From the function ------------------------------------------------------------------------------------------

    pub fn call(&mut self, id: CallId, mut call: Call) -> OrPause {
        self.matcher.on_call(id, &mut call);
        self.calls.insert(id, call);
        self.open.insert(id);
        self.held.insert(id);
        let call = &self.calls[&id];
        if let Some(record) = self.matcher.equal(call) {
            let is_twin_to_run = call.unseen
                && !call.keyed
                && self.repairs.find(call, record, true) == Some(Repair::Run);
            match is_twin_to_run {
                true => self.run_instead(id, record.began.id)?,
                false => self.claim(id, record.began.id),
            }
            return Ok(());
        }
        self.check_not_taken(self.matcher.usurper(call, &self.calls))?;
        if self.take_displaced(id)? {
            return Ok(());
        }
        let call = &self.calls[&id];
        if self.matcher.index.unclaimed_count > 0 {
            self.unplaced.insert(id);
        }
        let would_pause_replay = call.began.twin && call.began.timed && call.args.is_empty();
        if would_pause_replay && self.matcher.index.is_empty() {
            self.warn(Difference::Ambiguous.between(None, Some(call)))?;
        }
        Ok(())
    }

    /// A spawned task, IO or a timer has woken a branch while others exist: lockstep ends.
    pub fn on_timing(&mut self) {
        self.matcher.lockstep.leave();
    }

    /// The function cancels a call. `late_ms` is not 0 if no outcome has caused this: the age of the run.
    pub fn drop(&mut self, call: CallId, late_ms: u64) -> OrPause {
        self.open.remove(&call);
        let was_held = self.held.remove(&call);
        if was_held {
            let equal = self.matcher.index.identical(&self.calls[&call]);
            let finished = equal.filter(|each| each.ended.is_some() && each.dropped.is_none());
            self.withheld.extend(finished.map(|each| each.began.id));
        }
        if was_held && !self.calls[&call].keyed {
            let topic = self.calls[&call].topic();
            self.canceled.entry(topic).or_default().insert(call);
        }
        self.unplaced.remove(&call);
        self.undropped.remove(&call);
        self.unstarted.retain(|each| *each != call);
        self.outcomes.retain(|_, each| *each != call);
        let Some(id) = self.record(call).map(|record| record.began.id) else {
            return Ok(());
        };
        self.on_error(call);
        let last = self.matcher.index.journal.last;
        let record = self.matcher.index.journal.record_mut(id);
        if record.dropped.is_some() {
            return Ok(());
        }
        // A retry keeps the expiry of a timeout, which then cancels the same calls again.
        // That is right unless another run has come further since.
        let voided_position = record.voided_drop.map(|voided| voided.after);
        let recurs = voided_position == Some(self.position) && last < record.voided_at;
        if record.is_required
            && !recurs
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

    /// Pause if the function goes on without an outcome that this replay has withheld.
    ///
    /// The wait for a twin has let a timeout win, whose fallback would follow a finished step.
    /// The cancellation alone is no reason to pause: an error of a sibling causes one too.
    fn check_withheld(&self) -> OrPause {
        let records = &self.matcher.index.journal.records;
        let mut withheld = self.withheld.iter().filter_map(|id| records.get(id));
        match withheld.find(|record| record.is_required && !record.is_claimed) {
            None => Ok(()),
            record => Err(Difference::Canceled.between(record, None)),
        }
    }

    fn on_error(&mut self, call: CallId) {
        let latest = *self.calls.keys().next_back().unwrap_or(&call);
        self.failures.push(Failure { call, latest });
    }

    /// Whether the task takes the patched code. It does not if it has passed this point without the
    /// marker.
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
            record.is_claimed || (record.is_saved && self.matcher.index.has_read_snapshot)
        };
        let mut records = self.journal().records.values().rev();
        self.position <= self.journal().last
            && records.any(|record| record.began.after >= self.position && !is_passed(record))
    }

    /// A framework continues from its own checkpoint, and skips calls. This client has no adapter for one.
    #[cfg(test)]
    pub fn ignore_order(&mut self) {
        self.expected.clear();
        self.matcher.index.ignore_order();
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
        if !error {
            self.matcher.on_succeeded(ended.id);
            self.forget_retired();
        }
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
    pub fn next_executions(&mut self) -> OrPause<Vec<CallId>> {
        let is_replaying = self
            .next_outcome()
            .is_some_and(|position| position <= self.journal().last);
        if is_replaying || self.missing().is_some() || !self.undropped.is_empty() {
            return Ok(Vec::new());
        }
        for call in self.held.clone() {
            let awaits_position =
                self.unplaced.contains(&call) && self.matcher.index.has_name(&self.calls[&call]);
            if !awaits_position && self.matcher.is_new(&self.calls[&call]) {
                self.begin(call, None)?;
            }
        }
        Ok(take(&mut self.unstarted))
    }

    /// The call that gets its outcome now. The function must have reacted to the previous one.
    pub fn next_delivery(&mut self) -> OrPause<Option<CallId>> {
        self.take_positions()?;
        let Some((&position, &call)) = self.outcomes.first_key_value() else {
            return Ok(None);
        };
        if self.is_blocked(position) || self.unstored.contains(&call) {
            return Ok(None);
        }
        self.outcomes.pop_first();
        self.position = self.position.max(position);
        self.matcher.on_delivered(&self.calls[&call], position);
        self.open.remove(&call);
        self.calls
            .entry(call)
            .and_modify(|call| call.is_delivered = true);
        if self.error_of(call).is_some() {
            self.on_error(call);
        }
        Ok(Some(call))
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

    /// The expected call does not come. Take the least doubtful way forward, or pause.
    ///
    /// `is_queued`: a branch waits for a semaphore, a lock or a thread, or the client cannot tell.
    pub fn stall(&mut self, is_queued: bool) -> OrPause {
        self.has_stalled = true;
        self.matcher.lockstep.has_limiter |= is_queued;
        self.unplaced.clear();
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
        if self.take_at_stall(position, is_queued)? {
            return Ok(());
        }
        let has_skipped = self.skip_expected(position.unwrap_or(self.last + 1), is_queued)?;
        // The skip can have made a record a blocker, about which an operator has decided.
        if position.is_none() && !self.obey_repairs(is_queued)? {
            self.pass_gate(is_queued)?;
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

    // --- Matching --------------------------------------------------------------------------------

    /// The function has settled: try the positions of its new calls.
    pub fn take_positions(&mut self) -> OrPause {
        let mut calls = take(&mut self.unplaced);
        for id in &calls {
            let call = &self.calls[id];
            if let Some(record) = self
                .matcher
                .index
                .at_place(call)
                .filter(|_| call.began.main)
            {
                self.take_record(*id, record.began.id)?;
            }
        }
        calls.retain(|call| self.held.contains(call));
        self.take_pairs(self.by_position(&calls, None)).map(drop)
    }

    fn by_position(&self, calls: &BTreeSet<CallId>, stall: Option<Stall>) -> Vec<Pair> {
        let calls = Vec::from_iter(calls.iter().map(|id| (*id, &self.calls[id])));
        self.matcher.by_position(&calls, self.position, stall)
    }

    /// The first rule of a stall. It is safe while steps run, because it skips no recorded call.
    pub fn take_equal_records(&mut self) -> OrPause<bool> {
        self.take_each(|matcher, call| matcher.equal_with_cause(call))
    }

    /// Give records to held calls, by the first rule that finds any. Returns whether one has.
    fn take_at_stall(&mut self, position: Option<i64>, is_queued: bool) -> OrPause<bool> {
        let stall = if is_queued {
            Stall::Queued
        } else {
            Stall::Free
        };
        let has_taken = self.take_equal_records()?
            || self.take_each(|matcher, call| matcher.index.at_place(call))?
            || self.take_pairs(self.by_position(&self.held, Some(stall)))?
            || self.obey_repairs(is_queued)?;
        if has_taken {
            return Ok(true);
        }
        // Out of lockstep, the other branches first get their outcomes, and claim their records.
        if self.matcher.lockstep.is_timed
            && position.is_some_and(|position| self.is_blocked(position))
        {
            return Ok(false);
        }
        let held = Vec::from_iter(self.held.iter().map(|id| &self.calls[id]));
        let contested = self.matcher.contested(&held);
        let in_order = self.matcher.claimed_in_order(&held);
        let open = self.open.iter().map(|id| &self.calls[id]);
        let waits = self.matcher.newest_waits(open);
        self.take_each(|matcher, call| {
            let is_contested = contested.contains(&call.identity(None));
            matcher.equal_elsewhere(call, &in_order, &waits, is_queued, is_contested)
        })
    }

    fn take_each(
        &mut self,
        find: impl for<'a> Fn(&'a Matcher, &Call) -> Option<&'a Record>,
    ) -> OrPause<bool> {
        let count = self.held.len();
        for call in self.held.clone() {
            if let Some(record) = find(&self.matcher, &self.calls[&call]) {
                self.take_record(call, record.began.id)?;
            }
        }
        Ok(self.held.len() < count)
    }

    fn take_pairs(&mut self, pairs: Vec<Pair>) -> OrPause<bool> {
        let count = self.held.len();
        for (call, record) in pairs {
            if !self.matcher.index.record(record).is_claimed {
                self.take_record(call, record)?;
            }
        }
        Ok(self.held.len() < count)
    }

    /// A rule has paired a call with a record that is not equal in everything.
    fn take_record(&mut self, id: CallId, record_id: i64) -> OrPause {
        let (call, record) = (&self.calls[&id], self.matcher.index.record(record_id));
        let repair = self.repairs.find(call, record, true);
        if repair == Some(Repair::Run) {
            return self.run_instead(id, record_id);
        }
        let has_other_input =
            record.began.input() != call.input && !(call.keyed && record.is_keyed());
        if has_other_input && repair.is_none() && !call.differing_arguments(record).is_empty() {
            self.warn(Difference::Changed.to_decide(record, call))?;
        }
        self.claim(id, record_id);
        Ok(())
    }

    /// Pause for a call that can own a displaced record. Returns whether it has got that record.
    ///
    /// `run` has said that another call does not own the record, and not that nobody does. A call
    /// is checked again before it begins, because a sibling can displace its record meanwhile.
    fn take_displaced(&mut self, id: CallId) -> OrPause<bool> {
        let call = &self.calls[&id];
        let borrower = self.matcher.worse_borrower(call, &self.calls);
        self.check_not_taken(borrower)?;
        let Some(record) = self.matcher.retired_for_another(call, &self.calls) else {
            return Ok(false);
        };
        match self.repairs.find(call, record, true) {
            Some(Repair::Accept) => {
                let record_id = record.began.id;
                self.claim(id, record_id);
                Ok(true)
            }
            Some(Repair::Run) => Ok(false),
            None => Err(Matcher::mismatch(call, record)),
        }
    }

    /// Pause for a call that has a foreign record, unless an operator has accepted that.
    fn check_not_taken(&self, usurper: Option<&Call>) -> OrPause {
        let Some((call, id)) = usurper.and_then(|call| Some((call, call.record?))) else {
            return Ok(());
        };
        let record = self.matcher.index.record(id);
        match self.repairs.find(call, record, true) {
            Some(Repair::Accept) => Ok(()),
            _ => Err(Difference::Taken.to_decide(record, call)),
        }
    }

    /// Apply what an operator has decided about the calls that would pause the task.
    fn obey_repairs(&mut self, is_queued: bool) -> OrPause<bool> {
        if self.repairs.is_empty() {
            return Ok(false);
        }
        let count = self.held.len();
        for id in self.held.clone() {
            let call = &self.calls[&id];
            let Some(record) = self.matcher.blocker(call) else {
                continue;
            };
            let record_id = record.began.id;
            let is_certain = self.is_only_claimant(call, record, is_queued);
            match self.repairs.find(call, record, is_certain) {
                Some(Repair::Accept) => self.claim(id, record_id),
                Some(Repair::Run) => self.run_instead(id, record_id)?,
                None => {}
            }
        }
        Ok(self.held.len() < count)
    }

    /// Whether nothing suggests that the blocker of a call belongs to a queued branch.
    fn is_only_claimant(&self, call: &Call, record: &Record, is_queued: bool) -> bool {
        let singled_out = self.matcher.index.peers(call).singled_out(call);
        call.in_sequence() || singled_out.contains(&record.began.id) || !is_queued
    }

    /// Whether a skip would pass over the outcome of this call, which a release has changed.
    ///
    /// Later outcomes would then win the races that this call has won in the first run. The record
    /// of a renamed step could also go to a later call that still has the old name.
    fn would_overtake(&self, call: &Call, record: &Record, position: i64, is_queued: bool) -> bool {
        if record.ended.is_none() || record.is_after_void || record.began.after >= position {
            return false;
        }
        let is_only_claimant = self.is_only_claimant(call, record, is_queued);
        if record.began.name != call.began.name {
            // Out of lockstep, a semaphore can have admitted another item with a name of its own.
            return is_only_claimant || self.matcher.lockstep.holds_for(call, record);
        }
        is_only_claimant && !call.differing_arguments(record).is_empty()
    }

    /// Stop waiting for the calls before this position. Their records stay available.
    fn skip_expected(&mut self, position: i64, is_queued: bool) -> OrPause<bool> {
        let Some(first) = self
            .missing()
            .filter(|record| record.began.after < position)
        else {
            return Ok(false);
        };
        self.check_withheld()?;
        let blocked = self.blocked();
        let overtakes = blocked
            .iter()
            .any(|(call, record)| self.would_overtake(call, record, position, is_queued));
        if (self.is_strict || overtakes)
            && let Some(&(call, record)) = blocked.first()
        {
            return Err(Matcher::mismatch(call, record)); // an operator can decide this one
        }
        let is_of_branch = !first.began.main;
        // A call that has run in place of a record cannot give its outcome in the recorded order.
        if first.began.after < self.first_replaced_id {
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
        }
        self.matcher.lockstep.on_diverged();
        self.matcher.has_abandoned_records |= !is_queued;
        if is_queued && is_of_branch {
            self.matcher.lockstep.leave();
        }
        while let Some(&(_, id)) = self.expected.first().filter(|(after, _)| *after < position) {
            self.check_not_taken(
                self.matcher
                    .misplaced_twin(self.matcher.index.record(id), &self.calls),
            )?;
            self.expected.pop_first();
            let record = self.matcher.index.journal.record_mut(id);
            (record.is_required, record.is_skipped) = (false, true);
        }
        Ok(true)
    }

    /// The held calls that an unclaimed record blocks, each with that record.
    fn blocked(&self) -> Vec<(&Call, &Record)> {
        let held = self.held.iter().map(|call| &self.calls[call]);
        held.filter_map(|call| Some((call, self.matcher.blocker(call)?)))
            .collect()
    }

    /// No outcome is left to deliver. Begin the new calls, or pause.
    ///
    /// The owner of a blocking record may wait for a step that holds a semaphore, or runs again.
    /// Then the other calls go first, and the task pauses only if that does not help.
    fn pass_gate(&mut self, is_queued: bool) -> OrPause {
        let mut pause = None;
        if let Some(&(call, record)) = self.blocked().first() {
            let mismatch = Matcher::mismatch(call, record);
            if !is_queued && !record.is_after_void {
                return Err(mismatch);
            }
            pause = Some(mismatch);
        }
        for call in self.held.clone() {
            if self.matcher.blocker(&self.calls[&call]).is_none() {
                self.begin(call, None)?;
            }
        }
        let is_running_step = |record: &Record| {
            record.began.kind == STEP && record.ended.is_none() && record.dropped.is_none()
        };
        let has_work = !self.unstarted.is_empty()
            || self
                .open
                .iter()
                .filter(|call| !self.calls[*call].is_decision)
                .filter_map(|call| self.record(*call))
                .any(is_running_step);
        pause.filter(|_| !has_work).map_or(Ok(()), Err)
    }

    fn claim(&mut self, call: CallId, id: i64) {
        self.matcher.on_claimed(call, &self.calls[&call], id);
        self.release(call, id);
        let record = self.matcher.index.record(id);
        self.expected.remove(&(record.began.after, id));
        match (record.dropped, record.ended) {
            (Some(dropped), _) if !record.is_by_name && !record.began.optional => {
                self.undropped.extend([(call, dropped)])
            }
            (_, Some(ended)) => self.outcomes.extend([(ended.at, call)]),
            _ => self.unstarted.push(call),
        }
    }

    fn run_instead(&mut self, call: CallId, id: i64) -> OrPause {
        if self.take_displaced(call)? {
            return Ok(());
        }
        self.matcher.on_replaced(call, &self.calls[&call], id);
        self.forget_retired();
        self.first_replaced_id = self.first_replaced_id.min(id);
        self.begin(call, Some(id))
    }

    /// The call is new, and gets a record.
    fn begin(&mut self, id: CallId, replaced: Option<i64>) -> OrPause {
        if replaced.is_none() && self.take_displaced(id)? {
            return Ok(());
        }
        self.record_canceled_before(id);
        let mut began = self.new_record(id);
        if let Some(replaced) = replaced {
            began.replaces = replaced;
            began.repair = token_for(&self.calls[&id], self.matcher.index.record(replaced));
        }
        self.events.push(Event::Call(began.clone().into()));
        let record = Record {
            began,
            is_claimed: true,
            ..Record::default()
        };
        self.matcher.index.journal.records.insert(self.last, record);
        self.release(id, self.last);
        self.unstarted.push(id);
        Ok(())
    }

    /// Give records to the earlier calls with this name that were dropped without one.
    ///
    /// A replay makes them again, and they would take the record of this call. Their own records
    /// are optional, because no stored outcome has depended on them.
    fn record_canceled_before(&mut self, id: CallId) {
        let Some(canceled) = self.canceled.get_mut(&self.calls[&id].topic()) else {
            return;
        };
        let later = canceled.split_off(&id);
        for earlier in replace(canceled, later) {
            if self.matcher.is_new(&self.calls[&earlier]) {
                let mut began = self.new_record(earlier);
                began.optional = true;
                self.events.push(Event::Call(began.into()));
            }
        }
    }

    /// The event that records a new call, with the next id.
    fn new_record(&mut self, id: CallId) -> Began {
        self.matcher
            .keys
            .make_unique(self.calls.entry(id).or_default());
        self.last += 1;
        let call = &self.calls[&id];
        let handled = call
            .follows
            .filter(|_| call.handles)
            .and_then(|failed| self.record(failed));
        let mut began = Began {
            id: self.last,
            after: self.position,
            args: Some(call.args.clone()),
            timed: call.began.timed || (self.matcher.lockstep.is_timed && !call.began.main),
            handles: handled.map_or(0, |record| record.began.id),
            ..call.began.clone()
        };
        if began.scope == 0 {
            began.hint = take(&mut began.captured);
        }
        began
    }

    fn release(&mut self, call: CallId, record: i64) {
        self.calls.entry(call).or_default().record = Some(record);
        self.held.remove(&call);
        self.unplaced.remove(&call);
    }

    /// Stop expecting the records that the matcher has retired.
    fn forget_retired(&mut self) {
        for id in take(&mut self.matcher.index.newly_retired) {
            self.expected
                .remove(&(self.matcher.index.record(id).began.after, id));
        }
    }

    pub fn warn(&mut self, mismatch: Box<Mismatch>) -> OrPause {
        if self.is_strict {
            return Err(mismatch);
        }
        self.warnings.push(*mismatch);
        Ok(())
    }

    // --- Snapshots, and the end of the function ---------------------------------------------------------------------

    /// Adds the events that must outlast the earlier rows to the next row, before a snapshot.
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
            .filter_map(|call| self.matcher.index.journal.records.remove(&call.record?))
        {
            self.events.push(Event::Call(Box::new(Began {
                after: 0,
                cause: 0,
                optional: true,
                ..record.began.clone()
            })));
            journal.records.insert(
                record.began.id,
                Record {
                    is_saved: false,
                    ..record
                },
            );
        }
        // After an added step, a function that ignores its snapshot has not passed all recorded calls yet.
        for (id, record) in take(&mut self.matcher.index.journal.records) {
            if !record.is_claimed && !self.matcher.index.has_read_snapshot {
                journal.records.insert(
                    id,
                    Record {
                        is_saved: true,
                        is_required: false,
                        cause: 0,
                        ..record
                    },
                );
            }
        }
        self.matcher = Matcher::new(journal);
        self.patches.retain(|_, is_new| *is_new);
        self.expected.clear();
        self.failures.clear();
        self.canceled.clear();
        self.restart_counts();
    }

    /// The function passes a snapshot.
    pub fn restart_counts(&mut self) {
        self.matcher.restart_counts();
    }

    /// The function has returned a result.
    pub fn complete(&mut self) -> OrPause {
        self.check_withheld()?;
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
}
