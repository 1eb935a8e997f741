//! Tells the state machine what, apart from the outcomes, can have decided the order of calls.
//!
//! Branches of `join!` and `select!` have no identity. So this follows from two facts: which calls
//! are open, and for how many other futures the function waits (see branches.rs). Where these
//! leave a doubt, it assumes a race. That can pause a task, but never gives it a wrong outcome.

use std::collections::{HashMap, HashSet};

use crate::dispatcher::Sight;
use crate::replay::calls::{Call, CallId};
use crate::replay::index::Key;
use crate::replay::journal::Journal;
use crate::rows::SLEEP;
use crate::run::State;

#[derive(Default)]
pub(crate) struct Ordering {
    /// The scopes whose branches have made calls since their own latest one. The value says
    /// whether the function has polled all of these calls itself.
    forked_scopes: HashMap<i64, bool>,
    /// Calls without input that IO has woken while another branch could have made them too.
    contested: HashSet<Key>,
    /// Release 0.7 has begun the task, and has treated such calls as a loop.
    has_old_records: bool,
}

impl Ordering {
    pub fn new(journal: &Journal) -> Self {
        let has_old_records = journal
            .records
            .values()
            .any(|each| each.began.args.is_none());
        Self {
            has_old_records,
            ..Self::default()
        }
    }

    pub fn on_saved(&mut self) {
        self.contested.clear();
    }
}

/// The open calls, without the sleeps of timeouts.
pub(crate) struct OpenCalls {
    count: usize,
    by_scope: HashMap<i64, usize>,
}

impl State {
    pub fn open_calls(&self) -> OpenCalls {
        let mut open = OpenCalls {
            count: 0,
            by_scope: HashMap::new(),
        };
        for slot in self.dispatcher.slots.values().filter(|slot| !slot.is_timer) {
            open.count += 1;
            *open.by_scope.entry(slot.scope).or_default() += 1;
        }
        open
    }

    /// Whether the run has other equal calls than the journal. In lockstep, one outcome causes as
    /// many equal calls as in the first run. Otherwise IO was ready at once in only one of the
    /// runs, and the calls may be those of other branches.
    pub fn has_other_twins(&self) -> bool {
        let index = &self.machine.matcher.index;
        if index.unclaimed_count == 0 {
            return false;
        }
        let mut counts = HashMap::<Key, usize>::new();
        for call in self
            .dispatcher
            .new_calls()
            .filter(|call| call.unseen && call.began.late_ms == 0)
        {
            *counts
                .entry(call.identity(Some(index.cause_of(call))))
                .or_default() += 1;
        }
        counts
            .into_iter()
            .any(|(identity, count)| ![0, count].contains(&index.count_of(identity)))
    }

    /// Complete the description of a call, now that the function has settled.
    pub fn observe_order(&mut self, id: CallId, call: &mut Call, sight: Sight, open: &OpenCalls) {
        let scope = call.began.scope;
        if call.origin.is_timer {
            call.began.ordered = true;
            return;
        }
        let slot = self.dispatcher.slots.get(&id);
        let (is_direct, is_spawned) =
            slot.map_or((false, false), |slot| (slot.is_direct, slot.is_spawned));
        let has_rival = sight >= Sight::Collection;
        let is_alone = is_direct && !has_rival && open.count == 1;
        call.began.main = is_alone && scope == 0;
        call.began.ordered = scope != 0 && slot.is_some() && open.by_scope[&scope] == 1;
        // The loop over the results of a fan-out has not seen the error of an item.
        call.joins = is_alone && !self.has_open_fan_out();

        let is_late = call.began.late_ms != 0;
        if is_late && call.began.cause == 0 {
            self.find_cause(call, has_rival);
        } else if call.began.main {
            self.ordering.contested.clear();
        }
        let followed = call
            .follows
            .and_then(|earlier| self.machine.calls.get(&earlier));
        call.forked = call.began.cause == 0
            || is_late && !is_spawned
            || followed.is_some_and(Call::in_sequence);

        let has_branches = !self.ordering.forked_scopes.is_empty() || self.has_open_fan_out();
        let had_rival = has_branches && call.origin.had_other_futures;
        let is_late_branch = is_late && (has_rival && !call.began.main || had_rival);
        // IO can also end while the function still reacts. Its call is then not late, but may have
        // changed places with a twin.
        let may_be_twin = call.unseen && call.args.is_empty() && !call.in_sequence();
        let is_delayed_twin = may_be_twin && call.origin.follows_io && !is_late;
        if is_spawned || is_late_branch || is_delayed_twin {
            self.machine.on_timing();
        }
        self.observe_forks(call, is_direct);
    }

    /// IO has woken the branch of this call, so nothing shows which branch it is.
    ///
    /// If no other branch can have made the call, it continues a loop. Otherwise equal calls get
    /// equal causes, so that the machine sees them as twins.
    fn find_cause(&mut self, call: &mut Call, has_rival: bool) {
        let ordering = &mut self.ordering;
        let may_be_twin = call.origin.is_blind
            && !call.began.ordered
            && call.began.kind != SLEEP
            && !ordering.has_old_records;
        if may_be_twin && (has_rival || ordering.contested.contains(&call.by_input())) {
            ordering.contested.insert(call.by_input());
            call.began.main = false;
        } else {
            self.branches.continue_loop(call);
        }
    }

    /// A call of a sequence follows a race, unless the last of its branches was all it waited for.
    fn observe_forks(&mut self, call: &mut Call, is_direct: bool) {
        let (scope, forked_scopes) = (call.began.scope, &mut self.ordering.forked_scopes);
        if call.in_sequence()
            && let Some(were_direct) = forked_scopes.remove(&scope)
        {
            call.raced = call.origin.had_other_futures || !were_direct;
        }
        let parent = if call.in_sequence() {
            call.origin.parent_scope
        } else {
            Some(scope)
        };
        if let Some(parent) = parent.filter(|_| !call.joins) {
            *forked_scopes.entry(parent).or_insert(true) &= is_direct;
        }
    }
}
