//! Finds the records that no call of this run has claimed, each in constant time.
//!
//! This module decides nothing: matching.rs says which lookup counts when. Each table is built at
//! its first use, so a first run builds none, and a replay without differences builds one.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::calls::{Call, content_of};
use super::journal::{Began, Journal, Record};
use super::peers::Peers;
use crate::rows::{ANSWER, RESULT};

const ANY_SCOPE: i64 = -1;

/// A kind, a name or a function, and what else records are found by.
pub(crate) type Key = (String, String, By);

#[derive(Clone, Eq, Hash, PartialEq)]
pub(crate) enum By {
    Name,
    Key(String),
    Place(i64),
    Input(String),
    Scope(i64),
    Attempt(i64),
    Saved {
        input: String,
        cause: Option<i64>,
    },
    /// What equal calls have in common. A sequence needs no cause.
    Identity {
        input: String,
        captured: String,
        work: String,
        cause: Option<i64>,
    },
    InputAndCause(String, i64),
    Arguments {
        form: Form,
        content: Vec<String>,
        work: Option<String>,
    },
    /// The value of one argument.
    Value {
        scope: i64,
        name: String,
        digest: String,
    },
    Order {
        scope: i64,
        cause: Option<i64>,
    },
    Used {
        attempt: i64,
        work: String,
    },
    Written {
        attempt: i64,
        form: WrittenForm,
    },
    Siblings {
        scope: i64,
        cause: i64,
    },
    NameAndForm(Form),
    Function,
    FunctionAndForm(Form),
    FunctionAndKey(String),
}

/// The scope of a record, and whether it has an explicit key.
type Form = (i64, bool);
/// What a release can change in a call that keeps its name and its arguments: whether it has a
/// scope, whether it has a key, and its function.
type WrittenForm = (bool, bool, String);

impl Began {
    pub fn by(&self, by: By) -> Key {
        (self.kind.clone(), self.name.clone(), by)
    }

    pub fn by_key(&self) -> Key {
        self.by(By::Key(self.key.clone()))
    }

    pub fn by_place(&self) -> Key {
        self.by(By::Place(self.place))
    }

    fn by_work(&self, by: By) -> Key {
        (self.kind.clone(), self.work.clone(), by)
    }

    fn by_saved(&self, input: &str, cause: Option<i64>) -> Key {
        self.by(By::Saved {
            input: input.into(),
            cause,
        })
    }

    fn by_identity(&self, input: &str, captured: &str, cause: Option<i64>) -> Key {
        self.by(By::Identity {
            input: input.into(),
            captured: captured.into(),
            work: self.work.clone(),
            cause,
        })
    }
}

impl Call {
    /// What equal calls have in common, with or without their cause.
    pub fn identity(&self, cause: Option<i64>) -> Key {
        self.began
            .by_identity(&self.input, &self.began.captured, cause)
    }
}

impl Record {
    /// The identity of the call that has made the record.
    pub(super) fn identity(&self, cause: Option<i64>) -> Key {
        self.began
            .by_identity(self.began.input(), self.captured(), cause)
    }

    fn by_siblings(&self) -> Key {
        (
            String::new(),
            String::new(),
            By::Siblings {
                scope: self.scope(),
                cause: self.cause,
            },
        )
    }
}

/// Records by key, in the order of the journal.
type Table = OnceCell<HashMap<Key, Queue>>;

#[derive(Default)]
struct Queue {
    ids: Vec<i64>,
    /// The records before it are not available, and never will be again.
    start: Cell<usize>,
}

/// A *candidate* is an unclaimed record that can also belong to a call that is not equal.
#[derive(Default)]
pub(crate) struct RecordIndex {
    pub journal: Journal,
    pub has_read_snapshot: bool,
    pub starts_from_top: bool,
    pub unclaimed_count: usize,
    /// The machine takes these ids.
    pub newly_retired: Vec<i64>,
    /// The records of earlier runs.
    ids: Vec<i64>,
    /// The names whose records have several written forms.
    mixed_names: HashSet<Key>,
    equal: Table,
    similar: Table,
    members: Table,
    /// The peers by their key and `has_read_snapshot`.
    peers: RefCell<HashMap<(Key, bool), Arc<Peers>>>,
    peers_of: RefCell<HashMap<i64, Vec<Arc<Peers>>>>,
}

impl RecordIndex {
    pub fn new(journal: Journal) -> Self {
        let ids = Vec::from_iter(journal.unclaimed().map(|record| record.began.id));
        Self {
            starts_from_top: may_start_from_top(journal.unclaimed()),
            mixed_names: names_with_several_forms(&journal),
            unclaimed_count: ids.len(),
            ids,
            journal,
            ..Self::default()
        }
    }

    pub fn record(&self, id: i64) -> &Record {
        &self.journal.records[&id]
    }

    /// Whether no earlier run has recorded a call.
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Whether the function may still pass the calls before its snapshot.
    pub fn uses_saved(&self) -> bool {
        self.starts_from_top || !self.has_read_snapshot
    }

    /// A run that starts from the snapshot has not received the outcomes before it.
    pub fn cause_of(&self, call: &Call) -> i64 {
        self.journal.cause_of(&call.began)
    }

    // --- Tables ----------------------------------------------------------------------------------

    fn find<'a>(
        &'a self,
        table: &'a Table,
        keys_of: fn(&Record) -> Vec<Key>,
        is_available: fn(&Self, &Record) -> bool,
        key: Key,
    ) -> impl Iterator<Item = &'a Record> {
        let queues = table.get_or_init(|| {
            let mut queues = HashMap::<Key, Queue>::new();
            for id in &self.ids {
                for key in keys_of(self.record(*id)) {
                    queues.entry(key).or_default().ids.push(*id);
                }
            }
            queues
        });
        let ids = queues.get(&key).map_or(&[][..], |Queue { ids, start }| {
            let gone = ids[start.get()..]
                .iter()
                .take_while(|id| !is_available(self, self.record(**id)));
            start.set(start.get() + gone.count());
            &ids[start.get()..]
        });
        ids.iter()
            .map(|id| self.record(*id))
            .filter(move |record| is_available(self, record))
    }

    fn equal(&self, key: Key) -> Option<&Record> {
        self.find(&self.equal, equal_keys, |_, record| !record.is_claimed, key)
            .next()
    }

    fn candidates(&self, key: Key) -> impl Iterator<Item = &Record> {
        let is_candidate =
            |index: &Self, record: &Record| !record.is_claimed && index.is_peer(record);
        self.find(&self.similar, similar_keys, is_candidate, key)
    }

    fn members(&self, key: Key) -> impl Iterator<Item = &Record> {
        self.find(&self.members, peer_keys, Self::is_peer, key)
    }

    fn is_peer(&self, record: &Record) -> bool {
        !(record.is_retired || (record.is_saved && self.has_read_snapshot))
    }

    // --- Changes ---------------------------------------------------------------------------------

    pub fn claim(&mut self, id: i64) {
        let record = self.journal.record_mut(id);
        record.is_claimed = true;
        self.starts_from_top &= record.is_saved;
        self.unclaimed_count -= 1;
        self.remove_from_peers(id);
    }

    /// Retires a record: from now on, only an equal call can claim it, and it holds up no call.
    pub fn retire(&mut self, id: i64) {
        let record = self.journal.record_mut(id);
        (record.is_retired, record.is_required) = (true, false);
        self.newly_retired.push(id);
        self.remove_from_peers(id);
    }

    fn remove_from_peers(&mut self, id: i64) {
        for peers in self.peers_of.get_mut().remove(&id).unwrap_or_default() {
            peers.remove(id);
        }
    }

    /// A framework continues from its own checkpoint. This client has no adapter for one.
    #[cfg(test)]
    pub fn ignore_order(&mut self) {
        for record in self.journal.records.values_mut() {
            record.is_required = false;
            if !(record.is_claimed || record.is_saved) {
                (record.is_by_name, record.is_retired) = (true, true);
            }
        }
        (
            self.equal,
            self.similar,
            self.members,
            self.peers,
            self.peers_of,
        ) = Default::default();
    }

    // --- Equal records ---------------------------------------------------------------------------

    pub fn saved(&self, call: &Call) -> Option<&Record> {
        if !self.uses_saved() {
            return None;
        }
        let with = |cause| self.equal(call.began.by_saved(&call.input, cause));
        with(Some(call.began.cause)).or_else(|| with(None))
    }

    /// The record with this explicit key, or with this key of format 1.
    pub fn with_key(&self, call: &Began, key: &str) -> Option<&Record> {
        self.equal(call.by(By::Key(key.into())))
    }

    /// Returns the record with the key of the call, among the records that the snapshot replaces.
    pub fn saved_with_key(&self, call: &Began) -> Option<&Record> {
        self.equal(call.by_saved(call.input(), None))
    }

    /// The record of format 1 that has the place of the call.
    pub fn at_place(&self, call: &Call) -> Option<&Record> {
        self.equal(call.began.by_place())
    }

    pub fn identical(&self, call: &Call) -> Option<&Record> {
        self.equal(call.identity(Some(self.cause_of(call))))
    }

    /// How many unclaimed records have this identity.
    pub fn count_of(&self, identity: Key) -> usize {
        self.find(
            &self.equal,
            equal_keys,
            |_, record| !record.is_claimed,
            identity,
        )
        .count()
    }

    pub fn identical_in_sequence(&self, call: &Call) -> Option<&Record> {
        self.equal(call.identity(None))
    }

    // --- Candidates ------------------------------------------------------------------------------

    pub fn has_name(&self, call: &Call) -> bool {
        self.candidates(call.began.by(By::Name)).next().is_some()
    }

    pub fn has_function(&self, call: &Call) -> bool {
        self.candidates(call.began.by_work(By::Function))
            .next()
            .is_some()
    }

    /// The first two.
    pub fn with_input_and_cause(&self, call: &Call) -> Vec<&Record> {
        let by = By::InputAndCause(call.input.clone(), self.cause_of(call));
        self.candidates(call.began.by(by)).take(2).collect()
    }

    /// Up to `limit` records with equal arguments and function, whatever their cause, scope or key.
    pub fn with_arguments(&self, call: &Call, limit: usize) -> Vec<&Record> {
        let began = &call.began;
        // Records of release 0.7 have no arguments, and their scope is only a part of their input.
        let as_old = |input: &String| vec![input.clone(), began.captured.clone()];
        let contents = [
            content_of(&call.args),
            as_old(&call.plain),
            as_old(&call.input),
        ];
        let mut found = Vec::new();
        for form in rival_forms(call) {
            for content in &contents {
                found.extend([Some(began.work.clone()), None].map(|work| {
                    let by = By::Arguments {
                        form,
                        content: content.clone(),
                        work,
                    };
                    Vec::from_iter(self.candidates(began.by(by)).take(limit))
                }));
            }
        }
        found.retain(|records| {
            records
                .first()
                .is_some_and(|first| self.has_function_of(call, first))
        });
        found
            .into_iter()
            .min_by_key(|records| records[0].began.id)
            .unwrap_or_default()
    }

    /// Whether an earlier release may have recorded the call before this record.
    ///
    /// That release had another function, key or scope for it. The given record would then belong
    /// to a later call, which only the new release has made.
    pub fn has_older_form(&self, call: &Call, record: &Record) -> bool {
        let began = &call.began;
        if !call.outer_scopes.is_empty() && self.has_older_in_outer_scope(call) {
            return true;
        }
        if self.mixed_names.is_empty() || !self.mixed_names.contains(&began.by(By::Name)) {
            return false;
        }
        let equal = self.with_arguments(call, 1).first().copied();
        let older = equal.or_else(|| self.oldest_before_scopes(call));
        let Some(older) = older.filter(|older| older.began.id < record.began.id) else {
            return false;
        };
        let form = (began.scope != 0, call.keyed, began.work.clone());
        self.members(began.by(By::Written {
            attempt: older.attempt,
            form,
        }))
        .next()
        .is_none()
    }

    /// Whether an outer scope has an unclaimed record with this name from an earlier attempt.
    ///
    /// If the scope of the call has got the name only later, a release may have added that scope.
    fn has_older_in_outer_scope(&self, call: &Call) -> bool {
        let in_scope = |scope| call.began.by(By::NameAndForm((scope, false)));
        let Some(first) = self.members(in_scope(call.began.scope)).next() else {
            return false;
        };
        call.outer_scopes
            .iter()
            .filter_map(|&scope| self.peers_with(in_scope(scope)).first_unclaimed())
            .any(|id| id < first.began.id && self.record(id).attempt != first.attempt)
    }

    /// If a release has added scopes and the arguments vary, this record can be the call's.
    fn oldest_before_scopes(&self, call: &Call) -> Option<&Record> {
        let oldest = self.candidates(call.began.by(By::Name)).next();
        oldest.filter(|oldest| call.began.scope != 0 && oldest.scope() == 0)
    }

    /// Returns the records with the name of the call in its sequence, or else with its cause.
    pub fn next_in_order(&self, call: &Call) -> impl Iterator<Item = &Record> + use<'_> {
        self.candidates(self.order_key(call))
    }

    pub fn order_key(&self, call: &Call) -> Key {
        let cause = (!call.in_sequence()).then(|| self.cause_of(call));
        call.began.by(By::Order {
            scope: call.began.scope,
            cause,
        })
    }

    // --- Peers, which include claimed records ----------------------------------------------------

    /// Whether the call may be the recorded step under a new name. If the attempt that has stored a
    /// record has used both names, they are two steps.
    pub fn may_be_renamed(&self, call: &Call, record: &Record) -> bool {
        let by = By::Attempt(record.attempt);
        record.began.name != call.began.name && self.members(call.began.by(by)).next().is_none()
    }

    /// Whether the function of a call is the recorded one, or that one under a new name.
    /// If the attempt that has stored the record has used both names, they are two functions.
    pub fn has_function_of(&self, call: &Call, record: &Record) -> bool {
        let (work, recorded) = (&call.began.work, &record.began.work);
        if recorded.is_empty() || recorded == work {
            return true;
        }
        let by = By::Used {
            attempt: record.attempt,
            work: work.clone(),
        };
        self.members(call.began.by(by)).next().is_none()
    }

    /// Whether the outcome that has caused this record has caused another one too.
    pub fn has_siblings(&self, record: &Record) -> bool {
        self.members(record.by_siblings())
            .any(|each| each.began.id != record.began.id)
    }

    /// The records that have the name and the scope of the call, and no key.
    pub(super) fn peers(&self, call: &Call) -> Arc<Peers> {
        self.peers_with(call.began.by(By::NameAndForm((call.began.scope, false))))
    }

    pub(super) fn rivals_by_name(&self, call: &Call) -> Vec<Arc<Peers>> {
        let keys = rival_forms(call)
            .into_iter()
            .map(|form| call.began.by(By::NameAndForm(form)));
        keys.map(|key| self.peers_with(key)).collect()
    }

    /// The records with the name of the call that have a scope or a key.
    pub(super) fn rivals_in_any_scope(&self, call: &Call) -> [Arc<Peers>; 3] {
        [(ANY_SCOPE, false), (ANY_SCOPE, true), (0, true)]
            .map(|form| self.peers_with(call.began.by(By::NameAndForm(form))))
    }

    pub(super) fn rivals_by_function(&self, call: &Call) -> Vec<Arc<Peers>> {
        let forms = rival_forms(call).into_iter().map(By::FunctionAndForm);
        let with_key = call.keyed.then(|| By::FunctionAndKey(call.input.clone()));
        forms
            .chain(with_key)
            .map(|by| self.peers_with(call.began.by_work(by)))
            .collect()
    }

    fn peers_with(&self, key: Key) -> Arc<Peers> {
        let mut cache = self.peers.borrow_mut();
        let entry = cache.entry((key, self.has_read_snapshot));
        let peers = entry.or_insert_with_key(|(key, _)| {
            let records = Vec::from_iter(self.members(key.clone()));
            let (peers, mut peers_of) =
                (Arc::new(Peers::new(&records)), self.peers_of.borrow_mut());
            for record in records {
                peers_of
                    .entry(record.began.id)
                    .or_default()
                    .push(peers.clone());
            }
            peers
        });
        peers.clone()
    }
}

/// The forms of the records that could belong to a call.
///
/// Two keys or two scopes tell calls apart. But a release can add or remove a key or a scope, and
/// add a scope inside another one.
fn rival_forms(call: &Call) -> Vec<Form> {
    let scopes = match call.began.scope {
        0 => vec![0, ANY_SCOPE],
        scope => [&[scope], call.outer_scopes.as_slice(), &[0]].concat(),
    };
    let forms = scopes
        .into_iter()
        .flat_map(|scope| [(scope, false), (scope, true)]);
    forms
        .filter(|(_, has_key)| !(*has_key && call.keyed))
        .collect()
}

fn forms_of(record: &Record) -> Vec<Form> {
    let mut forms = vec![(record.scope(), record.is_keyed())];
    if record.scope() != 0 {
        forms.push((ANY_SCOPE, record.is_keyed()));
    }
    forms
}

fn written_form(record: &Record) -> WrittenForm {
    (
        record.scope() != 0,
        record.is_keyed(),
        record.began.work.clone(),
    )
}

fn names_with_several_forms(journal: &Journal) -> HashSet<Key> {
    let (mut first_forms, mut names) = (HashMap::new(), HashSet::new());
    for record in journal.unclaimed() {
        let first = first_forms.entry((&record.began.kind, &record.began.name));
        if *first.or_insert_with(|| written_form(record)) != written_form(record) {
            names.insert(record.began.by(By::Name));
        }
    }
    names
}

fn equal_keys(record: &Record) -> Vec<Key> {
    let (began, mut keys) = (&record.began, Vec::new());
    if record.is_superseded {
        return keys;
    }
    if record.is_saved {
        keys.extend([None, Some(began.cause)].map(|cause| began.by_saved(began.input(), cause)));
    } else if record.is_by_name || record.is_keyed() {
        keys.push(began.by_key());
        keys.extend((began.place != 0).then(|| began.by_place()));
    } else {
        keys.push(record.identity(Some(record.cause)));
        keys.extend(record.in_sequence().then(|| record.identity(None)));
    }
    keys
}

/// Whether a call that is not equal to this record could still be its call.
fn can_differ(record: &Record) -> bool {
    if record.is_keyed() {
        return !(record.began.optional || record.began.kind == RESULT);
    }
    // Format 1 has rows for failed tries too, and its replay never needs them.
    !record.is_by_name || record.ended.is_some()
}

fn similar_keys(record: &Record) -> Vec<Key> {
    if !can_differ(record) {
        return Vec::new();
    }
    let began = &record.began;
    let mut keys = vec![began.by(By::Name)];
    keys.extend((!began.work.is_empty()).then(|| began.by_work(By::Function)));
    let content = match &began.args {
        Some(args) => content_of(args),
        None => vec![began.input().into(), record.captured().into()],
    };
    for form in forms_of(record) {
        for work in [Some(began.work.clone()), None] {
            keys.push(began.by(By::Arguments {
                form,
                content: content.clone(),
                work,
            }));
        }
    }
    if !(record.is_keyed() || record.is_by_name) {
        let cause = (!record.in_sequence()).then_some(record.cause);
        keys.push(began.by(By::InputAndCause(began.input().into(), record.cause)));
        keys.push(began.by(By::Order {
            scope: record.scope(),
            cause,
        }));
    }
    keys
}

fn peer_keys(record: &Record) -> Vec<Key> {
    if !can_differ(record) {
        return Vec::new();
    }
    let began = &record.began;
    let attempt = record.attempt;
    let mut keys = vec![
        began.by(By::Attempt(attempt)),
        began.by(By::Used {
            attempt,
            work: began.work.clone(),
        }),
        began.by(By::Written {
            attempt,
            form: written_form(record),
        }),
    ];
    keys.extend((!record.in_sequence()).then(|| record.by_siblings()));
    for form in forms_of(record) {
        keys.extend([
            began.by(By::NameAndForm(form)),
            began.by_work(By::FunctionAndForm(form)),
        ]);
    }
    if record.is_keyed() {
        keys.push(began.by_work(By::FunctionAndKey(began.input().into())));
    }
    keys
}

/// Whether a call can belong to a saved record after the function has read its snapshot.
///
/// If a newer record has the name of a saved one, the function is a loop, and skips the saved ones.
/// Only a call after the `save` can show that it is no loop, so a carried record is not enough.
pub(crate) fn may_start_from_top<'a>(records: impl Iterator<Item = &'a Record>) -> bool {
    let (mut saved, mut newer) = (HashSet::new(), HashSet::new());
    let mut has_call_after_save = false;
    for record in records {
        let (began, is_saved) = (&record.began, record.is_saved);
        let is_unnamed = began.kind == ANSWER && began.place == 0;
        let topics = if is_saved { &mut saved } else { &mut newer };
        topics.insert((&began.name, is_unnamed.then(|| began.input())));
        has_call_after_save |= !is_saved && !record.is_carried;
    }
    has_call_after_save && saved.is_disjoint(&newer)
}
