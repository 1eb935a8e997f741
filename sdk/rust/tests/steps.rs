//! Steps with the types and the concurrency of Rust, in simulations. They need no broker.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mq9::testing::Simulation;
use mq9::{Error, RunningTask, StepError, StoredStep, TaskState, current_task};
use tokio::sync::mpsc;

const DAY: Duration = Duration::from_secs(86_400);

/// Gives another text at each call.
#[derive(Clone, Default)]
struct Model(Arc<AtomicUsize>);

impl Model {
    async fn write(&self, topic: &str) -> Result<String, Error> {
        let text = format!("{topic} {}", self.0.fetch_add(1, Ordering::Relaxed));
        current_task().unwrap().emit(&text)?;
        Ok(text)
    }

    fn calls(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

fn names(steps: &[StoredStep], kind: &str) -> Vec<String> {
    steps
        .iter()
        .filter(|step| step.kind == kind)
        .map(|step| step.name.clone())
        .collect()
}

async fn research(task: RunningTask, model: Model) -> Result<String, Error> {
    let topic = task.message.text();
    let plan = task.step("plan", || model.write(&topic)).await?;
    let (first, second): (String, String) =
        tokio::try_join!(task.call("Reader", &plan), task.call("Reader", &plan))?;
    let draft = task.step("draft", || model.write(&first)).await?;
    if task
        .ask_for(&format!("Send {draft}?"))
        .name("approval")
        .await?
    {
        task.send("outbox", &draft).await?;
    }
    task.sleep("follow-up", DAY).await?;
    let euros: u32 = task.wait_for("paid").await?;
    Ok(format!("{draft}, {second}, {euros}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn crashes_repeat_nothing() {
    for has_crashes in [false, true] {
        let model = Model::default();
        let own = model.clone();
        let simulation = Simulation::new(move |task| research(task, own.clone()), "bees")
            .answer("approval", true);
        let simulation = simulation
            .subtask("Reader", "page")
            .signal("paid", "no number")
            .signal("paid", 20);
        let outcome = if has_crashes {
            simulation.with_crashes()
        } else {
            simulation
        }
        .run()
        .await;
        assert_eq!(outcome.result::<String>().unwrap(), "page 1, page, 20");
        assert_eq!(
            (
                model.calls(),
                outcome.subtasks.len(),
                outcome.questions.len(),
                outcome.sent.len()
            ),
            (2, 2, 1, 1)
        );
        assert_eq!(
            Vec::from_iter(
                outcome
                    .output
                    .iter()
                    .map(|part| part.decode::<String>().unwrap())
            ),
            ["bees 0", "page 1"]
        );
        assert_eq!(outcome.subtasks[0].0, "Reader");
        assert!(outcome.runs >= if has_crashes { 5 } else { 3 });
        assert!(outcome.elapsed > DAY / 2);
    }
}

#[tokio::test]
#[should_panic(expected = "differs in `payload`")]
async fn crashes_show_work_outside_steps() {
    let model = Model::default();
    let function = move |task: RunningTask| {
        let model = model.clone();
        async move {
            let _: String = task.call("reader", model.write("plan").await?).await?;
            task.step("write", || model.write("draft")).await
        }
    };
    Simulation::new(function, "go")
        .subtask("reader", "page")
        .with_crashes()
        .run()
        .await;
}

#[tokio::test]
async fn large_result_survives_a_crash() {
    let function = async |task: RunningTask| {
        let text = task.step("large", async || Ok::<_, Error>("x".repeat(200_000)));
        text.await.map(|text| text.len())
    };
    let outcome = Simulation::new(function, "go").with_crashes().run().await;
    assert_eq!((outcome.result(), outcome.runs), (Ok(200_000), 2));
}

#[tokio::test]
async fn errors_and_panics_of_a_step_are_tried_again() {
    let function = async |task: RunningTask| {
        let other_type = task.step("parse", async || "x".parse::<u8>()).await;
        assert!(
            matches!(other_type, Err(Error::StepFailed(_))),
            "{other_type:?}"
        );
        task.step::<(), Error, _>("pay", async || panic!("a bug"))
            .attempts(3)
            .retry_delay([DAY])
            .await
    };
    let outcome = Simulation::new(function, "go").run().await;
    assert!(
        outcome.reason.contains("pay has failed in try 3") && outcome.reason.contains("a bug"),
        "{}",
        outcome.reason
    );
    assert_eq!(
        names(&outcome.steps, "failure"),
        ["parse", "pay", "pay", "pay"]
    );
    // The only warning is the notice that `pay` follows the error of a step without `attempts`.
    assert_eq!(names(&outcome.steps, "warning"), ["reaction"]);
}

#[tokio::test]
async fn first_of_two_waits_continues() {
    let function = async |task: RunningTask| {
        tokio::select! {
            answer = task.ask_for::<String>("When?").name("date").into_future() => answer,
            slept = task.sleep("reminder", DAY) => slept.map(|()| "remind".into()),
        }
    };
    assert_eq!(
        Simulation::new(function, "go")
            .no_answer("date")
            .run()
            .await
            .result(),
        Ok("remind".to_owned())
    );
    assert_eq!(
        Simulation::new(function, "go")
            .answer("When?", "May")
            .run()
            .await
            .result(),
        Ok("May".to_owned())
    );
}

#[tokio::test]
async fn deadlines_pass() {
    let function = async |task: RunningTask| {
        let paid: Option<u8> = task.wait_for_within("paid", DAY).await?;
        Ok::<_, Error>((
            paid,
            task.ask_for::<bool>("Remind?")
                .timeout(DAY)
                .default(true)
                .await?,
        ))
    };
    let outcome = Simulation::new(function, "go")
        .no_answer("Remind?")
        .run()
        .await;
    assert_eq!(
        (outcome.result(), outcome.runs),
        (Ok((None::<u8>, true)), 3)
    );
}

/// Otherwise each run would leave a task of tokio that waits for ever.
#[tokio::test]
async fn spawned_branch_ends_with_its_run() {
    let (sender, mut ends) = mpsc::unbounded_channel();
    let function = move |task: RunningTask| {
        let sender = sender.clone();
        tokio::spawn(async move { sender.send(task.sleep("day", DAY).await.is_ok()).unwrap() })
    };
    assert_eq!(
        Simulation::new(function, "go").run().await.state,
        "completed"
    );
    assert_eq!(
        [ends.recv().await, ends.recv().await, ends.recv().await],
        [Some(false), Some(true), None]
    );
}

async fn trip(task: RunningTask) -> Result<(), Error> {
    for name in ["hotel", "flight"] {
        let own = task.clone();
        task.on_abort(&format!("cancel {name}"), move || {
            own.send("desk", name).into_future()
        })
        .await?;
        task.call::<()>(name, "book").name(name).await?;
    }
    task.wait_for("paid").await
}

#[tokio::test]
async fn clean_up_runs_in_reverse_order() {
    let booked = || Simulation::new(trip, "Rome").subtask("hotel", ());
    let canceled = booked()
        .subtask("flight", ())
        .cancel_at("paid")
        .with_crashes()
        .run()
        .await;
    let failed = booked().failing_subtask("flight", "sold out").run().await;
    assert_eq!(
        (canceled.state.as_str(), failed.reason.as_str()),
        ("canceled", "subtask of flight is failed: sold out")
    );
    for outcome in [canceled, failed] {
        assert_eq!(
            names(&outcome.cleanup, "step"),
            ["cancel flight", "cancel hotel"]
        );
        assert_eq!((outcome.sent.len(), outcome.subtasks.len()), (2, 2));
    }
}

#[tokio::test]
#[should_panic(expected = "it has no `subtask` for \"flight\"")]
async fn subtask_without_a_script_fails_the_test() {
    Simulation::new(trip, "Rome")
        .subtask("hotel", ())
        .run()
        .await;
}

#[tokio::test]
#[should_panic(expected = "no further `signal`")]
async fn wait_without_an_end_fails_the_test() {
    Simulation::new(trip, "Rome")
        .subtask("hotel", ())
        .subtask("flight", ())
        .run()
        .await;
}

#[derive(Debug, PartialEq, serde::Deserialize, serde::Serialize)]
enum Declined {
    NoFunds { missing: u32 },
    BankOffline,
}

impl std::fmt::Display for Declined {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{self:?}")
    }
}

/// The bank is offline for its first calls, and then declines for good.
async fn charge(bank: &Model, offline_calls: usize) -> Result<(), Declined> {
    if bank.0.fetch_add(1, Ordering::Relaxed) < offline_calls {
        return Err(Declined::BankOffline);
    }
    Err(Declined::NoFunds { missing: 15 })
}

async fn pay(task: RunningTask, bank: Model, attempts: Option<usize>) -> Result<u32, Error> {
    let mut charging = task.typed_step("charge", || charge(&bank, 1));
    if let Some(attempts) = attempts {
        charging = charging.attempts(attempts);
    }
    let missing = match charging.await {
        Err(StepError::Failed {
            error: Declined::NoFunds { missing },
            ..
        }) => missing,
        other => other.map(|()| 0)?,
    };
    task.sleep("reminder", DAY).await?; // the next run replays the error
    Ok(missing)
}

#[tokio::test]
async fn typed_error_takes_the_same_branch_in_a_replay() {
    // With `attempts`, the first try finds the bank offline, and the caller gets the second error.
    for (attempts, earlier_calls) in [(None, 1), (Some(2), 0)] {
        let bank = Model(Arc::new(AtomicUsize::new(earlier_calls)));
        let own = bank.clone();
        let function = move |task| pay(task, own.clone(), attempts);
        let outcome = Simulation::new(function, "").run().await;
        assert_eq!((outcome.result::<u32>(), bank.calls()), (Ok(15), 2));
    }
}

#[tokio::test]
async fn typed_error_of_the_last_try_fails_the_task() {
    let bank = Model::default();
    let own = bank.clone();
    let function = move |task| pay(task, own.clone(), Some(1));
    let outcome = Simulation::new(function, "").run().await;
    assert_eq!(
        (outcome.state(), outcome.runs, bank.calls()),
        (TaskState::Failed, 1, 1)
    );
    assert!(outcome.reason.contains("has failed in try 1: BankOffline"));
}

#[tokio::test]
async fn error_without_json_is_untyped_in_each_run() {
    let function = |task: RunningTask| async move {
        let measured = task
            .typed_step("measure", || async { Err::<(), _>(f64::NAN) })
            .await;
        task.sleep("pause", DAY).await?;
        mq9::ok(matches!(
            measured,
            Err(StepError::Other(Error::StepFailed(_)))
        ))
    };
    let outcome = Simulation::new(function, "").with_crashes().run().await;
    assert_eq!(outcome.result::<bool>(), Ok(true));
}
