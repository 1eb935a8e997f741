//! Runs the function of a program for each message of a consumer.

use std::collections::HashMap;
use std::mem::forget;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, unconstrained};
use tracing::{info, warn};

use crate::cleanup::{CLEANUP_OF, clean_up, hold_cleanup};
use crate::client::Client;
use crate::consumer::{CONCURRENCY, Consumer, Running, Worker};
use crate::errors::{Error, Failure, Later, verdict};
use crate::inflight::Handled;
use crate::logs::report;
use crate::message::{Message, Source, public_address};
use crate::missing_keys;
use crate::objects::WithFiles;
use crate::options::{AckOptions, Consume, ConsumeOptions};
use crate::panics::{caught, traceback, without_panic};
use crate::retry::either;
use crate::run::Run;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::sends::Outgoing;
use crate::spans::Span;
use crate::stream::Items;
use crate::task_link::{Link, Stopped, unstorable};
use crate::time_limits::{TimeLimit, wait_for_end};
use crate::wire::header;

type Finished = (WithFiles, Vec<Outgoing>); // the result, and the messages that leave with it
type Outcome = Pin<Box<dyn Future<Output = Result<WithFiles, Failure>> + Send>>;
pub(crate) type Function = Arc<dyn Fn(RunningTask) -> Outcome + Send + Sync>; // the members of a pattern share it

/// The functions that run for the messages of one consumer.
pub(crate) struct Workers {
    pub function: Function,
    vacancies: Semaphore, // one permit for each worker that must start
    running: Mutex<HashMap<i64, Weak<Link>>>, // by message
    pub has_worked: AtomicBool, // on any message
}

impl Client {
    /// Read a mailbox in a loop, as a member of a consumer group: `client.consume(address).start()`.
    ///
    /// The consumer acknowledges a message when the loop requests the next one. Dropping the stream returns all other
    /// messages to the group. The current message is then acknowledged only if the program called [`Message::ack`],
    /// because the consumer cannot know whether it was handled. The loop ends after an error.
    ///
    /// With a pattern such as `jobs.>`, the matching mailboxes take turns, also those that are created later.
    pub fn consume(&self, mail_address: &str) -> Consume<Items<Message>> {
        let (client, address) = (self.clone(), mail_address.to_owned());
        Consume::new(move |options| {
            let consumer = Consumer::start(&client, &address, options, None);
            let guard = Running(consumer.clone());
            let current = Arc::new(Mutex::new(None::<(Source, Handled, String)>));
            let request = move || {
                if let Some((Source::Consumer(source), message, fence)) =
                    current.lock().unwrap().take()
                {
                    source.on_handled(message, &fence, source.auto_ack); // the loop has requested the next message
                }
                let (consumer, current) = (consumer.clone(), current.clone());
                Box::pin(async move {
                    let message = consumer.next().await;
                    *current.lock().unwrap() = message
                        .as_ref()
                        .map(|each| (each.source.clone(), each.handled(), each.fence.clone()));
                    message.map(Ok).or_else(|| consumer.failure().map(Err))
                }) as Pin<Box<dyn Future<Output = _> + Send>>
            };
            Items::new(request, Some(guard))
        })
    }

    /// Run a function for each message, in the background: `client.work(address, function).start()`.
    ///
    /// The result of the function is a value that JSON can represent, a [`File`](crate::File), or a value with files. The worker
    /// reports the outcome:
    ///
    /// | the function | a task | an ordinary message |
    /// | --- | --- | --- |
    /// | returns a result | completed, with this result | acknowledged |
    /// | returns [`Error::TaskFailed`], also inside another error | failed or rejected | moved to the dead-letter mailbox |
    /// | returns the error `POLICY_VIOLATION`, also inside another error | failed | moved to the dead-letter mailbox |
    /// | returns the error for an invalid call of its [`RunningTask`] | failed | moved to the dead-letter mailbox |
    /// | returns [`Error::retry_later`] or [`Error::retry_at`] | tried again then | tried again then |
    /// | returns another error, or panics | tried again later | tried again later |
    /// | asks, or only waits ([`RunningTask::sleep`]) | waits, without a worker | |
    /// | runs until its time limit | a failed attempt | a failed attempt |
    ///
    /// If JSON cannot represent the result, or the content policy rejects it, the task fails at once.
    ///
    /// The text of an error or a panic can contain a part of the message. So for a sealed message, the broker and the log do not
    /// get it. Only the caller gets the reason of a `TaskFailed`.
    ///
    /// The worker drops the future of the function when it must stop: the time limit of the attempt has ended, the task was
    /// canceled or waits, another worker has the message, or the program ends.
    ///
    /// With a pattern such as `jobs.>`, each matching mailbox gets a worker with these options, also one that is created later.
    pub fn work<F, R, E>(
        &self,
        mail_address: &str,
        function: impl Fn(RunningTask) -> F + Send + Sync + 'static,
    ) -> Consume<Worker>
    where
        F: Future<Output = Result<R, E>> + Send + 'static,
        R: Serialize,
        E: Into<Failure>,
    {
        let (client, address) = (self.clone(), mail_address.to_owned());
        let reminder = Reminder(address.clone());
        Consume::new(move |options| {
            forget(reminder);
            let workers = Workers::new(boxed(function), &options);
            Worker::new(Consumer::start(&client, &address, options, Some(workers)))
        })
    }
}

/// The function of the program, without its types.
pub(crate) fn boxed<F, R, E>(
    function: impl Fn(RunningTask) -> F + Send + Sync + 'static,
) -> Function
where
    F: Future<Output = Result<R, E>> + Send + 'static,
    R: Serialize,
    E: Into<Failure>,
{
    let function = Arc::new(function);
    Arc::new(move |task| {
        let function = function.clone(); // a panic before its future exists is a panic of this future
        Box::pin(async move {
            let link = task.link().clone();
            let result = function(task).await.map_err(Into::into)?;
            let stored = WithFiles::of_result(&result);
            Ok(stored.map_err(|failure| link.raised.noted(unstorable(&failure)))?)
        }) as Outcome
    })
}

/// Says that a worker was never started. `must_use` does not warn for `let _ = client.work(...)`.
struct Reminder(String);

impl Drop for Reminder {
    fn drop(&mut self) {
        report(&format!(
            "the worker of {} does nothing, because `start` was not called",
            public_address(&self.0)
        ));
    }
}

tokio::task_local! {
    /// The consumer whose function the current task runs.
    static CURRENT: Weak<Consumer>;
}

/// The consumer whose function has called.
pub(crate) fn current() -> Option<Arc<Consumer>> {
    CURRENT.try_with(Weak::upgrade).ok().flatten()
}

impl Workers {
    pub fn new(function: Function, options: &ConsumeOptions) -> Self {
        let vacancies = Semaphore::new(options.concurrency.unwrap_or(CONCURRENCY).max(1));
        Self {
            function,
            vacancies,
            running: Mutex::default(),
            has_worked: AtomicBool::new(false),
        }
    }

    /// Process messages until the consumer has no more. Dropping this future cancels all running functions.
    pub async fn run(&self, consumer: &Arc<Consumer>) {
        let mut tasks = JoinSet::new();
        loop {
            let all_ended = async { while tasks.join_next().await.is_some() {} };
            // Without the budget of tokio, which could hide a permit.
            let Some(Ok(vacancy)) =
                either(unconstrained(self.vacancies.acquire()), all_ended).await
            else {
                return;
            };
            vacancy.forget();
            tasks.spawn(consumer.clone().process_all());
        }
    }

    /// The program must not work on this message any more.
    pub fn stop_function(&self, msg_id: i64, reason: Error) {
        if let Some(link) = self
            .running
            .lock()
            .unwrap()
            .get(&msg_id)
            .and_then(Weak::upgrade)
        {
            link.stop(Stopped::Canceled(reason));
        }
    }

    /// Forget a run. Its message has another one if this function has blocked until the next attempt.
    fn forget(&self, link: &Arc<Link>) {
        let mut running = self.running.lock().unwrap();
        if running
            .get(&link.current.msg_id)
            .is_some_and(|each| each.as_ptr() == Arc::as_ptr(link))
        {
            running.remove(&link.current.msg_id);
        }
    }

    /// Run the function, or the clean-up of its task. `None` means that the task waits in the broker.
    async fn execute(&self, run: &Arc<Run>) -> Option<Result<Finished, Failure>> {
        let result =
            match header(&run.link.current.headers, CLEANUP_OF).filter(|_| !run.id.is_empty()) {
                None => run.execute(call_function(run, &self.function)).await?,
                Some(name) => {
                    let result = Box::pin(run.execute(clean_up(run, &self.function, name))).await?;
                    result.map(|()| WithFiles {
                        value: Value::Null,
                        files: Vec::new(),
                    })
                }
            };
        Some(result.map(|result| (result, run.take_sends())))
    }
}

/// Call the function of the program. One that panics has failed, and its worker continues.
pub(crate) fn call_function(
    run: &Arc<Run>,
    function: &Function,
) -> impl Future<Output = Result<WithFiles, Failure>> + use<> {
    let scope = Scope::of(run);
    let outcome = function(RunningTask::new(scope.clone()));
    scope.around(without_panic(outcome, run.link.head().is_some()))
}

/// Ends a run, also if the worker is dropped. Clones of its `RunningTask` then send no more parts.
struct RunGuard<'a> {
    link: &'a Link,
    run: Option<(Arc<Run>, Duration)>, // of a task, with the length of its lease
}

impl Drop for RunGuard<'_> {
    fn drop(&mut self) {
        self.link.on_ended();
        self.link.output.close();
        let is_interrupted = self.link.is_stopped() && !self.link.is_suspended();
        if let Some((run, lease)) = self
            .run
            .take()
            .filter(|(run, _)| is_interrupted && run.state().has_cleanup())
        {
            self.link
                .client()
                .core
                .connection
                .runtime()
                .spawn(hold_cleanup(run, lease));
        }
    }
}

impl Consumer {
    /// One worker.
    async fn process_all(self: Arc<Self>) {
        while let Some(message) = self.next().await {
            let link = Arc::new(Link::new(self.clone(), message));
            self.process(&link).await;
            if link.is_delivery_paused() {
                Box::pin(self.on_delivery_paused()).await;
            }
            if *link.is_replaced.get_or_init(|| false) {
                return self.add_workers(-1);
            }
        }
    }

    /// Start a worker instead of that of this run, whose place another task needs, such as its child.
    pub fn replace_worker(&self, link: &Link) {
        let Some(workers) = &self.workers else { return };
        link.is_replaced.get_or_init(|| {
            self.add_workers(1);
            workers.vacancies.add_permits(1);
            true
        });
    }

    fn add_workers(&self, count: isize) {
        self.state().inflight.add_workers(count);
        self.has_returned.set(); // closes a window, which has the wrong size
        self.has_capacity.set();
    }

    async fn process(self: &Arc<Self>, link: &Arc<Link>) {
        let (Some(workers), message) = (&self.workers, &link.current) else {
            return;
        };
        workers
            .running
            .lock()
            .unwrap()
            .insert(message.msg_id, Arc::downgrade(link));
        workers.has_worked.store(true, Ordering::Relaxed);
        let mut guard = RunGuard { link, run: None };
        let mut refusal = None;
        let function = async {
            match Run::load(link).await {
                Ok(run) => {
                    if !run.id.is_empty() {
                        guard.run = link.lease().map(|lease| (run.clone(), lease.length));
                    }
                    let span = link.start_span();
                    let result = span.context.clone().around(workers.execute(&run)).await;
                    if let Some(Err(failure)) = &result {
                        mark_failed(&span, link, failure);
                    }
                    result
                }
                Err(failure) => {
                    let is_forged = failure.code() == "NOT_SEALED"
                        && missing_keys::reason_of(&failure).is_none();
                    refusal = is_forged.then(|| failure.text().to_owned());
                    Some(Err(failure.into()))
                }
            }
        };
        let function = CURRENT.scope(Arc::downgrade(self), function);
        let result = either(
            either(function, link.watch()),
            either(link.stopped(), wait_for_end(link.limit)),
        )
        .await;
        workers.forget(link);
        link.on_ended();
        if let Some(limit) = link
            .limit
            .filter(TimeLimit::has_ended)
            .filter(|_| !link.is_suspended())
        {
            // The broker has ended the attempt itself, and would reject a result.
            warn!(
                "the function for message {} is stopped: {}",
                message.msg_id,
                limit.error().text()
            );
            link.stop(Stopped::Canceled(limit.error()));
            return self.on_dropped(message).await;
        }
        if let Some(reason) = refusal {
            return message.clone().refuse(self.mail_address(), &reason).await;
        }
        match result.flatten().flatten() {
            Some(result) => self.report(link, result).await,
            None if link.is_suspended() => self.on_reported(message),
            None => self.on_dropped(message).await,
        }
    }

    /// Tell the broker what the function has returned.
    async fn report(&self, link: &Link, result: Result<Finished, Failure>) {
        let message = &link.current;
        link.flush_output().await;
        if let Some(reason) = result
            .as_ref()
            .err()
            .and_then(|failure| missing_key(link, failure))
        {
            return message.clone().wait_for_key(reason).await;
        }
        let result = match result {
            // The function acknowledges its messages itself.
            Ok(_) if !self.auto_ack || link.lease().is_none() => Ok(false),
            Ok((result, sends)) => match link.complete(result, sends).await {
                Err(failure @ Error::TaskFailed { .. }) => Err(failure.into()),
                Err(failure) => return self.on_unreported(message, &failure).await,
                Ok(is_reported) => Ok(is_reported),
            },
            Err(failure) => Err(failure),
        };
        let is_reported = match result {
            Ok(is_reported) => Ok(is_reported),
            Err(failure) => {
                let (verdict, text) = judge(link, &failure);
                if !matches!(verdict, Some(Error::RetryLater(_))) {
                    report(&format!(
                        "the function has failed for message {}: {text}",
                        message.msg_id
                    ));
                }
                let traceback = if message.is_sealed() || link.task.is_empty() {
                    None
                } else {
                    traceback(&*failure)
                };
                let returning = match verdict {
                    Some(Error::TaskFailed { reason, state }) => {
                        link.fail(&reason, &state, traceback).await.map(|()| true)
                    }
                    _ if message.outcome.get().is_some() => return, // the function has acknowledged or returned it
                    Some(Error::RetryLater(later)) => {
                        let later = later.within_timeouts();
                        info!("message {} waits: {later}", message.msg_id);
                        let delay = later.at.is_none().then_some(later.pause);
                        let options = AckOptions {
                            delay,
                            at: later.at,
                            raised: Some(link.raised.are_in(&later.reason)),
                            reason: Some(later.reason),
                            ..Default::default()
                        };
                        message
                            .clone()
                            .give_back("release", options)
                            .await
                            .map(|()| false)
                    }
                    _ => {
                        let options = AckOptions {
                            reason: Some(text),
                            traceback,
                            ..Default::default()
                        };
                        message
                            .clone()
                            .give_back("retry", options)
                            .await
                            .map(|()| false)
                    }
                };
                match returning {
                    Ok(false) => return, // the worker must get it again
                    result => result,
                }
            }
        };
        match is_reported {
            Ok(true) => self.on_reported(message),
            Ok(false) => self.on_handled(message.handled(), &message.fence, self.auto_ack),
            Err(failure) => self.on_unreported(message, &failure).await,
        }
    }

    async fn on_unreported(&self, message: &Message, failure: &Error) {
        warn!(
            "message {} is delivered again when its lease expires: {failure}",
            message.msg_id
        );
        self.on_dropped(message).await;
    }
}

/// Why the task of a failed run must wait for a key, if it must.
fn missing_key(link: &Link, failure: &Failure) -> Option<String> {
    if link.task.is_empty() {
        return None;
    }
    let of_call = link.missing_key.get().cloned();
    of_call.or_else(|| link.key_reason(failure.downcast_ref()?))
}

/// Give the span of a run the type of its error. The type of a foreign error is not known.
fn mark_failed(span: &Span, link: &Link, failure: &Failure) {
    if !span.context.is_recording() {
        return;
    }
    let (verdict, _) = judge(link, failure);
    match verdict.as_ref().or(failure.downcast_ref()) {
        Some(known) => span.fail(known),
        None => span.context.fail("_OTHER"), // the fallback of the semantic conventions
    }
}

/// What the failure of a function means, and its text for the broker and the log.
fn judge(link: &Link, failure: &Failure) -> (Option<Error>, String) {
    let is_sealed = link.current.is_sealed();
    let Ok((verdict, text)) = caught(is_sealed, || verdict(&**failure)) else {
        return (None, "an error whose text panics".into());
    };
    let verdict = verdict.or_else(|| {
        link.is_invalid_call(&text)
            .then(|| Error::task_failed(&text))
    });
    let hidden = |name| format!("{name} (no text, because the message is sealed)");
    match verdict {
        _ if !is_sealed => (verdict, text),
        Some(Error::RetryLater(later)) => (
            Some(Error::RetryLater(Later {
                reason: "RetryLater".into(),
                ..later
            })),
            String::new(),
        ),
        Some(_) => (verdict, hidden("TaskFailed")), // the run seals its reason
        None => (None, hidden("an error or a panic")),
    }
}
