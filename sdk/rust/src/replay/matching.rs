//! The four rules that decide which record belongs to a call.
//!
//! 1. `equal`: a call takes the record with its key, or with its name, arguments and cause.
//! 2. `by_position`: a call with other arguments takes the record at its position, if certain.
//! 3. `blocker`: no call runs as a new one while an unclaimed record could be its own.
//! 4. `mismatch`: otherwise the task pauses.
//!
//! Together they keep one invariant: a record goes only to the call that has made it, and that call
//! never runs again. docs/design/replay.md#matching has the reasons, and the limits.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::calls::{Call, CallId, CallKeys, Difference, Mismatch};
use super::displaced::DisplacedRecords;
use super::index::{By, Key, RecordIndex};
use super::journal::{Journal, Record};
use super::lockstep::Lockstep;
use super::peers::Peers;
use super::successful_retries::SuccessfulRetries;
use crate::rows::{ANSWER, CLEANUP, RESULT, SIGNAL, SLEEP, STEP, SUBTASK};

const WAITS: [&str; 4] = [SLEEP, SIGNAL, ANSWER, RESULT];

/// A call, and the id of a record.
pub(super) type Pair = (CallId, i64);

/// The function has made all calls that it can make without a further outcome.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stall {
    Free,
    /// A branch waits for a semaphore, a lock or a thread.
    Queued,
}

/// Answers the questions of one run. Only the `on_` methods change its state.
#[derive(Default)]
pub(crate) struct Matcher {
    pub index: RecordIndex,
    pub lockstep: Lockstep,
    pub keys: CallKeys,
    /// The replay has skipped records although no branch was queued, so the code has changed.
    pub has_abandoned_records: bool,
    /// The highest id of a claimed record, by kind, name and scope.
    highest_claimed: HashMap<Key, i64>,
    /// A call with this name has had the recorded arguments.
    stable_names: HashSet<Key>,
    /// The arguments in which a call has differed from its record, with its kind and name.
    varying_arguments: HashSet<(Key, String)>,
    /// The first of the equal calls with its `unseen_id`, by identity and cause.
    first_equal: HashMap<Key, (CallId, Option<String>)>,
    /// The identities and causes that have several equal calls.
    twins: HashSet<Key>,
    /// The identities and causes for which a call or a record was made out of lockstep.
    timed: HashSet<Key>,
    /// By scope: its latest twin.
    scope_twins: HashMap<i64, CallId>,
    /// By scope: the highest position that its calls have received.
    scope_positions: HashMap<i64, i64>,
    /// The calls that have taken another call's record, by the identity of the record that each has
    /// taken.
    borrowers: HashMap<Key, CallId>,
    displaced: DisplacedRecords,
    retries: SuccessfulRetries,
    /// The causes whose branches have matched by position.
    settled_forks: HashSet<i64>,
    /// How many results each kind, name and scope has from before a corrected input.
    old_input_counts: HashMap<Key, usize>,
    last_phase: i64,
}

impl Matcher {
    pub fn new(journal: Journal) -> Self {
        let mut matcher = Self {
            lockstep: Lockstep::new(&journal),
            retries: SuccessfulRetries::new(&journal),
            ..Self::default()
        };
        for record in journal.records.values().filter(|record| !record.is_saved) {
            matcher.keys.reserve(&record.began);
        }
        let mut succeeded = Vec::new();
        for record in journal.unclaimed() {
            matcher.last_phase = record.phase;
            if record.began.timed {
                matcher.timed.insert(recorded_twin_key(record));
            }
            if record.began.twin {
                matcher.twins.insert(recorded_twin_key(record));
            }
            if journal.has_result_for_old_input(record) {
                let topic = record.began.by(By::Scope(record.scope()));
                *matcher.old_input_counts.entry(topic).or_default() += 1;
            }
            succeeded.extend(record.has_succeeded().then_some(record.began.id));
        }
        matcher.index = RecordIndex::new(journal);
        succeeded
            .into_iter()
            .for_each(|id| matcher.on_succeeded(id));
        matcher
    }

    // --- Rule 1: equal ---------------------------------------------------------------------------

    /// The record with the key of a call, or with its name, arguments and cause.
    pub fn equal(&self, call: &Call) -> Option<&Record> {
        let (index, began) = (&self.index, &call.began);
        if index.unclaimed_count == 0 {
            return None;
        }
        let as_old_question = || index.with_key(began, &format!("{}.0", call.input)); // of 0.6
        let by_key = index
            .saved(call)
            .or_else(|| index.with_key(began, &began.key))
            .or_else(as_old_question);
        if by_key.is_some() {
            return by_key;
        }
        let in_sequence = || {
            index
                .identical_in_sequence(call)
                .filter(|_| call.in_sequence())
        };
        let record = if began.ordered {
            // Other scopes share its tokio task, so its cause says less than its order.
            in_sequence().or_else(|| index.identical(call))
        } else {
            index.identical(call).or_else(in_sequence)
        }?;
        let must_wait = !call.in_sequence()
            && (self.is_ambiguous(call, record) || self.may_get_twin(call, record));
        let is_doubtful = index.has_older_form(call, record)
            || self.may_be_of_other_task(call, record)
            || self.may_be_of_branch(call);
        (!must_wait && !is_doubtful).then_some(record)
    }

    /// Whether a call of the function, without arguments, also fits an older record of a branch.
    ///
    /// In some clients, a branch that is alone counts as the function itself. So if a release has
    /// changed the cause of the call, the record of the branch and a later one fit equally well.
    fn may_be_of_branch(&self, call: &Call) -> bool {
        if !call.args.is_empty() || !call.began.main || self.index.identical(call).is_some() {
            return false;
        }
        let Some(own) = self.index.identical_in_sequence(call) else {
            return false;
        };
        let records = self.index.with_arguments(call, 1);
        records.first().is_some_and(|oldest| {
            oldest.began.id < own.began.id && !oldest.in_sequence() && oldest.scope() == 0
        })
    }

    /// Whether the function itself makes the call and a branch has made the record, or the reverse.
    ///
    /// Without arguments, the call of a spawned task can look equal to that of the function. But a
    /// call also counts as that of a branch while any other one is open, so the record can be its
    /// own. It waits for the stall, by which time the other task has made its call.
    fn may_be_of_other_task(&self, call: &Call, record: &Record) -> bool {
        let is_bare = call.args.is_empty() && call.began.kind != SLEEP;
        is_bare && call.began.main != record.began.main && !self.lockstep.holds_for(call, record)
    }

    /// *Twins* are equal calls that do different work. Only lockstep tells them apart.
    ///
    /// It is enough that both runs have made all of them before lockstep ended, because later IO
    /// cannot change their order. If a further twin comes, `usurper` finds it.
    fn is_ambiguous(&self, call: &Call, record: &Record) -> bool {
        if self.lockstep.holds_for(call, record) {
            return false;
        }
        let key = self.twin_key(call);
        let has_timed_twin =
            self.timed.contains(&key) || self.timed.contains(&recorded_twin_key(record));
        self.twins.contains(&key) && (has_timed_twin || record.cause != self.index.cause_of(call))
    }

    /// Whether a twin in a scope comes behind a call that a release has added to that scope.
    ///
    /// All calls in a scope have the scope as their cause, so its twins have only their order. If
    /// each of them waits for its own added call, the ends of those calls decide that order.
    fn is_delayed_twin(&self, call: &Call) -> bool {
        let Some(&position) = self.scope_positions.get(&call.began.scope) else {
            return false;
        };
        if self.twins.is_empty() || !self.twins.contains(&self.twin_key(call)) {
            return false;
        }
        let record = self.index.identical(call);
        record.is_some_and(|record| record.is_skipped && record.began.after < position)
    }

    /// Whether the first run can have ended before a twin of this record was stored.
    /// The call then waits for the stall. By that time, each branch has made its call.
    fn may_get_twin(&self, call: &Call, record: &Record) -> bool {
        let is_bare = call.unseen && call.args.is_empty();
        let is_at_end = record.ended.is_some() && record.phase == self.last_phase;
        is_bare && call.forked && is_at_end && !self.lockstep.holds_for(call, record)
    }

    /// At a stall: the equal record that a call has not taken at once.
    ///
    /// It has waited for a twin, a release has renamed its function, or release 0.7 has recorded
    /// other captured values. A sleep is also equal with another duration.
    pub fn equal_with_cause(&self, call: &Call) -> Option<&Record> {
        let records = self.index.with_input_and_cause(call);
        let record = *records.first()?;
        if self.is_ambiguous(call, record)
            || !self.index.has_function_of(call, record)
            || self.index.has_older_form(call, record)
        {
            return None;
        }
        let has_rival = call.began.main && self.first_equal.contains_key(&self.twin_key(call));
        if has_rival && self.may_be_of_other_task(call, record) {
            return None;
        }
        if record.captured() == call.began.captured {
            return Some(record);
        }
        let is_certain = records.len() == 1 || self.lockstep.holds_for(call, record);
        let is_old = record.began.args.is_none() && may_capture_the_same(call, record);
        let can_be_equal = call.began.kind == SLEEP || is_old;
        (can_be_equal && is_certain && !call.shuffled).then_some(record)
    }

    /// The ids of the records that the order of the held calls can assign, whatever their cause.
    ///
    /// Equal calls start in their recorded order only if one outcome has caused all of them, and
    /// none is missing. If each branch waits for its own added step, those steps decide the order.
    pub fn claimed_in_order(&self, held: &[&Call]) -> HashSet<i64> {
        let mut in_order = HashSet::new();
        for calls in self.claimants(held).values() {
            let unscoped = calls.iter().filter(|call| call.began.scope == 0);
            let causes: HashSet<_> = unscoped.map(|call| call.began.cause).collect();
            let count = calls.len();
            let records = self.index.with_arguments(calls[0], count + 1);
            let lacks_call = records
                .get(count)
                .is_some_and(|left_over| left_over.began.after == records[0].began.after);
            if causes.len() <= 1 && !lacks_call {
                in_order.extend(records.iter().take(count).map(|record| record.began.id));
            }
        }
        in_order
    }

    /// The identities of the held calls that compete with another one for a record, in any scope.
    pub fn contested(&self, held: &[&Call]) -> HashSet<Key> {
        let groups = self.claimants(held).into_values();
        let rivals = groups.filter(|calls| calls.len() > 1).flatten();
        rivals.map(|call| call.identity(None)).collect()
    }

    /// Groups the held calls by the first record that has their name and arguments.
    fn claimants<'a>(&self, held: &[&'a Call]) -> HashMap<i64, Vec<&'a Call>> {
        let mut claimants = HashMap::<i64, Vec<&Call>>::new();
        for &call in held {
            if let Some(first) = self.index.with_arguments(call, 1).first() {
                claimants.entry(first.began.id).or_default().push(call);
            }
        }
        claimants
    }

    /// For each scope, the latest attempt that has begun a wait which is still open.
    pub fn newest_waits<'a>(&self, open: impl Iterator<Item = &'a Call>) -> HashMap<i64, i64> {
        let mut attempts = HashMap::<i64, i64>::new();
        for call in open.filter(|call| WAITS.contains(&call.began.kind.as_str())) {
            let attempt = match call.record {
                Some(id) if id <= self.index.journal.last => self.index.record(id).attempt,
                None if !self.is_new(call) => continue,
                _ => i64::MAX,
            };
            let latest = attempts.entry(call.began.scope).or_default();
            *latest = attempt.max(*latest);
        }
        attempts
    }

    /// At a stall: the record that differs only in its cause, its scope or its key.
    ///
    /// A release has changed the code around the call, or a pool has given its item to another
    /// worker. `is_contested`: another waiting call competes for the same record.
    /// `in_order`: see `claimed_in_order`. `waits`: see `newest_waits`.
    pub fn equal_elsewhere(
        &self,
        call: &Call,
        in_order: &HashSet<i64>,
        waits: &HashMap<i64, i64>,
        is_queued: bool,
        is_contested: bool,
    ) -> Option<&Record> {
        let records = self.index.with_arguments(call, 2);
        let (record, second) = (*records.first()?, records.get(1));
        if self.is_ambiguous(call, record)
            || self.has_equal_twin(record)
            || self.may_be_of_branch(call)
        {
            return None;
        }
        let is_described = !call.args.is_empty() && call.began.kind != SLEEP;
        if is_described && !(call.unseen && second.is_some()) {
            return Some(record);
        }
        if self.owner_may_be_waiting(call, record, waits) {
            return None;
        }
        // Without arguments, only the order can say that the record is not that of another branch.
        let is_in_lockstep = self.lockstep.holds_for(call, record);
        let starts_in_order = call.forked && !(call.shuffled || record.is_after_void);
        if starts_in_order && is_in_lockstep && in_order.contains(&record.began.id) {
            return second
                .is_none_or(|second| second.cause == record.cause)
                .then_some(record);
        }
        let has_rival = is_contested || second.is_some_and(|second| overlap(record, second));
        let owner_may_be_late = call.began.main && !(record.in_sequence() || is_in_lockstep);
        (!is_queued && !owner_may_be_late && !has_rival).then_some(record)
    }

    /// Whether a release may have put an open wait before the call that has made this record.
    ///
    /// A stall comes after the running steps, but not after waits, which can take days. Only a
    /// skip in lockstep shows a release: out of lockstep, unchanged code skips records too.
    fn owner_may_be_waiting(
        &self,
        call: &Call,
        record: &Record,
        waits: &HashMap<i64, i64>,
    ) -> bool {
        let newest = waits.get(&record.scope());
        let has_newer_wait = newest.is_some_and(|&attempt| attempt > record.attempt);
        has_newer_wait && self.has_abandoned_records && self.lockstep.holds_for(call, record)
    }

    /// Whether one of these twins has come unchanged. The others have then lost their order.
    fn has_equal_twin(&self, record: &Record) -> bool {
        let key = recorded_twin_key(record);
        self.twins.contains(&key) && self.first_equal.contains_key(&key)
    }

    // --- Rule 2: position ------------------------------------------------------------------------

    /// Pair calls that have no equal record with the records at their positions.
    ///
    /// The calls of a sequence take its records with their name in order. So do the calls that one
    /// outcome has caused in branches, but only if all of them fit. `position` is the highest one
    /// that the function has received.
    pub(super) fn by_position(
        &self,
        calls: &[(CallId, &Call)],
        position: i64,
        stall: Option<Stall>,
    ) -> Vec<Pair> {
        let (mut leaders, mut groups) = (HashMap::new(), BTreeMap::<CallId, Vec<_>>::new());
        for &(id, call) in calls.iter().filter(|(_, call)| !call.exact) {
            let leader = leaders.entry(self.index.order_key(call)).or_insert(id);
            groups.entry(*leader).or_default().push((id, call));
        }
        let pairings = Vec::from_iter(groups.values().map(|group| {
            (
                group,
                Vec::from_iter(group.iter().zip(self.index.next_in_order(group[0].1))),
            )
        }));
        // In lockstep, the calls that one outcome causes are recorded together, or not at all.
        let crowded_causes: HashSet<_> = pairings
            .iter()
            .filter(|(group, in_order)| in_order.len() < group.len())
            .map(|(group, _)| group[0].1.began.cause)
            .collect();
        let mut pairs = Vec::new();
        for (group, in_order) in pairings {
            let is_crowded = crowded_causes.contains(&group[0].1.began.cause);
            let all_fit = in_order
                .iter()
                .all(|((_, call), record)| self.fits(call, record, stall, is_crowded));
            let may_fit_by_chance =
                || self.rests_on_varying(group) || self.may_have_shifted(group, position);
            if all_fit && !in_order.is_empty() && !may_fit_by_chance() {
                pairs.extend(
                    in_order
                        .iter()
                        .map(|((id, _), record)| (*id, record.began.id)),
                );
            } else {
                pairs.extend(
                    group
                        .iter()
                        .filter_map(|(id, call)| Some((*id, self.moved(call)?))),
                );
            }
        }
        pairs
    }

    /// Whether only arguments that differ in other pairs single out the record of a branch.
    /// They vary, so they can agree with a foreign record by chance.
    fn rests_on_varying(&self, group: &[(CallId, &Call)]) -> bool {
        let (_, first) = group[0];
        if first.in_sequence() {
            return false;
        }
        let peers = self.index.peers(first);
        let pairs = || group.iter().zip(self.index.next_in_order(first));
        let varying: HashSet<_> = pairs()
            .flat_map(|((_, call), record)| call.differing_arguments(record))
            .collect();
        pairs().any(|((_, call), record)| {
            peers.is_singled_out_only_by(&varying, call, record.began.id)
        })
    }

    /// Whether these calls can stand at the positions of others, which a release has removed.
    ///
    /// An argument that varies can single out a foreign record by chance. If the arguments of a
    /// call single out two records, its position chooses between them only if no call is missing.
    fn may_have_shifted(&self, group: &[(CallId, &Call)], position: i64) -> bool {
        let (_, first) = group[0];
        let left_over = self.index.next_in_order(first).nth(group.len());
        if left_over.is_none_or(|record| record.began.after > position || record.is_after_void) {
            return false;
        }
        let peers = self.index.peers(first);
        let mut pairs = group.iter().zip(self.index.next_in_order(first));
        pairs.any(|((_, call), record)| {
            let is_other = |id: &i64| *id != record.began.id && peers.is_unclaimed(*id);
            peers.singled_out(call).iter().any(is_other)
        })
    }

    fn fits(&self, call: &Call, record: &Record, stall: Option<Stall>, is_crowded: bool) -> bool {
        if call.began.optional {
            return true; // an adapter gives each call its own name
        }
        let identical = self.index.identical(call);
        if identical.is_some_and(|equal| self.may_be_of_other_task(call, equal)) {
            return false; // that record can be its own
        }
        let peers = self.index.peers(call);
        let is_confirmed = peers.singled_out(call).contains(&record.began.id);
        let is_refuted = !is_confirmed && peers.unclaimed_singled_out(call).is_some();
        if is_refuted
            || self.may_be_of_branch(call)
            || self.index.has_older_form(call, record)
            || !self.has_certain_order(call, record)
        {
            return false;
        }
        if self.may_be_corrected_item(call, record, &peers) {
            return false;
        }
        if call.in_sequence() {
            let is_passed = record.began.id < call.passed;
            return !is_passed && (is_confirmed || !self.may_follow_old_error(record));
        }
        if is_confirmed {
            return !self.may_share_by_chance(call, record);
        }
        if self.may_be_overtaken(call, record) && self.may_be_new_item(call, record) {
            return false;
        }
        let has_rival = is_crowded && call.forked && peers.is_alone(record);
        !has_rival && self.fits_in_branch(call, record, &peers, stall)
    }

    /// Whether a new item can have come before the owner, and share a value with its record.
    fn may_share_by_chance(&self, call: &Call, record: &Record) -> bool {
        let is_owner_late =
            (call.forked && record.is_skipped) || self.may_be_overtaken(call, record);
        is_owner_late && self.is_stable(call) && self.may_be_new_item(call, record)
    }

    fn has_certain_order(&self, call: &Call, record: &Record) -> bool {
        if call.shuffled {
            return false;
        }
        if call.began.kind == ANSWER && !self.lockstep.has_kept_order(record) {
            // Once the order is lost, an answer belongs only to the identical question.
            return false;
        }
        if call.in_sequence() {
            let is_changed = !call.differing_arguments(record).is_empty();
            return !(is_changed && self.lockstep.may_have_other_winner(call, record));
        }
        self.lockstep.holds_for(call, record)
    }

    /// Whether a corrected input can have put another item at the position of this record.
    fn may_be_corrected_item(&self, call: &Call, record: &Record, peers: &Peers) -> bool {
        if !self.index.journal.has_result_for_old_input(record) {
            return false;
        }
        let count = self.old_input_counts.get(&call.topic());
        let has_several_items = count.is_some_and(|count| *count > 1);
        has_several_items && peers.differs_in_item(call, record)
    }

    /// Whether a finished call may belong to the path that an error has taken before a retry.
    fn may_follow_old_error(&self, record: &Record) -> bool {
        // A clean-up directly after the retried call is on both paths, and can get its result.
        let cause = self.index.journal.records.get(&record.cause);
        if record.began.kind == CLEANUP && cause.is_some_and(|cause| cause.was_voided) {
            return false;
        }
        record.is_after_void && self.retries.has_ended_before_retry(record)
    }

    /// Whether a retry can have let this branch start before the owner of the record.
    ///
    /// The void error may have started that owner, as a fallback or by freeing a semaphore.
    fn may_be_overtaken(&self, call: &Call, record: &Record) -> bool {
        if !(call.forked && record.is_after_void) {
            return false;
        }
        let cause = self.index.journal.records.get(&record.cause);
        let outcome = cause.and_then(|cause| cause.ended);
        outcome.is_none_or(|ended| ended.at != record.began.after)
    }

    /// Whether the call differs in an argument that nothing shows to be a token.
    ///
    /// A token has differed in an earlier call with this name. Or several records have its value,
    /// and no such call was equal.
    fn may_be_new_item(&self, call: &Call, record: &Record) -> bool {
        let peers = self.index.peers(call);
        call.differing_arguments(record)
            .into_iter()
            .filter(|name| self.is_stable(call) || !peers.is_shared(record, name))
            .any(|name| {
                !self
                    .varying_arguments
                    .contains(&(call.began.by(By::Name), name))
            })
    }

    /// Whether the position counts although no single argument confirms it.
    ///
    /// Branches can start in the order of a set, and a semaphore then admits other items than in
    /// the first run. Nothing but the arguments shows this.
    fn fits_in_branch(
        &self,
        call: &Call,
        record: &Record,
        peers: &Peers,
        stall: Option<Stall>,
    ) -> bool {
        if !self.index.has_function_of(call, record) {
            return false;
        }
        if record.began.input() == call.input && may_capture_the_same(call, record) {
            return true; // no argument contradicts the position
        }
        if peers.size() > 1 && !peers.has_parameters_of(call, record) {
            return false;
        }
        let is_stable = self.is_stable(call);
        if !peers.is_alone(record) {
            let is_named_subtask =
                call.began.kind == SUBTASK && stall == Some(Stall::Free) && !is_stable;
            return is_named_subtask || peers.agrees_in_item(call, record);
        }
        if is_stable && peers.differs_in_item(call, record) {
            return false;
        }
        if !call.forked || self.settled_forks.contains(&record.cause) {
            return true;
        }
        // The owner of the record can still be on its way, or wait for a lock that has admitted
        // only one branch. A stall excludes the first, and records of other branches the second.
        match stall {
            Some(Stall::Free) => true,
            Some(Stall::Queued) => self.index.has_siblings(record),
            None => false,
        }
    }

    fn is_stable(&self, call: &Call) -> bool {
        self.stable_names.contains(&call.began.by(By::Name))
    }

    /// The record of a call in a branch that a retry has moved to another position.
    fn moved(&self, call: &Call) -> Option<i64> {
        if call.in_sequence() || call.keyed {
            return None;
        }
        let id = self.index.peers(call).unclaimed_singled_out(call)?;
        let record = self.index.record(id);
        let has_moved = record.is_after_void && !self.may_be_new_item(call, record);
        (has_moved && self.has_certain_order(call, record)).then_some(id)
    }

    /// Whether a step of a sequence looks like another item than the record at its position.
    ///
    /// This client cannot see a loop over a `HashMap`, whose order differs in each run. So if the
    /// function itself passes another value of the recorded shape, the records must show that only
    /// a token has changed. A scope says which item its calls are for, and another shape comes from
    /// a release: then the position counts unless the records contradict it.
    pub fn may_be_other_item(&self, call: &Call) -> bool {
        let Some(record) = self.index.next_in_order(call).next() else {
            return self.index.has_name(call);
        };
        let Some(recorded) = &record.began.args else {
            // In release 0.7, another value with the same fields was another step.
            return !call.args.is_empty() && record.began.shape == call.began.shape;
        };
        if recorded.is_empty() || call.args.is_empty() {
            return false; // a release has added or removed the input
        }
        let peers = self.index.peers(call);
        if call.began.main && record.began.shape == call.began.shape {
            let is_changed = !call.differing_arguments(record).is_empty();
            return is_changed && !peers.shows_same_item(call, record);
        }
        if peers.singled_out(call).contains(&record.began.id) {
            return false;
        }
        let agrees = call
            .args
            .iter()
            .any(|(name, digest)| recorded.get(name) == Some(digest));
        !agrees || peers.differs_in_item(call, record)
    }

    /// Whether the input of a step names another step, as a key does: it has the shape of the
    /// unused records, and shares no value with them.
    pub fn is_other_item(&self, call: &Call) -> bool {
        let peers = self.index.peers(call);
        let Some(record) = peers.first_unclaimed().map(|id| self.index.record(id)) else {
            return false;
        };
        record.began.shape == call.began.shape
            && peers.shares_no_value(call)
            && !self.lockstep.may_name_winner(call)
    }

    // --- Rule 3: the gate ------------------------------------------------------------------------

    /// An unclaimed record that could belong to the call. `None`: the call is new.
    pub fn blocker(&self, call: &Call) -> Option<&Record> {
        let index = &self.index;
        if call.began.optional || index.unclaimed_count == 0 {
            return None;
        }
        if index.has_name(call) {
            for peers in index.rivals_by_name(call) {
                if peers.unclaimed_count() > 0 && !self.is_other_call(call, &peers) {
                    return self.nearest(call, &peers);
                }
            }
        }
        self.with_other_name(call)
            .or_else(|| self.abandoned_in_other_scope(call))
    }

    /// A record with the function of the call, whose step a release may have renamed.
    fn with_other_name(&self, call: &Call) -> Option<&Record> {
        let index = &self.index;
        if !index.has_function(call) {
            return None;
        }
        index
            .rivals_by_function(call)
            .iter()
            .filter(|peers| !peers.differs_from_unclaimed(call) && !self.is_other_path(call, peers))
            .filter_map(|peers| self.nearest(call, peers))
            .find(|record| index.may_be_renamed(call, record))
    }

    /// A skipped record whose call a release may have moved to another scope or key.
    ///
    /// Two scopes or keys normally tell calls apart. But renaming a fan-out changes the scope of
    /// each item, and all of them would run again.
    fn abandoned_in_other_scope(&self, call: &Call) -> Option<&Record> {
        if !self.has_abandoned_records || ![STEP, SUBTASK].contains(&&*call.began.kind) {
            return None;
        }
        self.index
            .rivals_in_any_scope(call)
            .iter()
            .filter(|peers| peers.has_firm_record() && !peers.differs_from_unclaimed(call))
            .find_map(|peers| self.nearest(call, peers))
    }

    /// The exceptions of the gate. Each needs a reason why these records are still unclaimed.
    fn is_other_call(&self, call: &Call, peers: &Peers) -> bool {
        let kind = &*call.began.kind;
        if kind == ANSWER && call.exact {
            // A release can reword a question. If that happens again, its text varies in each run.
            // A named approval that the task may have acted on needs a decision instead.
            let has_ended = |id| self.index.record(id).ended.is_some();
            let is_used_approval = call.placed && peers.first_unclaimed().is_some_and(has_ended);
            return peers.unclaimed_count() == 1 && !is_used_approval;
        }
        if self.is_other_path(call, peers) {
            return true;
        }
        // Another item. Its arguments prove this only if they are known to be the same in each run.
        let has_recorded_cause = peers.has_unclaimed_cause(self.index.cause_of(call));
        let repeats_branch = has_recorded_cause && !call.forked; // it has made another call here
        let is_behind_limiter = self.lockstep.has_limiter && !call.in_sequence() && !repeats_branch;
        let is_after_all = peers.last_unclaimed() < Some(call.passed);
        let has_passed_all = is_after_all && (call.in_sequence() || !repeats_branch);
        let is_reordered = call.shuffled && !self.may_correct_unclaimed(call, peers);
        let has_other_order = is_behind_limiter || has_passed_all || is_reordered;
        let is_stable = self.is_stable(call) || call.other_item;
        let is_other_item = has_other_order && is_stable && peers.differs_from_unclaimed(call);
        if is_other_item && !self.may_own_overtaken(call, peers) {
            return true;
        }
        // Another branch, which continues after its retry, or sleeps while it holds the semaphore.
        let is_other_branch =
            is_behind_limiter && !has_recorded_cause && peers.unclaimed_singled_out(call).is_none();
        is_other_branch && (!peers.has_firm_record() || kind == SLEEP)
    }

    /// Whether these records are fallbacks that a retry can omit, and the call is another one.
    ///
    /// They have no outcomes, but a call that can be their owner must keep its idempotency key.
    /// They are in sequences, so their owners have a position, whatever their causes are.
    fn is_other_path(&self, call: &Call, peers: &Peers) -> bool {
        if !peers.has_only_fallbacks() {
            return false;
        }
        let has_position = self.index.next_in_order(call).next().is_some();
        if has_position || peers.unclaimed_singled_out(call).is_some() {
            return false;
        }
        let first = peers.first_unclaimed().map(|id| self.index.record(id));
        first.is_some_and(|first| {
            first.began.work != call.began.work || !call.differing_arguments(first).is_empty()
        })
    }

    /// Whether only a retry, and no other item, keeps the call from the record at its position.
    fn may_own_overtaken(&self, call: &Call, peers: &Peers) -> bool {
        let Some(record) = self.index.next_in_order(call).next() else {
            return false;
        };
        peers.is_unclaimed(record.began.id)
            && self.may_be_overtaken(call, record)
            && !peers.differs_in_item(call, record)
    }

    /// Whether the call can be one of these finished steps with a corrected value.
    fn may_correct_unclaimed(&self, call: &Call, peers: &Peers) -> bool {
        let index = &self.index;
        let is_old = |id| index.journal.has_result_for_old_input(index.record(id));
        self.old_input_counts.contains_key(&call.topic()) && peers.has_unclaimed(is_old)
    }

    /// The record that a pause shows, and that an operator's decision concerns.
    fn nearest(&self, call: &Call, peers: &Peers) -> Option<&Record> {
        let in_order = self
            .index
            .next_in_order(call)
            .next()
            .map(|record| record.began.id);
        let id = peers
            .unclaimed_singled_out(call)
            .or(in_order.filter(|id| peers.is_unclaimed(*id)))
            .or(peers.first_unclaimed())?;
        Some(self.index.record(id))
    }

    /// Whether a call can begin without a stall, because no rule can give it a record.
    pub fn is_new(&self, call: &Call) -> bool {
        let index = &self.index;
        if index.unclaimed_count == 0 {
            return true;
        }
        let may_be_equal = index.has_name(call)
            && !(index.with_input_and_cause(call).is_empty()
                && index.with_arguments(call, 1).is_empty());
        index.at_place(call).is_none() && !may_be_equal && self.blocker(call).is_none()
    }

    // --- Rule 4: otherwise pause -----------------------------------------------------------------

    /// Describe why a call can neither take this record nor run.
    pub fn mismatch(call: &Call, record: &Record) -> Box<Mismatch> {
        let code = if record.began.name != call.began.name {
            Difference::Renamed
        } else if call.shuffled {
            Difference::Shuffled
        } else if call.differing_arguments(record).is_empty() {
            Difference::Ambiguous
        } else {
            Difference::Changed
        };
        code.to_decide(record, call)
    }

    /// For a call without an equal record: an earlier call that has taken its record.
    pub fn usurper<'a>(&self, call: &Call, calls: &'a BTreeMap<CallId, Call>) -> Option<&'a Call> {
        if call.began.kind == SLEEP || self.index.is_empty() {
            return None;
        }
        let twin_key = self.twin_key(call);
        if let Some(borrower) = self
            .borrowers
            .get(&call.identity(None))
            .or(self.borrowers.get(&twin_key))
        {
            return calls.get(borrower);
        }
        let first = calls.get(&self.first_equal.get(&twin_key)?.0)?;
        let record = self.index.record(first.record?);
        let is_replayed = record.began.id <= self.index.journal.last && !record.is_by_name;
        (call.began.twin && is_replayed && !self.lockstep.holds_for(call, record)).then_some(first)
    }

    /// A call whose record fits this one better, and better than its own next record.
    pub fn worse_borrower<'a>(
        &mut self,
        call: &Call,
        calls: &'a BTreeMap<CallId, Call>,
    ) -> Option<&'a Call> {
        let found = self.displaced.closer_to(call, &self.index, calls)?;
        let borrowed = self.index.record(found.record);
        if !borrowed.is_claimed {
            return None;
        }
        let distance = |record| call.differing_arguments(record).len();
        let own = self.index.next_in_order(call).next();
        let has_own_record = own.is_some_and(|own| distance(own) <= distance(borrowed));
        calls.get(&found.call).filter(|_| !has_own_record)
    }

    /// A record that fits this call better than the one that has run in its place.
    pub fn retired_for_another(
        &mut self,
        call: &Call,
        calls: &BTreeMap<CallId, Call>,
    ) -> Option<&Record> {
        let found = self.displaced.closer_to(call, &self.index, calls)?;
        let record = self.index.record(found.record);
        (!record.is_claimed).then_some(record)
    }

    /// A twin that may have the wrong record, because this call does not come.
    ///
    /// The missing call is another twin, or has preceded the twins of its scope, and so may have
    /// decided their order.
    pub fn misplaced_twin<'a>(
        &self,
        skipped: &Record,
        calls: &'a BTreeMap<CallId, Call>,
    ) -> Option<&'a Call> {
        let key = recorded_twin_key(skipped);
        let first = self.first_equal.get(&key).and_then(|(id, _)| calls.get(id));
        if self.twins.contains(&key) && first.is_some_and(|first| first.record.is_some()) {
            return first;
        }
        let twin = calls.get(self.scope_twins.get(&skipped.scope())?)?;
        let after = self.index.record(twin.record?).began.after;
        (skipped.ended?.at <= after).then_some(twin)
    }

    // --- Events ----------------------------------------------------------------------------------

    pub fn on_call(&mut self, id: CallId, call: &mut Call) {
        self.keys.assign(call);
        if self.is_delayed_twin(call) {
            self.lockstep.leave();
        }
        self.lockstep.on_call(call);
        if call.began.timed {
            self.timed.insert(self.twin_key(call));
        }
        let topic = call.topic();
        call.passed = self
            .highest_claimed
            .get(&topic)
            .copied()
            .unwrap_or_default();
        if !call.unseen || call.in_sequence() || call.keyed || call.began.optional {
            return;
        }
        let key = self.twin_key(call);
        let (first, unseen_id) = self
            .first_equal
            .entry(key.clone())
            .or_insert((id, call.unseen_id.clone()));
        let is_same_work = *first == id || (unseen_id.is_some() && *unseen_id == call.unseen_id);
        if !is_same_work {
            call.began.twin = true;
            self.twins.insert(key);
        }
        if call.began.twin && call.began.scope != 0 {
            self.scope_twins.insert(call.began.scope, id);
        }
    }

    /// A call has received the outcome at this position.
    pub fn on_delivered(&mut self, call: &Call, position: i64) {
        if call.began.scope != 0 {
            let highest = self.scope_positions.entry(call.began.scope).or_default();
            *highest = position.max(*highest);
        }
    }

    /// The function passes a snapshot: count like a run that starts from it.
    pub fn restart_counts(&mut self) {
        self.keys.restart();
        self.first_equal.clear();
    }

    fn twin_key(&self, call: &Call) -> Key {
        call.identity(Some(self.index.cause_of(call)))
    }

    pub fn on_claimed(&mut self, id: CallId, call: &Call, record_id: i64) {
        self.index.claim(record_id);
        let record = self.index.record(record_id);
        if !record.is_retired {
            let highest = self.highest_claimed.entry(call.topic()).or_default();
            *highest = record_id.max(*highest);
        }
        let identity = record.identity(None);
        let is_equal = identity == call.identity(None);
        if call.forked && !is_equal {
            self.settled_forks.insert(record.cause);
        }
        let differing = if is_equal {
            Vec::new()
        } else {
            call.differing_arguments(record)
        };
        if !call.args.is_empty() && differing.is_empty() {
            self.stable_names.insert(call.began.by(By::Name));
        }
        for name in differing {
            self.varying_arguments
                .insert((call.began.by(By::Name), name));
        }

        // If the call that fits this record better comes later, the task must pause.
        if let Some(replaced) = self.index.journal.records.get(&record.began.replaces) {
            self.displaced.add(id, call, replaced);
        }
        if record.is_by_name || record.is_keyed() || record.is_saved {
            return;
        }
        let lacks_captured = record.began.input() == call.input && record.captured().is_empty();
        let has_other_work = record.began.work != call.began.work;
        let is_found_by_cause = call.args.is_empty() && !call.in_sequence();
        if !is_equal && (has_other_work || !lacks_captured) {
            self.borrowers.insert(identity, id);
            self.displaced.add(id, call, record);
        } else if is_found_by_cause && record.cause != self.index.cause_of(call) {
            self.borrowers.insert(recorded_twin_key(record), id);
        }
    }

    /// An operator has let a call run in place of a record.
    pub fn on_replaced(&mut self, id: CallId, call: &Call, record_id: i64) {
        self.index.retire(record_id);
        self.lockstep.on_diverged();
        self.displaced.add(id, call, self.index.record(record_id));
    }

    /// A call has succeeded. If it had failed before, no run enters its handler again.
    pub fn on_succeeded(&mut self, id: i64) {
        for handler in self.index.record(id).handlers.clone() {
            if self
                .index
                .journal
                .records
                .get(&handler)
                .is_some_and(|record| !record.is_claimed)
            {
                self.index.retire(handler);
            }
        }
        self.retries.on_succeeded(self.index.record(id));
    }
}

fn recorded_twin_key(record: &Record) -> Key {
    record.identity(Some(record.cause))
}

/// Whether the captured values of a call and a record cannot show that they are different calls.
fn may_capture_the_same(call: &Call, record: &Record) -> bool {
    call.began.kind == SLEEP || call.began.captured.is_empty() || record.captured().is_empty()
}

/// Whether the second call began before the first had ended.
fn overlap(first: &Record, second: &Record) -> bool {
    first
        .ended
        .is_none_or(|ended| second.began.after < ended.at)
}
