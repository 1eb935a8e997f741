//! The explicit forms, in simulations. These tests need no broker.

use std::collections::HashSet;
use std::future::pending;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mq9::testing::{Outcome, Simulation};
use mq9::{Error, RunningTask};
use tokio::sync::Notify;
use tokio::task::yield_now;

const DAY: Duration = Duration::from_secs(86_400);
const NAMES: [&str; 5] = ["ann", "bob", "cy", "dan", "eve"];

/// A service whose replies come in any order. It records its calls.
#[derive(Default)]
struct Bank(Mutex<Vec<String>>);

impl Bank {
    const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    async fn pay(&self, name: &str) -> Result<String, Error> {
        for _ in 0..rand::random_range(0..20) {
            yield_now().await;
        }
        self.0.lock().unwrap().push(name.into());
        Ok(name.to_uppercase())
    }

    fn payees(&self) -> Vec<String> {
        let mut payees = self.0.lock().unwrap().clone();
        payees.sort();
        payees
    }
}

fn count(outcome: &Outcome, kind: &str) -> usize {
    outcome
        .steps
        .iter()
        .filter(|step| step.kind == kind)
        .count()
}

#[tokio::test(flavor = "multi_thread")]
async fn items_of_a_set_keep_their_results_and_order() {
    static BANK: Bank = Bank::new();
    static ORDERS: Mutex<Vec<Vec<String>>> = Mutex::new(Vec::new());
    async fn function(task: RunningTask) -> Result<(), Error> {
        let mut order = Vec::new();
        let pay = |task: RunningTask, name: &'static str| async move {
            let receipt = task.step("pay", || BANK.pay(name)).await?;
            task.sleep("pause", DAY).await?;
            Ok(receipt)
        };
        task.as_completed("payments", HashSet::from(NAMES), pay)
            .limit(2)
            .for_each(|name, receipt| {
                assert_eq!(receipt, name.to_uppercase());
                order.push(receipt);
                async { Ok(ControlFlow::Continue(())) }
            })
            .await?;
        ORDERS.lock().unwrap().push(order);
        task.sleep("replay", DAY).await
    }
    let outcome = Simulation::new(function, "go").run().await;
    assert_eq!((outcome.result(), count(&outcome, "warning")), (Ok(()), 0));
    assert_eq!(BANK.payees(), NAMES);
    let orders = ORDERS.lock().unwrap();
    assert_eq!((orders[0].len(), &orders[0]), (NAMES.len(), &orders[1]));
}

#[tokio::test]
async fn nested_forms_with_the_outer_handle_survive_crashes() {
    struct Customer(&'static str); // it has no JSON
    async fn function(task: RunningTask) -> Result<Vec<Vec<String>>, Error> {
        let task = &task;
        let greet = |_, customer: Customer| async move {
            let write = move |_, word: u8| {
                let letter =
                    move || async move { Ok::<_, Error>(format!("{} {word}", customer.0)) };
                task.step("write", letter).into_future()
            };
            task.timeout("day", DAY, |task| {
                task.map("words", [1, 2], write).into_future()
            })
            .await
        };
        task.map("letters", [Customer("ann"), Customer("bob")], greet)
            .opaque_key(|each| each.0)
            .await
    }
    let outcome = Simulation::new(function, "go").with_crashes().run().await;
    let letters: Vec<Vec<String>> = outcome.result().unwrap();
    assert_eq!(letters, [["ann 1", "ann 2"], ["bob 1", "bob 2"]]);
    assert_eq!(count(&outcome, "warning"), 0);
}

#[tokio::test]
async fn passing_error_of_an_item_repeats_no_other_step() {
    static BANK: Bank = Bank::new();
    static TRIES: AtomicUsize = AtomicUsize::new(0);
    async fn pay(name: &str) -> Result<String, Error> {
        if name == "bob" && TRIES.fetch_add(1, Ordering::Relaxed) < 2 {
            return Err(Error::retry_later(DAY, "the bank is down"));
        }
        BANK.pay(name).await
    }
    async fn function(task: RunningTask) -> Result<Vec<String>, Error> {
        let item = |task: RunningTask, name| task.step("pay", move || pay(name)).into_future();
        task.map("payments", NAMES, item).limit(3).await
    }
    let outcome = Simulation::new(function, "go").run().await;
    assert_eq!(outcome.result(), Ok(NAMES.map(str::to_uppercase)));
    assert_eq!(BANK.payees(), NAMES);
}

#[tokio::test]
async fn passing_error_in_the_loop_resumes_all_items() {
    static BANK: Bank = Bank::new();
    static TRIES: AtomicUsize = AtomicUsize::new(0);
    async fn function(task: RunningTask) -> Result<usize, Error> {
        let pay = |task: RunningTask, name: &'static str| async move {
            let receipt = task.step("pay", || BANK.pay(name)).await?;
            if name != "ann" {
                task.sleep("pause", DAY).await?;
            }
            Ok(receipt)
        };
        let book = || async {
            match TRIES.fetch_add(1, Ordering::Relaxed) {
                0 => Err(Error::retry_later(DAY, "the ledger is down")),
                _ => Ok(1),
            }
        };
        let booked = AtomicUsize::new(0);
        task.as_completed("payments", NAMES, pay)
            .limit(3)
            .for_each(|_, _| async {
                booked.fetch_add(task.step("book", book).await?, Ordering::Relaxed);
                Ok(ControlFlow::Continue(()))
            })
            .await?;
        Ok(booked.into_inner())
    }
    let outcome = Simulation::new(function, "go").run().await;
    assert_eq!((outcome.result(), count(&outcome, "warning")), (Ok(5), 0));
    assert_eq!(BANK.payees(), NAMES);
}

/// Both orders fail in the first attempt. Only the one without a refund pays again.
#[tokio::test]
async fn refund_in_an_item_makes_the_error_of_its_map_final() {
    static BANK: Bank = Bank::new();
    static ATTEMPTS: AtomicUsize = AtomicUsize::new(0);
    async fn pay(name: &str) -> Result<String, Error> {
        let receipt = BANK.pay(name).await?;
        match ATTEMPTS.load(Ordering::Relaxed) {
            1 => Err(Error::retry_later(DAY, "the bank is down")),
            _ => Ok(receipt),
        }
    }
    async fn order(task: RunningTask, name: &'static str) -> Result<Option<Error>, Error> {
        let item = |task: RunningTask, name| task.step("pay", move || pay(name)).into_future();
        let failure = task.map("payments", [name], item).await.err();
        if failure.is_some() && name == "ann" {
            task.step("refund", || BANK.pay("refund")).await?;
        }
        Ok(failure)
    }
    async fn function(task: RunningTask, name: &'static str) -> Result<(), Error> {
        let is_first = ATTEMPTS.fetch_add(1, Ordering::Relaxed) == 0;
        let item = |task, name| async move {
            let failure = order(task, name).await?;
            failure.filter(|_| is_first).map_or(Ok(()), Err)
        };
        task.map("orders", [name], item).await.map(drop)
    }
    for name in ["ann", "bob"] {
        ATTEMPTS.store(0, Ordering::Relaxed);
        let simulation = Simulation::new(move |task: RunningTask| function(task, name), "go");
        assert_eq!(simulation.run().await.result(), Ok(()));
    }
    assert_eq!(BANK.payees(), ["ann", "bob", "bob", "refund"]);
}

#[tokio::test]
async fn handled_error_of_an_item_is_replayed() {
    static BANK: Bank = Bank::new();
    async fn function(task: RunningTask) -> Result<String, Error> {
        let has_begun = Arc::new(Notify::new());
        let item = |task: RunningTask, name| {
            let has_begun = &has_begun;
            let pay = move || async move {
                if name == "ann" {
                    has_begun.notified().await;
                    return Err(Error::task_failed("no account"));
                }
                has_begun.notify_one();
                BANK.pay(name).await
            };
            async move {
                task.step("pay", pay).await?;
                task.sleep("pause", DAY).await
            }
        };
        let failure = task
            .map("payments", NAMES, item)
            .limit(2)
            .await
            .unwrap_err();
        task.sleep("replay", DAY).await?;
        Ok(failure.to_string())
    }
    let outcome = Simulation::new(function, "go").run().await;
    assert_eq!(outcome.result(), Ok("no account".to_owned()));
    assert_eq!(
        (BANK.payees(), count(&outcome, "warning")),
        (vec!["bob".to_owned()], 0)
    );
}

/// A release adds a step to the item "ann", which has completed before "cy" stops the fan-out. So
/// the replay reaches the stop while "ann" is still in a call. The stop must cancel only "bob".
#[tokio::test]
async fn stop_spares_a_completed_item() {
    static BANK: Bank = Bank::new();
    static RUNS: AtomicUsize = AtomicUsize::new(0);
    async fn item(task: RunningTask, name: &'static str) -> Result<(), Error> {
        match name {
            "bob" => task.sleep("pause", DAY).await,
            "cy" => Err(Error::task_failed("no account")),
            _ => {
                task.step("pay", || BANK.pay(name)).await?;
                if RUNS.load(Ordering::Relaxed) > 1 {
                    task.step("report", || BANK.pay("report")).await?;
                }
                Ok(())
            }
        }
    }
    async fn function(task: RunningTask) -> Result<String, Error> {
        RUNS.fetch_add(1, Ordering::Relaxed);
        let results = task.map("payments", NAMES, item).limit(2).await;
        task.sleep("replay", DAY).await?;
        Ok(results.unwrap_err().to_string())
    }
    let outcome = Simulation::new(function, "go").run().await;
    assert_eq!(outcome.result(), Ok("no account".to_owned()));
    assert_eq!(BANK.payees(), ["ann", "report"]);
    assert_eq!(outcome.runs, 2);
}

#[tokio::test]
#[should_panic(expected = "the items of a fan-out have changed")]
async fn other_items_pause() {
    async fn function(task: RunningTask) -> Result<Vec<()>, Error> {
        let pause = |task: RunningTask, _| async move { task.sleep("pause", DAY).await };
        task.map("pauses", [rand::random::<u64>()], pause).await
    }
    Simulation::new(function, "go").run().await;
}

#[tokio::test]
async fn invalid_forms_fail_at_once() {
    async fn function(task: RunningTask) -> Result<Vec<()>, Error> {
        let save = |task: RunningTask, item: u8| async move { task.save(&item).await };
        match &*task.message.text() {
            "same key" => task.map("all", [1, 2], save).key(|_| 0).await,
            "at least 1" => task.map("all", [1], save).limit(0).await,
            _ => task.map("all", [1], save).await,
        }
    }
    for problem in ["same key", "at least 1", "`save` cannot"] {
        let outcome = Simulation::new(function, problem).run().await;
        assert!(
            outcome.reason.contains(problem) && outcome.runs == 1,
            "{outcome:?}"
        );
    }
}

#[tokio::test]
async fn forms_in_a_step_store_nothing() {
    async fn function(task: RunningTask) -> Result<Vec<u8>, Error> {
        let double = |_, number: u8| async move { Ok(2 * number) };
        let all = |task: RunningTask| task.map("all", [1, 2, 3], double).limit(2).into_future();
        task.step("outer", || task.timeout("day", DAY, all)).await
    }
    let outcome = Simulation::new(function, "go").run().await;
    assert_eq!((outcome.result(), outcome.steps.len()), (Ok([2, 4, 6]), 1));
}

#[tokio::test]
async fn timeout_around_an_approval_expires_in_each_replay() {
    async fn function(task: RunningTask) -> Result<bool, Error> {
        let approval = task
            .timeout("day", DAY, |task| task.approve("Send?").into_future())
            .await;
        task.sleep("replay", DAY).await?;
        approval
    }
    let late = Simulation::new(function, "go")
        .no_answer("Send?")
        .run()
        .await;
    assert!(late.reason.contains("TIMEOUT_EXPIRED"), "{late:?}");
    let timely = Simulation::new(function, "go")
        .answer("Send?", true)
        .run()
        .await;
    assert_eq!(timely.result(), Ok(true));
    assert_eq!(count(&late, "warning") + count(&timely, "warning"), 0);
}

#[tokio::test]
async fn timeout_drops_code_outside_steps() {
    async fn function(task: RunningTask) -> Result<bool, Error> {
        let late = task
            .timeout::<(), _>("soon", Duration::from_millis(30), |_| pending())
            .await;
        task.sleep("replay", DAY).await?;
        Ok(matches!(late, Err(Error::Expired(_))))
    }
    assert_eq!(
        Simulation::new(function, "go").run().await.result(),
        Ok(true)
    );
}

#[tokio::test]
async fn native_timeout_around_a_question_warns() {
    async fn function(task: RunningTask) -> Result<bool, Error> {
        tokio::time::timeout(DAY, task.approve("Send?"))
            .await
            .unwrap_or(Ok(false))
    }
    let outcome = Simulation::new(function, "go")
        .answer("Send?", true)
        .run()
        .await;
    let warns = outcome
        .steps
        .iter()
        .any(|step| step.error.contains("`task.timeout("));
    assert!(warns, "{outcome:?}");
}

#[tokio::test]
async fn compensations_of_items_run() {
    async fn function(task: RunningTask) -> Result<(), Error> {
        let book = |task: RunningTask, name: &'static str| async move {
            task.on_abort(name, || async { Ok::<_, Error>(f64::NAN) })
                .await
        };
        task.map("trips", ["hotel", "flight"], book)
            .limit(1)
            .await?;
        Err(Error::task_failed("sold out"))
    }
    let outcome = Simulation::new(function, "go").run().await;
    let undone = Vec::from_iter(outcome.cleanup.iter().map(|step| &*step.name));
    assert_eq!(undone, ["flight", "hotel"]);
}

#[tokio::test]
async fn release_can_give_a_fan_out_its_first_key() {
    static BANK: Bank = Bank::new();
    static RUNS: AtomicUsize = AtomicUsize::new(0);
    async fn function(task: RunningTask) -> Result<Vec<String>, Error> {
        let pay = |task: RunningTask, (name, _): (&'static str, u8)| async move {
            task.step("pay", || BANK.pay(name)).await
        };
        let receipts = if RUNS.fetch_add(1, Ordering::Relaxed) == 0 {
            task.map("all", [("ann", 1), ("bob", 2)], pay).await?
        } else {
            task.map("all", [("bob", 2), ("ann", 1)], pay)
                .key(|each| each.0)
                .await?
        };
        task.sleep("replay", DAY).await?;
        Ok(receipts)
    }
    let outcome = Simulation::new(function, "go").run().await;
    assert_eq!(outcome.result::<Vec<String>>().unwrap(), ["BOB", "ANN"]);
    assert_eq!(BANK.payees(), ["ann", "bob"]);
}

/// Defer the task from the place that its message names.
async fn defer(task: RunningTask, pause: Duration) -> Result<(), Error> {
    let later = move || async move { Err(Error::retry_later(pause, "not ready")) };
    match &*task.message.value::<String>()? {
        "at once" => later().await,
        "in a step" => task.step("poll", later).await,
        "in an item" => task.map("polls", [1], |_, _| later()).await.map(drop),
        "in a timeout" => task.timeout("inner", 2 * DAY, |_| later()).await,
        _ => {
            task.step("poll", || async { Ok::<_, Error>(()) }).await?;
            later().await
        }
    }
}

#[tokio::test]
async fn deferral_does_not_postpone_a_timeout() {
    for place in [
        "at once",
        "in a step",
        "in an item",
        "in a timeout",
        "after a step",
    ] {
        for pause in [DAY * 2 / 5, 9 * DAY] {
            let function = move |task: RunningTask| async move {
                let result = task.timeout("day", DAY, |task| defer(task, pause)).await;
                let Err(Error::Expired(_)) = result else {
                    return result;
                };
                task.sleep("replay", DAY).await
            };
            let outcome = Simulation::new(function, place).run().await;
            let hours = (outcome.elapsed.as_secs_f64() / 3600.0).round();
            assert_eq!((outcome.result(), hours), (Ok(()), 48.0), "{place}");
        }
    }
}

#[tokio::test]
async fn handled_deferral_replays_after_the_deadline() {
    async fn function(task: RunningTask) -> Result<bool, Error> {
        let result = task.timeout("day", DAY, |task| defer(task, DAY)).await;
        task.sleep("replay", 2 * DAY).await?;
        Ok(matches!(result, Err(Error::RetryLater(_))))
    }
    let outcome = Simulation::new(function, "at once").run().await;
    assert_eq!((outcome.result(), outcome.runs), (Ok(true), 2));
}

#[tokio::test]
async fn recorded_values_of_one_sequence_are_no_twins() {
    async fn draw(task: RunningTask) -> Result<(), Error> {
        for round in 0..3 {
            let drawn = (task.now().await?, task.uuid().await?, task.random().await?);
            if round > 0 {
                let drawn = format!("{drawn:?}");
                let keep = || async { Ok::<_, Error>(drawn.clone()) };
                assert_eq!(task.step("keep", keep).await?, drawn);
            }
            // The timer stands for IO outside steps, which ends lockstep.
            tokio::time::sleep(Duration::from_millis(rand::random_range(1..8))).await;
        }
        Ok(())
    }
    async fn function(task: RunningTask) -> Result<(), Error> {
        draw(task.clone()).await?;
        task.map("all", NAMES, |task, _| draw(task))
            .limit(3)
            .await?;
        task.timeout("day", DAY, draw).await?;
        task.timeout("outer handle", DAY, |_| draw(task.clone()))
            .await?;
        task.sleep("replay", DAY).await
    }
    let outcome = Simulation::new(function, "go").run().await;
    assert_eq!((outcome.result(), count(&outcome, "warning")), (Ok(()), 0));
}

/// Without a crash, items share a row. All other simulations have the limit 1, so none do.
#[tokio::test]
async fn items_that_complete_apart_are_no_repeat() {
    static LIMIT: AtomicUsize = AtomicUsize::new(3);
    async fn doubles(task: RunningTask) -> Result<Vec<u8>, Error> {
        let double = |_: RunningTask, number: u8| async move { Ok::<_, Error>(2 * number) };
        let limit = LIMIT.swap(1, Ordering::Relaxed);
        task.map("items", [1, 2, 3], double).limit(limit).await
    }
    let report = Simulation::new(doubles, "go").crash_report().await;
    let steps = report.outcome.steps.iter();
    assert!(steps.filter(|step| step.name == "items:done").count() < 3);
    assert_eq!(report.repeats, []);
}

#[tokio::test]
async fn step_with_the_name_of_a_fan_out_row_is_counted() {
    static PAYMENTS: AtomicUsize = AtomicUsize::new(1);
    async fn pays_again(task: RunningTask) -> Result<(), Error> {
        let secrets = || async { Ok::<_, Error>(serde_json::json!({"keys": ["a"]})) };
        task.step("pay:start", secrets).await?;
        for _ in 0..PAYMENTS.swap(2, Ordering::Relaxed) {
            task.step("pay:done", || async { Ok::<_, Error>(1) })
                .await?;
        }
        Ok(())
    }
    let report = Simulation::new(pays_again, "go").crash_report().await;
    assert_eq!(report.repeats[0].what, "the step 'pay:done'");
}
