//! An approval: a question whose result is true only after a clear yes.

use std::time::Duration;

use serde::Serialize;

use crate::answers::Answered;
use crate::errors::Error;
use crate::options::Reply;
use crate::questions::Ask;
use crate::running_task::RunningTask;

/// Asks for an approval: [`RunningTask::approve`].
#[must_use = "a call does nothing until it is awaited"]
pub struct Approve {
    task: RunningTask,
    ask: Ask<bool>,
    timeout: Option<Duration>,
}

impl RunningTask {
    /// Ask the caller for a yes or a no: `if task.approve("Refund?").timeout(day).await? { ... }`
    ///
    /// An answer belongs only to the identical question: a yes to "Pay 5?" does not approve
    /// "Pay 5000?". So a text that can vary between runs must come from a step. An approval with
    /// changed words is asked again, but a named one pauses the task once an earlier run has
    /// received its answer.
    pub fn approve(&self, question: &(impl Serialize + ?Sized)) -> Approve {
        Approve {
            task: self.clone(),
            ask: self.ask_for(question).exact(),
            timeout: None,
        }
    }
}

impl Approve {
    /// Names the question in the steps. Even with a name, an answer belongs only to the identical text.
    pub fn name(self, name: impl Into<String>) -> Self {
        Self {
            ask: self.ask.name(name),
            ..self
        }
    }

    /// The only users who may answer, and groups as "group:NAME". The broker refuses all others.
    pub fn approvers(self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            ask: self.ask.approvers(names),
            ..self
        }
    }

    /// Without an answer in this time, the result is false, also in a sealed task.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self {
            timeout: Some(timeout),
            ..self
        }
    }
}

impl IntoFuture for Approve {
    type Output = Result<bool, Error>;
    type IntoFuture = Reply<bool>;

    fn into_future(self) -> Reply<bool> {
        let Self { task, ask, timeout } = self;
        let Some(timeout) = timeout else {
            return ask.into_future();
        };
        if task.link().head().is_none() {
            return ask.timeout(timeout).default(false).into_future();
        }
        // A broker cannot sign the default answer of a sealed task, so the worker has the deadline.
        Box::pin(async move {
            let name = ask.naming.name.clone();
            match task
                .timeout("mq9:approval", timeout, |_| ask.into_future())
                .await
            {
                Err(Error::Expired(_)) => {
                    let record = Answered {
                        is_default: true,
                        ..Answered::default()
                    };
                    task.on_answered(name.as_deref(), record);
                    Ok(false)
                }
                answer => answer,
            }
        })
    }
}
