//! Compares the arguments of a call with those of its *peers*: the records with one name.
//!
//! An argument can differ for two reasons. It names another item, or it varies between runs, as a
//! token or a timestamp does. One record cannot show which reason applies, but several can: the
//! item is what tells them apart. Each question takes constant time, after one pass over them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Mutex, MutexGuard};

use super::calls::{ALL_CAPTURED, Call, WHOLE_INPUT};
use super::journal::{Arguments, Record};

/// The name of an argument, and its digest.
type Argument = (String, String);
/// What the items of one fan-out have in common: whether they are in a sequence, their cause, and
/// the names of their arguments.
type Origin = (bool, i64, Vec<String>);
/// For each origin, digests of some arguments and `twin`: how these records differ from each other.
type Projection = HashMap<(Origin, Vec<String>, bool), HashSet<Arguments>>;

/// Records with one name or one function. `remove` must learn of each that is claimed.
pub(super) struct Peers {
    members: BTreeMap<i64, Member>,
    has_old_records: bool,
    owners: HashMap<Argument, Vec<i64>>,
    origin_sizes: HashMap<Origin, usize>,
    /// The arguments that tell the records of one attempt apart. A token does not.
    telling: HashSet<String>,
    unclaimed: Mutex<Unclaimed>,
    /// The projections, by the names of the arguments.
    projections: Mutex<HashMap<Vec<String>, Projection>>,
}

struct Member {
    args: Arguments,
    cause: i64,
    origin: Origin,
    /// Whether the record has followed no void error.
    is_firm: bool,
    is_twin: bool,
    may_be_failed_fallback: bool,
}

/// The unclaimed peers, and how many of them have each property.
#[derive(Default)]
struct Unclaimed {
    ids: BTreeSet<i64>,
    arguments: HashMap<Argument, isize>,
    names: HashMap<String, isize>,
    causes: HashMap<i64, isize>,
    firm_count: isize,
    fallback_count: isize,
}

impl Unclaimed {
    fn count(&mut self, member: &Member, change: isize) {
        for (name, digest) in member.args.clone() {
            *self.names.entry(name.clone()).or_default() += change;
            *self.arguments.entry((name, digest)).or_default() += change;
        }
        *self.causes.entry(member.cause).or_default() += change;
        if member.is_firm {
            self.firm_count += change;
        }
        if member.may_be_failed_fallback {
            self.fallback_count += change;
        }
    }

    fn has(&self, argument: &Argument) -> bool {
        self.arguments.get(argument).is_some_and(|count| *count > 0)
    }
}

impl Peers {
    pub fn new(records: &[&Record]) -> Self {
        let has_old_records = records.iter().any(|each| each.began.args.is_none());
        let mut peers = Self {
            members: BTreeMap::new(),
            has_old_records,
            owners: HashMap::new(),
            origin_sizes: HashMap::new(),
            telling: HashSet::new(),
            unclaimed: Mutex::default(),
            projections: Mutex::default(),
        };
        let mut first_digests = HashMap::new(); // by attempt and name
        for record in records {
            let (id, args) = (record.began.id, peers.recorded(record));
            for (name, digest) in args.clone() {
                let first = first_digests.entry((record.attempt, name.clone()));
                if *first.or_insert(digest.clone()) != digest {
                    peers.telling.insert(name.clone());
                }
                peers.owners.entry((name, digest)).or_default().push(id);
            }
            let origin = peers.origin(record);
            *peers.origin_sizes.entry(origin.clone()).or_default() += 1;
            let member = Member {
                args,
                cause: record.cause,
                origin,
                is_firm: !record.is_after_void,
                is_twin: record.began.twin,
                may_be_failed_fallback: record.may_be_failed_fallback(),
            };
            if !record.is_claimed {
                let mut unclaimed = peers.unclaimed();
                unclaimed.ids.insert(id);
                unclaimed.count(&member, 1);
            }
            peers.members.insert(id, member);
        }
        peers
    }

    pub fn remove(&self, id: i64) {
        let mut unclaimed = self.unclaimed();
        if unclaimed.ids.remove(&id) {
            unclaimed.count(&self.members[&id], -1);
        }
    }

    fn unclaimed(&self) -> MutexGuard<'_, Unclaimed> {
        self.unclaimed.lock().unwrap()
    }

    fn given(&self, call: &Call) -> Arguments {
        if self.has_old_records {
            return as_old_arguments(&call.input, &call.began.captured);
        }
        call.args.clone()
    }

    fn recorded(&self, record: &Record) -> Arguments {
        if self.has_old_records {
            return as_old_arguments(record.began.input(), record.captured());
        }
        record.began.args.clone().unwrap_or_default()
    }

    fn origin(&self, record: &Record) -> Origin {
        (
            record.in_sequence(),
            record.cause,
            self.recorded(record).into_keys().collect(),
        )
    }

    fn project(&self, names: &[String]) -> Projection {
        let mut projection = Projection::new();
        for member in self.members.values() {
            let args = &member.args;
            let digests = names
                .iter()
                .map(|name| args.get(name).cloned().unwrap_or_default());
            let mut telling = args.clone();
            telling.retain(|name, _| self.telling.contains(name));
            projection
                .entry((member.origin.clone(), digests.collect(), member.is_twin))
                .or_default()
                .insert(telling);
        }
        projection
    }

    // --- Questions -------------------------------------------------------------------------------

    pub fn size(&self) -> usize {
        self.members.len()
    }

    pub fn unclaimed_count(&self) -> usize {
        self.unclaimed().ids.len()
    }

    pub fn is_unclaimed(&self, id: i64) -> bool {
        self.unclaimed().ids.contains(&id)
    }

    pub fn has_unclaimed(&self, is_wanted: impl Fn(i64) -> bool) -> bool {
        self.unclaimed().ids.iter().copied().any(is_wanted)
    }

    pub fn first_unclaimed(&self) -> Option<i64> {
        self.unclaimed().ids.first().copied()
    }

    pub fn last_unclaimed(&self) -> Option<i64> {
        self.unclaimed().ids.last().copied()
    }

    /// Whether an unclaimed record has followed no void error.
    pub fn has_firm_record(&self) -> bool {
        self.unclaimed().firm_count > 0
    }

    /// Whether each unclaimed record may be a failed fallback.
    pub fn has_only_fallbacks(&self) -> bool {
        let unclaimed = self.unclaimed();
        unclaimed.fallback_count == unclaimed.ids.len() as isize
    }

    pub fn has_unclaimed_cause(&self, cause: i64) -> bool {
        self.unclaimed()
            .causes
            .get(&cause)
            .is_some_and(|count| *count > 0)
    }

    /// The records that share a value with the call which no other record has.
    pub fn singled_out(&self, call: &Call) -> Vec<i64> {
        if self.size() < 2 {
            return Vec::new();
        }
        let owners = self
            .given(call)
            .into_iter()
            .filter_map(|each| self.owners.get(&each));
        owners
            .filter(|ids| ids.len() == 1)
            .map(|ids| ids[0])
            .collect()
    }

    /// Whether some arguments single out this record, and all of them have one of these names.
    pub fn is_singled_out_only_by(&self, names: &HashSet<String>, call: &Call, id: i64) -> bool {
        let is_unique = |each: &Argument| self.owners.get(each).is_some_and(|ids| *ids == [id]);
        let unique = Vec::from_iter(self.given(call).into_iter().filter(is_unique));
        self.size() > 1 && !unique.is_empty() && unique.iter().all(|(name, _)| names.contains(name))
    }

    pub fn unclaimed_singled_out(&self, call: &Call) -> Option<i64> {
        self.singled_out(call)
            .into_iter()
            .find(|id| self.is_unclaimed(*id))
    }

    /// Whether no other record has the cause and the parameters of this one.
    pub fn is_alone(&self, record: &Record) -> bool {
        self.origin_sizes.get(&self.origin(record)) == Some(&1)
    }

    pub fn has_parameters_of(&self, call: &Call, record: &Record) -> bool {
        self.given(call).keys().eq(self.recorded(record).keys())
    }

    /// Whether the agreeing arguments together exclude each record for another item.
    pub fn agrees_in_item(&self, call: &Call, record: &Record) -> bool {
        let recorded = self.recorded(record);
        let agreeing = self
            .given(call)
            .into_iter()
            .filter(|(name, digest)| recorded.get(name) == Some(digest));
        let (names, digests): (Vec<_>, Vec<_>) = agreeing.unzip();
        let mut projections = self.projections.lock().unwrap();
        let projection = projections
            .entry(names)
            .or_insert_with_key(|names| self.project(names));
        // A twin was equal to an earlier call of its run, so it is no further item.
        let group = |is_twin| projection.get(&(self.origin(record), digests.clone(), is_twin));
        group(false)
            .or_else(|| group(true))
            .is_some_and(|variants| variants.len() == 1)
    }

    /// Whether the call differs in an argument that tells the records apart.
    pub fn differs_in_item(&self, call: &Call, record: &Record) -> bool {
        let recorded = self.recorded(record);
        self.given(call)
            .iter()
            .any(|(name, digest)| self.telling.contains(name) && recorded.get(name) != Some(digest))
    }

    /// Whether another record has the value that this one has for an argument.
    pub fn is_shared(&self, record: &Record, name: &str) -> bool {
        let digest = self.recorded(record).get(name).cloned().unwrap_or_default();
        let owners = self.owners.get(&(name.to_owned(), digest));
        owners.is_some_and(|ids| ids.len() > 1)
    }

    /// Whether some arguments tell the records apart, and the call agrees with this record in all
    /// of them. A single record shows nothing.
    pub fn shows_same_item(&self, call: &Call, record: &Record) -> bool {
        let is_telling = |name| self.telling.contains(name);
        self.given(call).keys().any(is_telling) && !self.differs_in_item(call, record)
    }

    /// Whether it is certain that no unclaimed record has one of the call's values.
    pub fn shares_no_value(&self, call: &Call) -> bool {
        // One digest for several values does not show whether one of them is equal. A large object
        // has such a digest, and so does each record of release 0.7.
        let is_comparable =
            call.value_count == call.args.len() && (call.value_count == 1 || !self.has_old_records);
        let unclaimed = self.unclaimed();
        is_comparable
            && !self
                .given(call)
                .into_iter()
                .any(|each| unclaimed.has(&each))
    }

    /// Whether the call has nothing in common with any unclaimed record, except constants.
    pub fn differs_from_unclaimed(&self, call: &Call) -> bool {
        let (given, unclaimed) = (Vec::from_iter(self.given(call)), self.unclaimed());
        let is_constant = |argument| self.size() > 1 && self.owners[argument].len() == self.size();
        if given
            .iter()
            .any(|each| unclaimed.has(each) && !is_constant(each))
        {
            return false;
        }
        // A record that lacks an argument could belong to any item.
        let is_in_all = |name| {
            unclaimed.names.get(name).copied().unwrap_or_default() == unclaimed.ids.len() as isize
        };
        given
            .iter()
            .any(|each| is_in_all(&each.0) && !unclaimed.has(each))
    }
}

fn as_old_arguments(whole_input: &str, captured: &str) -> Arguments {
    let mut args = Arguments::from([(WHOLE_INPUT.into(), whole_input.into())]);
    if !captured.is_empty() {
        args.insert(ALL_CAPTURED.into(), captured.into());
    }
    args
}
