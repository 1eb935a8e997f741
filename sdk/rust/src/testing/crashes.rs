//! Runs a function with a crash after each of its steps in turn, and reports what it repeats.

use std::collections::{BTreeMap, HashSet};

use super::script::Crashes;
use super::{Outcome, Simulation};
use crate::forms::decisions::{DONE, START};
use crate::rows::STEP;
use crate::task_steps::StoredStep;

/// The result of [`Simulation::crash_report`]. A correct function has no repeats and no differences.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct CrashReport {
    /// The outcome without a crash.
    pub outcome: Outcome,
    /// The points after which the worker has crashed.
    pub crashes: Vec<String>,
    /// What has happened more often because of a crash.
    pub repeats: Vec<Repeat>,
    /// The replays that did not fit the first run or the script.
    pub differences: Vec<String>,
}

/// An action that a crash has repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Repeat {
    /// The name of an effect, a step, a recipient or a final state.
    pub what: String,
    /// The point of the crash.
    pub after: String,
    /// How often it has happened with this crash.
    pub times: usize,
    /// How often it has happened without one.
    pub expected: usize,
}

impl Simulation {
    /// An effect whose count [`crash_report`](Self::crash_report) compares, such as sent e-mails.
    pub fn effect(mut self, name: &str, count: impl Fn() -> usize + Send + Sync + 'static) -> Self {
        self.effects.push((name.into(), Box::new(count)));
        self
    }

    /// Run the task without a crash, and then once for each step, with a crash after it.
    ///
    /// # Panics
    ///
    /// As [`run`](Self::run) does, and if the task fails without any crash: then it would repeat nothing.
    pub async fn crash_report(self) -> CrashReport {
        let before = self.effect_counts();
        let outcome = self.run_with(Crashes::Never).await.fitting();
        let has_failed = outcome.state != "completed" && self.script.cancel_at.is_none();
        assert!(
            !has_failed,
            "the task fails without any crash: {}",
            outcome.reason
        );
        let calm = self.counts(&outcome, &before);
        let mut report = CrashReport {
            outcome,
            ..CrashReport::default()
        };
        for skipped in 0.. {
            let before = self.effect_counts();
            let trial = self.run_with(Crashes::Once { skipped }).await;
            let Some(point) = trial.crash_point else {
                break;
            };
            match trial.outcome {
                Ok(outcome) => {
                    let actions =
                        self.counts(&outcome, &before)
                            .into_iter()
                            .map(|(what, times)| Repeat {
                                expected: calm.get(&what).copied().unwrap_or_default(),
                                after: point.clone(),
                                what,
                                times,
                            });
                    report
                        .repeats
                        .extend(actions.filter(|each| each.times > each.expected));
                }
                Err(problem) => report
                    .differences
                    .push(format!("{problem} (with a crash after {point})")),
            }
            report.crashes.push(point);
        }
        report
    }

    fn effect_counts(&self) -> Vec<usize> {
        self.effects.iter().map(|(_, count)| count()).collect()
    }

    /// How often each action has happened. `before` has the counts of the effects at the start.
    fn counts(&self, outcome: &Outcome, before: &[usize]) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::from([
            (format!("the state {}", outcome.state), 1),
            ("questions".into(), outcome.questions.len()),
        ]);
        for ((name, count), before) in self.effects.iter().zip(before) {
            counts.insert(name.clone(), count().saturating_sub(*before));
        }
        let rows = outcome.steps.iter().chain(&outcome.cleanup);
        // The number of rows `NAME:done` depends on timing: items that complete together share one.
        let done_rows: HashSet<String> = rows.clone().filter_map(done_row_after).collect();
        let steps = rows
            .filter(|row| row.kind == STEP && !done_rows.contains(&row.name))
            .map(|row| format!("the step '{}'", row.name));
        let subtasks = outcome
            .subtasks
            .iter()
            .map(|(to, _)| format!("subtasks for {to}"));
        let messages = outcome
            .sent
            .iter()
            .map(|(to, _)| format!("messages to {to}"));
        for action in steps.chain(subtasks).chain(messages) {
            *counts.entry(action).or_default() += 1;
        }
        counts
    }
}

/// If a row is the first one of a fan-out, the name of the rows that record its completions.
fn done_row_after(row: &StoredStep) -> Option<String> {
    // The name of a timeout's row, or of a step of the program, can have this suffix too.
    let name = row.name.strip_suffix(START)?;
    let plan = row.result.0.as_object()?;
    (plan.contains_key("limit") && plan.contains_key("keys")).then(|| format!("{name}{DONE}"))
}
