//! Runs the function of a worker in a unit test, without a broker. Sleeps pass at once.
//!
//! ```
//! use mq9::testing::Simulation;
//! use mq9::{Error, RunningTask};
//!
//! async fn refund(task: RunningTask) -> Result<bool, Error> {
//!     let invoice: String = task.call("Billing Desk", task.message.text()).name("invoice").await?;
//!     task.ask_for(&format!("Refund {invoice}?")).name("approval").await
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Error> {
//! let outcome = Simulation::new(refund, "order 7").subtask("Billing Desk", "20 EUR").answer("approval", true).run().await;
//! assert!(outcome.result::<bool>()?);
//! # Ok(())
//! # }
//! ```

mod crashes;
mod script;
mod stand_in;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use self::crashes::{CrashReport, Repeat};
pub use self::script::User;
use self::script::{Crashes, Script, Timed, address_key};
use self::stand_in::{ADDRESS, StandIn};
use crate::client::{Client, Core};
use crate::connection::Connection;
use crate::consumer::Worker;
use crate::errors::{Error, Failure};
use crate::message::{Json, Payload};
use crate::patience::Patience;
use crate::retry::Event;
use crate::running_task::RunningTask;
use crate::sealing::Sealer;
use crate::task_steps::StoredStep;

const RUNS_MAX: usize = 1000;
const CALL_TIMEOUT: Duration = Duration::from_secs(3600); // the stand-in replies at once, or not at all

/// One task for a function, and what the world around it does.
///
/// Several values for one question or address are used in their order, and the last one for all later calls. The methods panic if
/// JSON cannot represent a value.
#[must_use = "a simulation does nothing until it is run"]
pub struct Simulation {
    start_worker: Box<dyn Fn(&Client) -> Worker + Send + Sync>,
    input: Payload,
    script: Script,
    effects: Vec<(String, Count)>,
}

type Count = Box<dyn Fn() -> usize + Send + Sync>;

/// One execution of a simulation.
struct Trial {
    /// The error says why the script does not fit.
    outcome: Result<Outcome, String>,
    crash_point: Option<String>,
}

impl Trial {
    fn fitting(self) -> Outcome {
        self.outcome
            .unwrap_or_else(|problem| panic!("the script does not fit the function: {problem}"))
    }
}

impl Simulation {
    /// The function is one for [`Client::work`], and the payload one for [`Client::submit`], without files.
    pub fn new<F, R, E>(
        function: impl Fn(RunningTask) -> F + Send + Sync + 'static,
        payload: impl Into<Payload>,
    ) -> Self
    where
        F: Future<Output = Result<R, E>> + Send + 'static,
        R: Serialize,
        E: Into<Failure>,
    {
        let function = Arc::new(function);
        let start_worker = Box::new(move |client: &Client| {
            let function = function.clone();
            client
                .work(ADDRESS, move |task| function(task))
                .concurrency(1)
                .until_empty(true)
                .start() // it opens no window
        });
        Self {
            start_worker,
            input: payload.into(),
            script: Script::default(),
            effects: Vec::new(),
        }
    }

    /// The answer to the question with this name, or else with this text.
    pub fn answer(self, question: &str, answer: impl Serialize) -> Self {
        self.answer_after(question, Duration::ZERO, answer)
    }

    /// An answer that comes so long after its question.
    pub fn answer_after(mut self, question: &str, delay: Duration, answer: impl Serialize) -> Self {
        self.script
            .answers
            .add(question, Some(timed(delay, answer)));
        self
    }

    /// An answer of a certain user, whom [`RunningTask::last_answer`] returns. All other answers
    /// come from an approver without a name.
    pub fn answer_by(mut self, question: &str, user: User, answer: impl Serialize) -> Self {
        let answer = Timed {
            user,
            ..timed(Duration::ZERO, answer)
        };
        self.script.answers.add(question, Some(answer));
        self
    }

    /// Nobody answers this question, so its timeout passes.
    pub fn no_answer(mut self, question: &str) -> Self {
        self.script.answers.add(question, None);
        self
    }

    /// The result of a subtask at this address or agent.
    pub fn subtask(mut self, mail_address: &str, result: impl Serialize) -> Self {
        self.script
            .subtasks
            .add(&address_key(mail_address), Ok(scripted(result)));
        self
    }

    /// A subtask that fails for this reason.
    pub fn failing_subtask(mut self, mail_address: &str, reason: &str) -> Self {
        self.script
            .subtasks
            .add(&address_key(mail_address), Err(reason.into()));
        self
    }

    /// A signal that has arrived before the task begins. Without one, a wait ends with its timeout.
    pub fn signal(self, name: &str, value: impl Serialize) -> Self {
        self.signal_after(name, Duration::ZERO, value)
    }

    /// A signal that arrives so long after the start of the task.
    pub fn signal_after(mut self, name: &str, delay: Duration, value: impl Serialize) -> Self {
        self.script.signals.push((name.into(), timed(delay, value)));
        self.script
            .signals
            .sort_by_key(|(_, signal)| signal.delay_ms);
        self
    }

    /// Cancel the task when it has stored the step with this name, or begins this sleep, wait, question or subtask.
    pub fn cancel_at(mut self, name: &str) -> Self {
        self.script.cancel_at = Some(name.into());
        self
    }

    /// The worker crashes after each step, so the function repeats all that it does outside its steps. As in a real crash, steps
    /// that are running at this moment run again.
    pub fn with_crashes(mut self) -> Self {
        self.script.crashes = Crashes::AfterEachStep;
        self
    }

    /// Run the task to its end, and then its clean-up. An ordinary error of the function fails the task at once.
    ///
    /// # Panics
    ///
    /// If the script does not fit the function: a question or a subtask without a value, an answer that its question does not
    /// permit, a wait that nothing ends, a `cancel_at` that is never reached, or more than 1,000 runs. Also if a replay differs
    /// from the first run so much that the task would pause.
    pub async fn run(self) -> Outcome {
        self.run_with(self.script.crashes).await.fitting()
    }

    async fn run_with(&self, crashes: Crashes) -> Trial {
        let script = Script {
            crashes,
            ..self.script.clone()
        };
        let stand_in = Arc::new(Mutex::new(StandIn::new(&self.input, script)));
        for _ in 0..RUNS_MAX {
            let has_ended = Arc::new(Event::new());
            let connection = Connection::in_memory(StandIn::server(&stand_in, &has_ended));
            let core = Core::new(connection, Sealer::default(), Duration::ZERO);
            let client = Client {
                core: Arc::new(core),
                timeout: CALL_TIMEOUT,
                patience: Patience::Usual,
            };
            let _worker = (self.start_worker)(&client);
            has_ended.wait().await;
            client.close().await;
            let mut stand_in = stand_in.lock().unwrap();
            if let Some(outcome) = stand_in.outcome() {
                return Trial {
                    outcome,
                    crash_point: stand_in.crash_point.take(),
                };
            }
        }
        panic!("the task has not ended after {RUNS_MAX} runs");
    }
}

fn timed(delay: Duration, value: impl Serialize) -> Timed {
    Timed {
        delay_ms: delay.as_millis().try_into().unwrap_or(i64::MAX),
        value: scripted(value),
        ..Timed::default()
    }
}

fn scripted(value: impl Serialize) -> Value {
    Json::new(&value)
        .unwrap_or_else(|failure| panic!("{failure}"))
        .0
}

/// What has happened in a [`Simulation`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Outcome {
    /// "completed", "failed", "rejected" or "canceled".
    pub state: String,
    /// Why the task has no result.
    pub reason: String,
    /// What the task has stored.
    pub steps: Vec<StoredStep>,
    /// What its clean-up has stored.
    pub cleanup: Vec<StoredStep>,
    /// What it has asked.
    pub questions: Vec<Json>,
    /// The address and the payload of each subtask that it has started.
    pub subtasks: Vec<(String, Json)>,
    /// The same for each message of [`RunningTask::send`] that has left.
    pub sent: Vec<(String, Json)>,
    /// The live output that a reader has in the end.
    pub output: Vec<Json>,
    /// How often a worker has started the function.
    pub runs: usize,
    /// The time that the simulation has skipped.
    pub elapsed: Duration,
    result: Json,
}

impl Outcome {
    /// The result of the task. The error is `TaskFailed` if it has none.
    pub fn result<T: DeserializeOwned>(&self) -> Result<T, Error> {
        if self.state != "completed" {
            return Err(Error::TaskFailed {
                reason: self.reason.clone(),
                state: self.state.clone(),
            });
        }
        self.result.decode()
    }
}
