//! New code for open tasks: patch markers, the pause of a task that does not fit, and a check that finds it before a deployment.

use std::fmt;
use std::mem::take;
use std::slice::from_mut;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use tracing::warn;

use crate::cleanup::CLEANUP_OF;
use crate::client::Client;
use crate::consumer::Consumer;
use crate::dispatcher::Sight;
use crate::errors::{Error, Failure};
use crate::logs::report;
use crate::options::{CheckReplay, ConsumeOptions, Reply};
use crate::reference::corrupted;
use crate::replay::calls::{ALL_CAPTURED, Difference, Mismatch, WHOLE_INPUT};
use crate::replay::journal::Began;
use crate::rows::{Row, WARNING};
use crate::run::{Run, State};
use crate::running_task::RunningTask;
use crate::sealing::stored_name;
use crate::snapshots::load_snapshot;
use crate::step_store::StepStore;
use crate::task_link::{Link, Update};
use crate::wire::{WireMessage, header, integer, short_reason};
use crate::workers::{Function, boxed, call_function};

const PAUSE_DELAY: Duration = Duration::from_secs(60); // before a task returns whose pause is not stored
/// The advice for an operator. Both decisions are irreversible, and only a person can know which
/// one is right.
const ADVICE: &str = "Roll back the change, or decide: `accept` the recorded outcome if this is \
    the same call, and `run` the call only if it is another one. A decision also holds for the \
    items of the same fan-out that differ in the same arguments";

impl RunningTask {
    /// Marks a deliberate change of the code: `if task.patched("fraud check") { ...the new path... }`. It is false if the task has
    /// passed this point without the marker.
    pub fn patched(&self, name: &str) -> bool {
        let scope = self.scope();
        if scope.step.is_some() {
            return true; // no replay runs this code
        }
        scope.run.change(|state| {
            state.catch_up(Sight::OnlyCalls);
            state
                .machine
                .patched(&stored_name(scope.run.secret(), name))
        })
    }
}

/// A place where a function does not match the journal of a task: [`Client::check_replay`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ReplayDifference {
    /// The id of the task.
    pub task: String,
    /// What differs.
    pub reason: String,
    /// The recorded call.
    pub expected: String,
    /// The call of the function.
    pub actual: String,
    /// Whether the task would pause. If not, it would continue with a warning.
    pub pauses: bool,
}

impl fmt::Display for ReplayDifference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} (expected: {}; actual: {})",
            self.reason, self.expected, self.actual
        )
    }
}

impl Mismatch {
    fn reason(&self) -> String {
        let text = match self.code {
            Difference::Added => "the function makes another call than in its first run",
            Difference::Missing => "the function does not make a recorded call",
            Difference::Changed => "the input of a call has changed",
            Difference::Ambiguous => {
                "concurrent calls cannot be told apart: use `task.map`, \
                or give each one a `branch` or a stable `input`"
            }
            Difference::Taken => {
                "a call has got an outcome that fits a later call better: their order has changed"
            }
            Difference::Shuffled => {
                "the input of a call has changed, and can be that of another item: \
                keep the order of the items, or give each one a `branch`"
            }
            Difference::Renamed => {
                "a recorded step would run again under another name: restore its name"
            }
            Difference::Canceled => "the function cancels other calls than in its first run",
            Difference::Patch => "the function does not reach a recorded patch marker",
            Difference::Type => "a recorded value does not fit its type",
            Difference::Items => {
                "the items of a fan-out have changed: get them from a step, \
                or give them a stable `key`"
            }
            Difference::Raised => "the function fails before the end of its journal",
        };
        if self.detail.is_empty() {
            text.into()
        } else {
            format!("{text}: {}", self.detail)
        }
    }

    fn describe(&self, task: &str, pauses: bool) -> ReplayDifference {
        let text = |call: &Began| format!("{} {:?}", call.kind, call.name);
        let [expected, mut actual] =
            [&self.expected, &self.actual].map(|call| call.as_ref().map_or("no call".into(), text));
        if !self.site.is_empty() {
            actual += &format!(" at {}", self.site);
        }
        if !self.differing.is_empty() {
            let shown = |name: &String| match name.as_str() {
                WHOLE_INPUT => "input".into(),
                ALL_CAPTURED => "captured values".into(),
                name => format!("`{name}`"),
            };
            let names = Vec::from_iter(self.differing.iter().map(shown));
            actual += &format!(", which differs in {}", names.join(", "));
        }
        ReplayDifference {
            task: task.into(),
            reason: self.reason(),
            expected,
            actual,
            pauses,
        }
    }
}

impl State {
    pub fn keep_warning(&mut self, name: &str, error: String) {
        if self.warned.insert(error.clone()) {
            warn!("{error}");
            self.writer.queue.push(
                Row {
                    error,
                    ..Row::new(WARNING, name)
                }
                .into(),
            );
        }
    }
}

impl Run {
    /// Make rows of the new warnings, which leave with the next write.
    pub fn keep_warnings(&self, state: &mut State) {
        if self.is_dry {
            return;
        }
        for warning in take(&mut state.machine.warnings) {
            let error = warning.describe(&self.id, false).to_string();
            state.keep_warning(&format!("{:?}", warning.code).to_lowercase(), error);
        }
    }

    /// Report the pause. The error is `RetryLater` if the worker must return the message instead.
    pub async fn pause(&self) -> Result<(), Error> {
        let Some(mismatch) = self.state().paused.clone() else {
            return Ok(());
        };
        if let Some(reason) = self.link.missing_key.get() {
            // A worker of the same version can have the key.
            return Err(Error::retry_later(PAUSE_DELAY, reason));
        }
        let difference = mismatch.describe(&self.id, true);
        report(&format!(
            "the task of message {} pauses: {difference}",
            self.link.current.msg_id
        ));
        // The detail of these differences is the text of an error.
        if matches!(mismatch.code, Difference::Raised | Difference::Type) {
            self.link.raised.add(&mismatch.detail);
        }
        let raised = self.link.raised.are_in(&difference.reason);
        let mut pause = json!({
            "reason": short_reason(&difference.reason),
            "expected": difference.expected,
            "actual": short_reason(&difference.actual),
        });
        if let Some(token) = mismatch.token {
            pause["reason"] = format!("{}. {ADVICE}", difference.reason).into();
            pause["call"] = token.into();
        }
        let update = Update::task("TASK.UPDATE", json!({"pause": pause, "raised": raised}));
        match self.link.send(update).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::retry_later(PAUSE_DELAY, difference.to_string())),
        }
    }
}

impl Client {
    /// Replay the open tasks of a mailbox with this function, and return the differences. It executes no step, and changes no task.
    /// Code outside steps does run.
    pub fn check_replay<F, R, E>(
        &self,
        mail_address: &str,
        function: impl Fn(RunningTask) -> F + Send + Sync + 'static,
    ) -> CheckReplay<Reply<Vec<ReplayDifference>>>
    where
        F: Future<Output = Result<R, E>> + Send + 'static,
        R: Serialize,
        E: Into<Failure>,
    {
        let (client, address, function) = (self.clone(), mail_address.to_owned(), boxed(function));
        CheckReplay::call(move |options| async move {
            let open_tasks = || client.task_list(&address).state(["open"]);
            let (mut page, mut differences) = (open_tasks().await?, Vec::new());
            let options = ConsumeOptions {
                strict: options.strict,
                ..ConsumeOptions::default()
            };
            let consumer = Consumer::new(
                &client,
                &client.known_address(&address),
                options,
                None,
                None,
            );
            loop {
                for status in page.items.iter().filter(|status| status.attempt > 0) {
                    match check(
                        &consumer,
                        status.id.rsplit('/').next().unwrap_or_default(),
                        &function,
                    )
                    .await
                    {
                        Err(failure) if failure.code() == "TASK_NOT_FOUND" => {} // it has ended meanwhile
                        found => differences.extend(found.map_err(|failure| {
                            failure.with_note(&format!("; the task is {}", status.id))
                        })?),
                    }
                }
                let Some(next) = page.next else {
                    return Ok(differences);
                };
                page = open_tasks().after(next).await?;
            }
        })
    }
}

async fn check(
    consumer: &Arc<Consumer>,
    name: &str,
    function: &Function,
) -> Result<Vec<ReplayDifference>, Error> {
    let (client, address) = (&consumer.client, consumer.mail_address());
    let mut reply = client
        .call(
            "TASK.GET",
            &[address, name],
            json!({"limit": 0, "details": true}),
        )
        .await?;
    if integer(&reply["steps"]) == 0 {
        return Ok(Vec::new()); // a function without steps would do its work
    }
    let input = reply
        .get_mut("input")
        .ok_or_else(|| corrupted("the broker does not have the input of a task"))?;
    input["msg_id"] = 0.into(); // the broker does not keep it
    let mut message = WireMessage::from(input)?.message()?;
    message.task = name.into();
    client
        .on_fetched(from_mut(&mut message), address, false)
        .await;
    if !message.seal_error.is_empty() {
        return Err(Error::not_sealed(&message.seal_error));
    }
    let mut link = Link::new(consumer.clone(), message);
    link.is_for_check = true;
    let link = Arc::new(link);
    let (snapshot, mut store) = (load_snapshot(&link).await?, StepStore::new(&link, name));
    let rows = store.load().await?;
    if header(&link.current.headers, CLEANUP_OF).is_some() {
        return Ok(Vec::new());
    }
    let run = Run::new(&link, store, rows, snapshot, true);
    run.execute(call_function(&run, function)).await;
    let State {
        machine,
        paused,
        aborted,
        ..
    } = &*run.state();
    aborted.clone().map_or(Ok(()), Err)?;
    let warnings = machine
        .warnings
        .iter()
        .map(|warning| warning.describe(&run.id, false));
    Ok(warnings
        .chain(
            paused
                .iter()
                .map(|mismatch| mismatch.describe(&run.id, true)),
        )
        .collect())
}
