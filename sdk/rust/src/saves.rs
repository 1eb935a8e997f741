//! `save`: stores a snapshot, and frees the rows that it replaces.

use std::collections::HashSet;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::dispatcher::Sight;
use crate::errors::Error;
use crate::replay::index::By;
use crate::replay::journal::{Dropped, Ended, Event};
use crate::rows::{CALLS, CLEANUP, REPAIR, RESULT, Row, SIGNAL};
use crate::run::{Run, State};
use crate::sends::send_items;
use crate::snapshots::Occasion;
use crate::wire::optional_text;

const SAVE: &str = "save"; // the name of the row that is the floor of a snapshot
const KEPT_ROWS_MAX: usize = 100; // after the function has read its snapshot, for calls that it makes before it skips
const OPEN_CALLS_MAX: usize = 250; // the rows between theirs are ranges, of which the broker accepts 1,000

#[derive(Default)]
pub(crate) struct Saves {
    /// The row of the latest `save`. Counts restart there, so keys contain it.
    pub key_floor: i64,
    /// When the function has first read its snapshot: the highest id of its calls. Each run repeats those.
    pub read_after: Option<i64>,
    /// What the function has saved last, also if an earlier run had passed this `save`.
    pub latest: Option<Value>,
}

impl Saves {
    pub fn new(key_floor: i64) -> Self {
        Self {
            key_floor,
            ..Self::default()
        }
    }
}

pub(crate) fn is_save(row: &Row) -> bool {
    row.kind == CALLS && row.name == SAVE
}

/// What a `save` does.
#[derive(PartialEq)]
enum Save {
    /// An earlier run has passed it.
    Nothing,
    SameFloor,
    NewFloor,
}

impl State {
    pub fn read_snapshot(&mut self) -> Value {
        if self.saves.read_after.is_none() {
            self.catch_up(Sight::OnlyCalls);
            let newest = self
                .machine
                .calls
                .values()
                .filter_map(|call| call.record)
                .max();
            self.saves.read_after = Some(newest.unwrap_or_default().max(self.machine.position));
            self.machine.matcher.index.has_read_snapshot = true;
        }
        self.saves
            .latest
            .as_ref()
            .unwrap_or(&self.snapshot.value)
            .clone()
    }

    fn begin_save(&mut self, run: &Run) -> Save {
        self.catch_up(Sight::OnlyCalls);
        self.branches.on_saved();
        self.ordering.on_saved();
        self.sent.keys.restart();
        if run.waits.is_durable() {
            self.children.on_saved();
        }
        let machine = &mut self.machine;
        if run.is_dry || self.paused.is_some() || machine.is_behind() {
            machine.restart_counts();
            if machine
                .journal()
                .records
                .get(&machine.position)
                .is_some_and(|latest| latest.is_by_name)
            {
                self.saves.key_floor = self.saves.key_floor.max(machine.position); // format 1 has no marks
            }
            return Save::Nothing;
        }
        self.dispatcher.is_saving = true;
        if machine.position <= machine.journal().last_saved {
            machine.restart_counts();
            return Save::SameFloor;
        }
        let (has_read_snapshot, starts_from_top) = (
            machine.matcher.index.has_read_snapshot,
            machine.matcher.index.starts_from_top,
        );
        if !run.waits.is_durable() {
            self.writer.queue.clear();
            machine.events.clear();
        }
        machine.mark();
        if run.waits.is_durable() {
            self.enqueue(Row::new(CALLS, SAVE).into());
        }
        self.machine.saved();
        // The snapshot can still have answers.
        (
            self.machine.matcher.index.has_read_snapshot,
            self.machine.matcher.index.starts_from_top,
        ) = (has_read_snapshot, starts_from_top);
        (self.dispatcher.failed, self.sent) = Default::default();
        Save::NewFloor
    }

    /// The rows after the calls that each run repeats.
    pub fn rows_after_read(&self) -> &[Arc<Row>] {
        let Some(read_after) = self.saves.read_after else {
            return &[];
        };
        let is_repeated = |row: &Arc<Row>| calls_of(row).any(|id| id <= read_after);
        &self.rows[self
            .rows
            .iter()
            .rposition(is_repeated)
            .map_or(0, |index| index + 1)..]
    }

    /// The rows that no run needs any more. A clean-up replays the function, so it needs all before it.
    fn replaced_rows(&self, floor: i64) -> Vec<Arc<Row>> {
        let rows = self.rows_after_read();
        let open = HashSet::<i64>::from_iter(
            self.machine
                .open
                .iter()
                .filter_map(|call| self.machine.calls[call].record),
        );
        if rows.iter().any(|row| row.kind == CLEANUP) || open.len() >= OPEN_CALLS_MAX {
            return Vec::new();
        }
        let is_replaced =
            |row: &&Arc<Row>| row.number < floor && !calls_of(row).any(|id| open.contains(&id));
        rows[kept_count(rows)..]
            .iter()
            .filter(is_replaced)
            .cloned()
            .collect()
    }
}

/// The ids of the calls that need this row.
fn calls_of(row: &Row) -> impl Iterator<Item = i64> {
    let id_in = |event: &Event| match event {
        Event::Call(began) if !began.optional => Some(began.id),
        Event::Row { id }
        | Event::Void { id, .. }
        | Event::End(Ended { id, .. })
        | Event::Drop(Dropped { id, .. }) => Some(*id),
        _ => None,
    };
    row.order
        .iter()
        .filter_map(id_in)
        .chain((row.order.is_empty() && row.kind != REPAIR).then_some(row.number))
}

/// The number of rows before the function repeats a name, and so has begun its loop.
fn kept_count(rows: &[Arc<Row>]) -> usize {
    let mut seen = HashSet::new();
    let mut repeats = |event: &Event| matches!(event, Event::Call(began) if !began.optional && !seen.insert(began.by(By::Name)));
    let count = rows
        .iter()
        .take(KEPT_ROWS_MAX)
        .take_while(|row| !row.order.iter().any(&mut repeats))
        .count();
    rows[..count]
        .iter()
        .rposition(|row| !is_save(row))
        .map_or(0, |index| index + 1)
}

impl Run {
    /// See `RunningTask::save`.
    pub async fn save(self: &Arc<Self>, value: Value) -> Result<(), Error> {
        self.state().saves.latest = Some(value.clone());
        self.state().last_answers.clear(); // A run that starts from the snapshot never passes the questions.
        if self.id.is_empty() {
            return Ok(());
        }
        let work = self.waits.enter().await?;
        let saving = self.saving.clone().lock_owned().await;
        let sends = send_items(&self.take_sends());
        let (run, save) = (self.clone(), self.state().begin_save(self));
        if save == Save::Nothing {
            return Ok(());
        }
        // The machine has passed the snapshot, so this must end, also if the function drops the call.
        let storing = tokio::spawn(async move {
            let (result, _guards) = (run.store_snapshot(value, sends, save).await, (work, saving));
            run.change(|state| state.dispatcher.is_saving = false);
            result
        });
        let result = storing
            .await
            .map_err(|_| Error::canceled("the runtime has ended"))?;
        self.change(|state| state.branches.is_reacting |= !state.branches.is_spawned()); // as at the start of the next run
        result
    }

    async fn store_snapshot(
        self: &Arc<Self>,
        value: Value,
        sends: Option<Vec<Value>>,
        save: Save,
    ) -> Result<(), Error> {
        self.flush().await?;
        let (floor, replaced, snapshot) = {
            let mut state = self.state();
            let (mut floor, mut replaced) = (state.snapshot.floor, Vec::new());
            if save == Save::NewFloor {
                floor = state
                    .rows
                    .iter()
                    .rfind(|row| is_save(row))
                    .or(state.rows.last())
                    .map_or(floor, |row| row.number);
                state.saves.key_floor = floor;
                replaced.extend(state.replaced_rows(floor));
            }
            let first = state.snapshot.has_message.then(|| self.link.first());
            (
                floor,
                replaced,
                state.snapshot.next(&value, first, Occasion::Save { floor }),
            )
        };
        self.link.update(json!({"snapshot": snapshot, "sends": sends, "free": self.free_field(&replaced).await?})).await?;
        let mut state = self.state();
        state.snapshot.on_saved(value, floor);
        state.rows.retain(|row| {
            replaced
                .binary_search_by_key(&row.number, |each| each.number)
                .is_err()
        });
        replaced
            .iter()
            .filter(|row| row.kind == SIGNAL)
            .for_each(|row| state.signals.forget(row.reference));
        Ok(())
    }

    async fn free_field(&self, rows: &[Arc<Row>]) -> Result<Option<Value>, Error> {
        let ranges = rows.chunk_by(|row, next| row.number + 1 == next.number);
        let steps =
            Vec::from_iter(ranges.map(|range| [range[0].number, range[range.len() - 1].number]));
        let signals = rows
            .iter()
            .filter(|row| row.kind == SIGNAL)
            .map(|row| row.reference);
        let signals = HashSet::<i64>::from_iter(
            signals.filter(|number| self.state().signals.is_read(*number)),
        );
        let mut children = Vec::new();
        for row in rows {
            if row.kind == RESULT {
                children.extend(optional_text(&self.store.value(row).await?["node"]));
            }
        }
        Ok((!rows.is_empty())
            .then(|| json!({"steps": steps, "signals": signals, "children": children})))
    }
}
