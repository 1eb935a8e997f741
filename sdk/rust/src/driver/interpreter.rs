//! Runs the random programs of sdk/conformance/replay as a worker:
//! `DRIVER interpret URL ECHO MAILBOX...`
//!
//! The README of the conformance suite specifies what an interpreter does and prints. Branches are
//! futures of one tokio task, or spawned tasks if the program has threads.

use std::collections::{HashMap, HashSet};
use std::future::pending;
use std::io::{Read, stdin};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{select_all, try_join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use rand::seq::SliceRandom;
use serde_json::{Value, json};
use tokio::runtime::Builder;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::steps::Pending;
use crate::wire::{integer, list, text};
use crate::{Client, Error, RunningTask, connect, json as json_payload};

const FEATURES: [&str; 12] = [
    "io",
    "races",
    "cancellation",
    "waits",
    "varying",
    "shared",
    "sets",
    "threads",
    "scopes",
    "retries",
    "releases",
    "item inputs",
];
const JITTER: Duration = Duration::from_millis(20);

pub(super) fn interpret(arguments: &[String]) {
    let [url, echo, addresses @ ..] = arguments else {
        panic!("the arguments are URL ECHO MAILBOX...");
    };
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let connecting = connect(url).timeout(Duration::from_secs(60));
    let client = runtime.block_on(connecting.into_future()).unwrap();
    println!("{}", json!({"features": FEATURES}));
    for address in addresses {
        let lane = Arc::new(Lane {
            echo: echo.clone(),
            histories: Mutex::default(),
            crash: Notify::new(),
        });
        runtime.spawn(lane.serve(client.clone(), address.clone()));
    }
    stdin().read_to_end(&mut Vec::new()).unwrap();
    runtime.shutdown_background();
}

/// Varies the order of events. Nothing relies on its length.
async fn jitter() {
    if rand::random() {
        sleep(JITTER.mul_f64(rand::random())).await;
    }
}

/// The errors that a program can handle. The others end its run.
fn is_failure(error: &Error) -> bool {
    matches!(error, Error::StepFailed(_) | Error::TaskFailed { .. })
}

/// The workers of one mailbox, one after another.
struct Lane {
    echo: String,
    histories: Mutex<HashMap<i64, History>>, // by seed
    crash: Notify,
}

#[derive(Default)]
struct History {
    known_paths: HashSet<String>,
    runs: i64,
    crashes: i64,
    has_retried: bool,
}

impl Lane {
    async fn serve(self: Arc<Self>, client: Client, address: String) {
        loop {
            let lane = self.clone();
            let worker = client
                .work(&address, move |task| lane.clone().work(task))
                .start();
            self.crash.notified().await;
            worker.stop().await;
        }
    }

    async fn work(self: Arc<Self>, task: RunningTask) -> Result<(), Error> {
        let program: Value = task.message.value()?;
        let number = self.history(&program, |history| {
            history.runs += 1;
            history.runs
        });
        let run = Run {
            lane: self,
            program,
            number,
            token: rand::random(),
            news: AtomicI64::new(0),
            is_crashing: AtomicBool::new(false),
        };
        Arc::new(run).main(task).await
    }

    fn history<T>(&self, program: &Value, change: impl FnOnce(&mut History) -> T) -> T {
        change(
            self.histories
                .lock()
                .unwrap()
                .entry(integer(&program["seed"]))
                .or_default(),
        )
    }
}

/// One run of a program.
struct Run {
    lane: Arc<Lane>,
    program: Value,
    number: i64,
    token: u32,
    news: AtomicI64,
    is_crashing: AtomicBool,
}

impl Run {
    async fn main(self: Arc<Self>, task: RunningTask) -> Result<(), Error> {
        match self
            .clone()
            .node(task.clone(), self.program["root"].clone())
            .await
        {
            Err(failure) if self.program["in_contract"] == true => {
                return Err(
                    match is_failure(&failure) && self.program["retries"] == true {
                        true => Error::retry_later(Duration::ZERO, failure.to_string()),
                        false => failure,
                    },
                );
            }
            Err(failure) if is_failure(&failure) => {
                let is_first = self.lane.history(&self.program, |history| {
                    !std::mem::replace(&mut history.has_retried, true)
                });
                if self.program["retries"] == true && is_first {
                    self.print("retry", "", Value::Null);
                    return Err(Error::retry_later(Duration::ZERO, failure.to_string()));
                }
                self.decide(&task, "failure", failure.code()).await?;
            }
            result => drop(result?),
        }
        self.plain_step(&task, "end", "end").await?;
        if self.is_crashing() {
            pending::<()>().await;
        }
        Ok(())
    }

    fn is_crashing(&self) -> bool {
        self.is_crashing.load(Ordering::SeqCst)
    }

    fn has_release(&self, release: &str) -> bool {
        self.number > 1 && self.program["release"] == release
    }

    fn print(&self, kind: &str, path: &str, value: Value) {
        println!(
            "{}",
            json!([self.program["seed"], self.number, kind, path, value])
        );
    }

    fn observe(&self, kind: &str, path: &str, value: Value) {
        self.lane.history(&self.program, |history| {
            if self.is_crashing() {
                return;
            }
            self.print(kind, path, value);
            let is_new = i64::from(history.known_paths.insert(path.into()));
            let news = self.news.fetch_add(is_new, Ordering::SeqCst) + is_new;
            if history.crashes < integer(&self.program["crashes"]) && self.program["stride"] == news
            {
                history.crashes += 1;
                self.is_crashing.store(true, Ordering::SeqCst);
                self.lane.crash.notify_one();
            }
        });
    }

    /// Returns the path of the node.
    fn node(self: Arc<Self>, task: RunningTask, node: Value) -> Pending<'static, String> {
        Box::pin(async move {
            let path = text(&node["path"]);
            if node["first_io"] == true {
                jitter().await;
            }
            if node["is_changed"] == true && self.has_release("added step") {
                self.plain_step(&task, "added", &format!("{path}+")).await?;
            }
            match node.get("children") {
                Some(_) => self.block(&task, &node).await?,
                None => self.call(&task, &node).await?,
            }
            if node["then_io"] == true {
                jitter().await;
            }
            Ok(path)
        })
    }

    // --- Calls -----------------------------------------------------------------------------------

    async fn call(&self, task: &RunningTask, node: &Value) -> Result<(), Error> {
        let (name, path) = (text(&node["name"]), text(&node["path"]));
        let payload = json!({"path": path, "shared": node["shared"], "extra": self.extra()});
        let digit = path
            .chars()
            .last()
            .and_then(|last| last.to_digit(10))
            .unwrap_or_default();
        let (kind, result) = match &*text(&node["kind"]) {
            "sleep" => (
                "other",
                task.sleep(&name, JITTER * (1 + 2 * digit))
                    .await
                    .map(Value::from),
            ),
            "signal" => ("signal", task.wait_for(&name).await),
            "poll" => (
                "signal",
                task.wait_for_within::<Value>(&name, JITTER * digit)
                    .await
                    .map(Value::from),
            ),
            "question" => ("own", task.ask_for(&payload).name(name).await),
            "subtask" => (
                "own",
                task.call(&self.lane.echo, json_payload(&payload))
                    .name(&name)
                    .await,
            ),
            _ => ("own", self.step(task, node, &payload).await),
        };
        match &result {
            Ok(value) => self.observe(kind, &path, value.clone()),
            Err(failure) if is_failure(failure) => match serde_json::from_str(failure.text()) {
                Ok(own) => self.observe("own", &path, own),
                Err(_) => self.observe("other", &path, json!([failure.code(), "failed"])),
            },
            Err(_) => {}
        }
        result.map(drop)
    }

    /// The argument that can vary.
    fn extra(&self) -> u32 {
        match &*text(&self.program["varying"]) {
            "token" => self.token,
            "uuid" => rand::random(),
            "sometimes" if rand::random_ratio(1, 3) => self.token,
            _ => 0,
        }
    }

    async fn step(&self, task: &RunningTask, node: &Value, input: &Value) -> Result<Value, Error> {
        let (kind, path) = (&*text(&node["kind"]), &text(&node["path"]));
        let work = || async move {
            self.print("key", path, task.step_key()?.into());
            jitter().await;
            if ["flaky", "retried"].contains(&kind) && rand::random() {
                return Err(Error::step_failed(
                    json!([path, rand::random::<f64>(), "overloaded"]).to_string(),
                ));
            }
            Ok(json!([path, rand::random::<f64>()]))
        };
        // This client has no keys for steps. A branch around one step has the same purpose.
        let handle = if self.has_release("added key") && self.program["scoped"] == false {
            task.branch(path)
        } else {
            task.clone()
        };
        let mut step = handle.step(&text(&node["name"]), work);
        if node["form"] != "blind" {
            step = step.input(input);
        }
        match kind {
            "retried" => step.attempts(2).retry_delay([JITTER / 2]).await,
            "slow" => step.timeout(JITTER / 4).await,
            _ => step.await,
        }
    }

    async fn plain_step(&self, task: &RunningTask, name: &str, path: &str) -> Result<(), Error> {
        self.call(task, &json!({"kind": "step", "name": name, "path": path}))
            .await
    }

    /// Act on a choice. One that depends on timing counts when its step is stored.
    async fn decide(&self, task: &RunningTask, path: &str, choice: &str) -> Result<(), Error> {
        self.plain_step(task, "decide", &format!("{path}={choice}"))
            .await?;
        if !self.is_crashing() {
            self.print("other", path, choice.into());
        }
        Ok(())
    }

    // --- Blocks ----------------------------------------------------------------------------------

    fn branch(self: &Arc<Self>, task: &RunningTask, node: &Value) -> Pending<'static, String> {
        let is_scoped = self.program["scoped"] == true || self.has_release("added scopes");
        let task = if is_scoped {
            task.branch(&text(&node["path"]))
        } else {
            task.clone()
        };
        self.clone().node(task, node.clone())
    }

    async fn block(self: &Arc<Self>, task: &RunningTask, node: &Value) -> Result<(), Error> {
        let (kind, path) = (text(&node["kind"]), text(&node["path"]));
        let mut children = list(&node["children"]).to_vec();
        if node["shuffled"] == true {
            children.shuffle(&mut rand::rng());
        }
        let run = |child: &Value| self.clone().node(task.clone(), child.clone());
        let branches = || Vec::from_iter(children.iter().map(|child| self.branch(task, child)));
        match &*kind {
            "sequence" => {
                for child in &children {
                    run(child).await?;
                }
            }
            "gather" => self.fan_out(branches(), children.len()).await?,
            "semaphore" => self.fan_out(branches(), 2).await?,
            "queue" => {
                let remaining = Mutex::new(children.iter());
                let next = || remaining.lock().unwrap().next();
                let consume = || async {
                    while let Some(child) = next() {
                        run(child).await?;
                    }
                    Ok::<_, Error>(())
                };
                try_join_all([consume(), consume()]).await?;
            }
            "except" => match run(&children[0]).await {
                Err(failure) if is_failure(&failure) => drop(run(&children[1]).await?),
                result => drop(result?),
            },
            "finally" => {
                let result = run(&children[0]).await;
                if result.as_ref().err().is_none_or(is_failure) {
                    run(&children[1]).await?;
                }
                result?;
            }
            "as_completed" => {
                let winners: Vec<_> = FuturesUnordered::from_iter(branches()).collect().await;
                for (place, winner) in winners.into_iter().enumerate() {
                    self.decide(task, &format!("{path}.{place}"), &winner?)
                        .await?;
                }
            }
            "race" | "select" => {
                let winner = select_all(branches()).await.0?;
                self.decide(task, &path, &winner).await?;
            }
            _ => self.contract_block(task, node).await?,
        }
        Ok(())
    }

    async fn contract_block(
        self: &Arc<Self>,
        task: &RunningTask,
        node: &Value,
    ) -> Result<(), Error> {
        let (name, children) = (text(&node["name"]), list(&node["children"]).to_vec());
        let item = |task: RunningTask, child: Value| self.clone().node(task, child);
        let run = |task: RunningTask, index: usize| item(task, node["children"][index].clone());
        let limit = integer(&node["limit"]) as usize;
        match &*text(&node["kind"]) {
            "map" => task.map(&name, children, item).limit(limit).await.map(drop),
            "completions" => {
                let mut place = 0;
                let on_completed = move |_: Value, winner: String| {
                    place += 1;
                    async move {
                        let path = format!("{}.{place}", text(&node["path"]));
                        self.decide(task, &path, &winner).await?;
                        Ok(match place == integer(&node["take"]) {
                            true => ControlFlow::Break(()),
                            false => ControlFlow::Continue(()),
                        })
                    }
                };
                let results = task.as_completed(&name, children, item).limit(limit);
                results.for_each(on_completed).await
            }
            "timeout" => {
                let time = Duration::from_millis(integer(&node["ms"]) as u64);
                match task.timeout(&name, time, |task| run(task, 0)).await {
                    Err(Error::Expired(_)) => run(task.clone(), 1).await.map(drop),
                    result => result.map(drop),
                }
            }
            "fallback" => match run(task.clone(), 0).await {
                Err(Error::TaskFailed { .. }) => run(task.clone(), 1).await.map(drop),
                result => result.map(drop),
            },
            "patch" if self.number >= integer(&node["from_run"]) && task.patched(&name) => {
                run(task.clone(), 0).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    async fn fan_out(
        &self,
        branches: Vec<Pending<'static, String>>,
        limit: usize,
    ) -> Result<(), Error> {
        let limit = Arc::new(Semaphore::new(limit));
        let limited = Vec::from_iter(branches.into_iter().map(|branch| {
            let limit = limit.clone();
            Box::pin(async move {
                let _permit = limit.acquire().await;
                branch.await
            }) as Pending<'static, String>
        }));
        if self.program["disorder"] != "threads" {
            return try_join_all(limited).await.map(drop);
        }
        let results = JoinSet::from_iter(limited).join_all().await;
        results.into_iter().try_for_each(|result| result.map(drop))
    }
}
