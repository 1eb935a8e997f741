//! The workers of the driver: the suite says what each run does, and each of its branches and steps.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use futures_util::future::{TryFutureExt, select_all};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::task::JoinSet;

use super::{
    Given, OBJECTS, Object, Request, Sent, answered_record, decoded, describe, keep_file,
    keep_task, message_record, message_value, shown,
};
use crate::errors::Failure;
use crate::questions::{Naming, Rules};
use crate::step_store::result_in;
use crate::steps::Pending;
use crate::wire::{list, text};
use crate::{Client, Error, Json, RunningTask, Step, Task, current_task};

pub(super) fn start_worker(
    request: &Request,
    client: &Client,
    address: &str,
) -> Result<Value, Error> {
    let mut request = request.clone();
    let reads_snapshot = request.options.remove("reads_snapshot") != Some(Value::Bool(false));
    let runs = Runs {
        has_offered: Arc::default(),
        worker: request.id.clone(),
        reads_snapshot,
        count: Arc::new(AtomicUsize::new(1)),
    };
    let worker = if request.options.remove("forms").is_some() {
        with_options!(
            request,
            client.work(address, move |task| runs.clone().run_form(task))
        )
        .start()
    } else {
        with_options!(
            request,
            client.work(address, move |task| runs.clone().run(task))
        )
        .start()
    };
    request.keep(Object::Worker(Arc::new(worker)));
    Ok(json!({"$record": {}}))
}

pub(super) fn start_check(
    request: &Request,
    client: &Client,
    address: &str,
) -> Result<Value, Error> {
    let runs = Runs {
        has_offered: Arc::default(),
        worker: request.id.clone(),
        reads_snapshot: true,
        count: Arc::new(AtomicUsize::new(1)),
    };
    let check = with_options!(
        request,
        client.check_replay(address, move |task| runs.clone().run(task))
    );
    let problems = tokio::spawn(async move {
        let pauses = check.await?.into_iter().filter(|each| each.pauses);
        Ok(pauses
            .map(|each| json!({"task": each.task, "problem": each.to_string()}))
            .collect())
    });
    request.keep(Object::Check(Arc::new(problems.into())));
    Ok(json!({"$record": {}}))
}

/// The runs of one worker.
#[derive(Clone)]
pub(super) struct Runs {
    pub worker: String,
    /// Whether the program `offer` has had its first run.
    pub has_offered: Arc<AtomicBool>,
    reads_snapshot: bool,
    count: Arc<AtomicUsize>,
}

impl Runs {
    async fn run(self, task: RunningTask) -> Result<Sent, Failure> {
        let value = message_value(&task.message.loaded().await?)?;
        let snapshot: Option<Json> = if self.reads_snapshot {
            task.snapshot()?
        } else {
            None
        };
        let record = json!({"value": value, "snapshot": snapshot, "task": task.id, "message": message_record(&task.message)});
        self.announce("run", &self.worker, record)
            .act()
            .await
            .map(Sent)
    }

    /// Tell the suite that code has begun which it controls.
    fn announce(&self, event: &str, on: &str, record: Value) -> Actor {
        let actor = self.actor(format!(
            "{}.{}",
            self.worker,
            self.count.fetch_add(1, Ordering::Relaxed)
        ));
        println!(
            "{}",
            json!({"event": event, "on": on, "id": actor.id, "ok": {"$record": record}})
        );
        actor
    }

    fn actor(&self, id: String) -> Actor {
        let (sender, requests) = mpsc::unbounded_channel();
        OBJECTS
            .lock()
            .unwrap()
            .insert(id.clone(), Object::Run(sender));
        Actor {
            runs: self.clone(),
            id,
            requests,
            branches: JoinSet::new(),
            running: None,
            has_ended: false,
        }
    }

    /// The function of a step.
    pub fn tries(
        &self,
        event: &'static str,
        on: &str,
        name: &str,
    ) -> impl FnMut() -> Pending<'static, Value, Failure> + use<> {
        let (runs, on, name) = (self.clone(), on.to_owned(), name.to_owned());
        move || {
            let key = current_task().unwrap().step_key().unwrap();
            runs.announce(event, &on, json!({"name": name, "key": key}))
                .act()
        }
    }
}

/// A run, a branch or a try of a step. Tells the suite if the client drops it.
struct Actor {
    runs: Runs,
    id: String,
    requests: UnboundedReceiver<Request>,
    branches: JoinSet<Result<Value, Failure>>,
    running: Option<String>, // the request that has no answer yet
    has_ended: bool,
}

impl Drop for Actor {
    fn drop(&mut self) {
        if let Some(request) = &self.running {
            println!("{}", json!({"id": request, "ok": null})); // it has ended the run
        }
        if !self.has_ended {
            println!("{}", json!({"event": "stopped", "on": self.id}));
        }
    }
}

impl Actor {
    /// Execute the requests of the suite.
    fn act(mut self) -> Pending<'static, Value, Failure> {
        Box::pin(async move {
            let mut last_failure = None;
            while let Some(request) = self.requests.recv().await {
                if ["finish", "fail", "rethrow"].contains(&request.call.as_str()) {
                    return self.end(&request, last_failure);
                }
                self.running = Some(request.id.clone());
                let result = self.call(&request, &current_task().unwrap()).await;
                self.running = None;
                match result {
                    Ok(result) => println!("{}", json!({"id": request.id, "ok": result})),
                    Err(failure) => println!(
                        "{}",
                        json!({"id": request.id, "error": describe(last_failure.insert(failure))})
                    ),
                }
            }
            unreachable!("the driver keeps the sender")
        })
    }

    fn end(&mut self, request: &Request, last_failure: Option<Error>) -> Result<Value, Failure> {
        self.has_ended = true;
        println!("{}", json!({"id": request.id, "ok": null}));
        outcome(request, last_failure)
    }

    async fn call(&mut self, request: &Request, task: &RunningTask) -> Result<Value, Error> {
        let (argument, name) = (
            request.args.first().unwrap_or(&Value::Null),
            &request.text(0),
        );
        match request.call.as_str() {
            "block" => {
                thread::sleep(Duration::given(argument)?);
                Ok(Value::Null)
            }
            "branch" => {
                let scope = if name.is_empty() {
                    task.scope()
                } else {
                    task.branch(name).scope()
                };
                self.branches
                    .spawn(scope.around(self.runs.actor(request.id.clone()).act()));
                Ok(json!({"$record": {}}))
            }
            "patched" => Ok(task.patched(name).into()),
            "race" => {
                let waits = request.args.iter().map(|name| {
                    Box::pin(async {
                        task.wait_for::<Value>(&text(name))
                            .await
                            .map(|_| name.clone())
                    })
                });
                select_all(Vec::from_iter(waits)).await.0
            }
            "step" if request.options.contains_key("type") => {
                let mut tries = self.runs.tries("try", &self.id, name);
                task.step(name, || tries().map_ok(Integer))
                    .await
                    .map(|result| result.0)
            }
            "step" => {
                with_step_options(
                    request,
                    task.step(name, self.runs.tries("try", &self.id, name)),
                )?
                .await
            }
            "on_abort" => {
                let tries = self.runs.tries("cleanup", &self.runs.worker, name);
                with_step_options(request, task.on_abort(name, tries))?
                    .await
                    .map(Value::from)
            }
            "sleep" => match request.options.get("at") {
                Some(time) => task
                    .sleep_until(name, SystemTime::given(time)?)
                    .await
                    .map(Value::from),
                None => task
                    .sleep(name, Duration::given(&request.args[1])?)
                    .await
                    .map(Value::from),
            },
            "wait_for" => match request.options.get("timeout_s") {
                Some(limit) => {
                    let value = task.wait_for_within(name, Duration::given(limit)?).await?;
                    Ok(value
                        .or_else(|| request.options.get("default").cloned())
                        .into())
                }
                None => task.wait_for(name).await,
            },
            "ask" => ask(request, task, argument).await,
            "approve" => approve(request, task, argument).await.map(Value::from),
            "is_replaying" => Ok(task.is_replaying().into()),
            "last_answer" => Ok(task.last_answer_to(name).map(answered_record).into()),
            "submit" => Ok(keep_task(
                request,
                with_options!(request, task.submit(name, request.payload(1))).await?,
            )),
            "call" => with_options!(request, task.call(name, request.payload(1)))
                .await
                .map(shown),
            "wait" => kept_task(name).result().await.map(shown),
            "relay" => task.relay(&kept_task(name)).await.map(shown),
            "file" => task.message.file().map(keep_file),
            "save" => task.save(argument).await.map(Value::from),
            "emit" => task.emit(&Sent(argument.clone())).map(Value::from),
            "progress" => task.progress(argument).await.map(Value::from),
            "send" => with_options!(request, task.send(name, request.payload(1)))
                .await
                .map(Value::from),
            call => panic!("unknown call {call}"),
        }
    }
}

/// A result that is stored as it is, but can be read only if it is an integer.
#[derive(Deserialize, Serialize)]
#[serde(from = "i64")]
struct Integer(Value);

impl From<i64> for Integer {
    fn from(number: i64) -> Self {
        Self(number.into())
    }
}

/// What `finish`, `fail` or `rethrow` says.
fn outcome(request: &Request, last_failure: Option<Error>) -> Result<Value, Failure> {
    let (reason, options) = (request.text(0), &request.options);
    assert!(!options.contains_key("abrupt"), "{reason}");
    let failure: Failure = match (
        request.call.as_str(),
        options.get("state"),
        options.get("delay_s"),
        options.get("at"),
    ) {
        ("finish", ..) => return Ok(request.args.first().cloned().unwrap_or_default()),
        ("rethrow", ..) => last_failure.expect("no call of this run has failed").into(),
        (_, Some(state), ..) => Error::TaskFailed {
            reason,
            state: text(state),
        }
        .into(),
        (.., Some(time)) => Error::retry_at(SystemTime::given(time)?, reason).into(),
        (.., Some(pause), _) => Error::retry_later(Duration::given(pause)?, reason).into(),
        _ => format!("Error: {reason}").into(),
    };
    // Rust has no groups of errors. `try_join!` returns the first one, in a type that all branches share.
    Err(if options.contains_key("grouped") {
        io::Error::other(failure).into()
    } else {
        failure
    })
}

fn with_step_options<T>(
    request: &Request,
    mut step: Step<'static, T>,
) -> Result<Step<'static, T>, Error> {
    for (name, value) in &request.options {
        step = match name.as_str() {
            "input" => step.input(value),
            "attempts" => step.attempts(usize::given(value)?),
            "retry_delay_s" => step.retry_delay(Vec::<Duration>::given(value)?),
            "timeout_s" => step.timeout(Duration::given(value)?),
            name => panic!("a step has no option {name}"),
        };
    }
    Ok(step)
}

#[derive(Deserialize, Serialize)]
struct Booking {
    name: Option<String>,
    nights: i64,
    children: Option<i64>,
}

async fn ask(request: &Request, task: &RunningTask, question: &Value) -> Result<Value, Error> {
    if request.options.is_empty() {
        return task
            .answer_to::<Value>(Json::new(question), &Naming::default(), &Rules::default())
            .await
            .map(|answer| decoded(result_in(answer.value))); // the answer can be bytes
    }
    if request.options.get("type") == Some(&json!("booking")) {
        return Ok(json!(task.ask::<Booking>(question).await?));
    }
    let mut ask = task.ask_for(question);
    for (name, value) in &request.options {
        ask = match name.as_str() {
            "name" => ask.name(text(value)),
            "choices" => ask.choices(list(value)),
            "type" => ask.kind(&text(value)),
            "timeout_s" => ask.timeout(Duration::given(value)?),
            "approvers" => ask.approvers(list(value).iter().map(text)),
            _ => ask.default(value),
        };
    }
    ask.await
}

async fn approve(request: &Request, task: &RunningTask, question: &Value) -> Result<bool, Error> {
    let mut approve = task.approve(question);
    for (name, value) in &request.options {
        approve = match name.as_str() {
            "name" => approve.name(text(value)),
            "timeout_s" => approve.timeout(Duration::given(value)?),
            "approvers" => approve.approvers(list(value).iter().map(text)),
            name => panic!("an approval has no option {name}"),
        };
    }
    approve.await
}

fn kept_task(id: &str) -> Task {
    match &OBJECTS.lock().unwrap()[id] {
        Object::Task(task) => task.clone(),
        _ => panic!("the call {id} has returned no task"),
    }
}
