//! Runs a scenario on the state machine. sdk/conformance/replay_scenarios.py has the format.

use std::mem::take;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value;

use crate::replay::calls::{Call, CallId, Mismatch, OrPause};
use crate::replay::journal::Journal;
use crate::replay::machine::Machine;
use crate::rows::{CALLS, REPAIR, Row};
use crate::wire::{list, text};

#[derive(Default)]
struct Scenario {
    rows: Vec<Arc<Row>>,
    floor: i64,
    retried_at: i64,
    corrected_at: i64,
    attempt: i64,
    token: String, // of the latest pause
    machine: Machine,
    labels: Vec<String>, // of the calls
    ids: Vec<i64>,       // of their records, which a snapshot takes from the machine
}

pub(super) fn play(scenario: &Value) -> Value {
    let rows = list(&scenario["rows"])
        .iter()
        .map(|row| Arc::new(Row::deserialize(row).unwrap()))
        .collect();
    let mut task = Scenario {
        rows,
        ..Scenario::default()
    };
    list(&scenario["runs"])
        .iter()
        .map(|run| task.run(run))
        .collect()
}

impl Scenario {
    fn run(&mut self, run: &Value) -> Value {
        self.attempt += 1;
        if let Some(decision) = run["decided"].as_str() {
            let (key, number) = (self.token.clone(), self.rows.len() as i64 + 1);
            self.rows.push(Arc::new(Row {
                key,
                number,
                ..Row::new(REPAIR, decision)
            }));
        }
        if run["retried"] == true {
            self.retried_at = self.rows.len() as i64;
        }
        if run["corrected"] == true {
            self.corrected_at = self.rows.len() as i64;
        }
        self.machine = Machine::new(
            Journal::new(&self.rows, self.floor, self.retried_at, self.corrected_at),
            run["strict"] == true,
            &text(&run["version"]),
        );
        list(&run["script"])
            .iter()
            .map(|operation| self.follow(operation))
            .collect()
    }

    fn follow(&mut self, operation: &Value) -> Vec<String> {
        let mut seen = match self.apply(operation) {
            Ok(seen) => seen,
            Err(pause) => return self.on_pause(*pause),
        };
        seen.extend(
            self.machine
                .warnings
                .drain(..)
                .map(|each| format!("warn {:?}", each.code).to_lowercase()),
        );
        self.machine
            .calls
            .iter()
            .for_each(|(id, call)| self.ids[*id] = call.record.unwrap_or_default());
        seen
    }

    fn on_pause(&mut self, pause: Mismatch) -> Vec<String> {
        let mut seen = vec![format!("pause {:?}", pause.code).to_lowercase()];
        if let Some(token) = pause.token {
            self.token = token;
            seen.push([vec!["decide".into()], pause.differing].concat().join(" "));
        }
        seen
    }

    /// The call for the field `with` of an operation.
    fn call_in(&self, operation: &Value) -> Call {
        let mut fields = operation["with"].clone();
        if let Some(unseen) = fields.get("unseen").cloned() {
            (fields["unseen"], fields["unseen_id"]) = (true.into(), unseen);
        }
        let mut call = Call {
            follows: self.id(&operation["follows"]),
            ..Call::deserialize(fields).unwrap()
        };
        if let Some(earlier) = call.follows.filter(|_| call.began.cause == 0) {
            call.began.cause = self.ids[earlier];
        }
        call
    }

    fn id(&self, label: &Value) -> Option<CallId> {
        self.labels.iter().rposition(|each| label == each)
    }

    fn labeled(&self, verb: &str, calls: &[CallId]) -> Vec<String> {
        calls
            .iter()
            .map(|call| format!("{verb} {}", self.labels[*call]))
            .collect()
    }

    fn write(&mut self, value: &Value) {
        let number = self.rows.len() as i64 + 1;
        let row = Row {
            order: take(&mut self.machine.events),
            number,
            attempt: self.attempt,
            value: value.clone(),
            ..Row::new(CALLS, CALLS)
        };
        self.rows.push(Arc::new(Row {
            order: Vec::deserialize(row.stored_order()).unwrap(),
            ..row
        }));
    }

    fn apply(&mut self, operation: &Value) -> OrPause<Vec<String>> {
        let (id, value) = (
            self.id(&operation["call"]).unwrap_or_default(),
            &operation["value"],
        );
        match operation["do"].as_str().unwrap() {
            "call" => {
                let call = self.call_in(operation);
                self.labels.push(text(&operation["call"]));
                self.ids.push(0);
                self.machine.call(self.labels.len() - 1, call)?;
            }
            "timing" => self.machine.on_timing(),
            "next" => return self.next(),
            "end" => {
                self.machine.wrote(
                    id,
                    Arc::new(Row {
                        value: value.clone(),
                        ..Row::default()
                    }),
                );
                self.machine
                    .end(id, operation["error"] == true, operation["final"] == true);
                self.write(value);
                if operation["unstored"] != true {
                    self.machine.stored(id);
                }
            }
            "stored" => self.machine.stored(id),
            "drop" => self
                .machine
                .drop(id, operation["late_ms"].as_u64().unwrap_or_default())?,
            "stall" => self.machine.stall(operation["queued"] == true)?,
            "key" => {
                return Ok(Vec::from_iter(self.machine.record(id).map(|each| {
                    format!("key {} {}", each.began.key, each.began.place)
                })));
            }
            "patched" => {
                return Ok(vec![
                    if self.machine.patched(&text(&operation["name"])) {
                        "new"
                    } else {
                        "old"
                    }
                    .into(),
                ]);
            }
            "flush" => self.write(value),
            "save" => {
                self.machine.mark();
                self.write(value);
                self.floor = self.rows.len() as i64;
                self.machine.saved();
            }
            "read_snapshot" => self.machine.matcher.index.has_read_snapshot = true,
            "ignore_order" => self.machine.ignore_order(),
            "complete" => self.machine.complete()?,
            "fail" => {
                let causes = Vec::from_iter(
                    list(&operation["causes"])
                        .iter()
                        .filter_map(|label| self.id(label)),
                );
                let defers = operation["defers"] == true;
                let again = self
                    .machine
                    .fail(&causes, defers.then_some(causes.as_slice()));
                self.write(value);
                return Ok(self.labeled("again", &again));
            }
            other => panic!("unknown operation {other}"),
        }
        Ok(Vec::new())
    }

    fn next(&mut self) -> OrPause<Vec<String>> {
        if let Some(call) = self.machine.next_delivery()? {
            let row = self.machine.record(call).unwrap().rows.last().unwrap();
            return Ok(vec![format!(
                "deliver {}={}",
                self.labels[call],
                text(&row.value)
            )]);
        }
        let calls = self.machine.next_executions()?;
        Ok(match self.machine.patience_ms() {
            Some(patience_ms) if calls.is_empty() => vec![format!("wait {patience_ms}")],
            _ => self.labeled("execute", &calls),
        })
    }
}
