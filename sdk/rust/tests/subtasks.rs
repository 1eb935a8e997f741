//! The types of Rust in subtasks. sdk/conformance/test_documents.py starts the broker for these tests.

use std::collections::HashMap;
use std::time::Duration;

use mq9::{Client, Error, File, Json, RunningTask};

const DEADLINE: Duration = Duration::from_secs(20); // only a call that hangs reaches it

async fn mailbox(client: &Client) -> String {
    client
        .mailbox_create()
        .ttl(DEADLINE * 30)
        .retry_delay(vec![Duration::from_millis(1)])
        .await
        .unwrap()
        .address
}

/// Each `HashMap` has another order, and each upload another id. The child needs a second worker.
#[tokio::test]
async fn run_after_a_panic_finds_its_child() {
    let client = mq9::connect("").await.unwrap();
    let address = mailbox(&client).await;
    let function = async |task: RunningTask| {
        let Ok(address) = task.message.value::<String>() else {
            return task.message.value::<Json>();
        };
        let files: HashMap<u8, File> = (0..9)
            .map(|number| (number, File::from_bytes([number])))
            .collect();
        let result = task.call(&address, mq9::json(&files)).await;
        assert_ne!(task.message.attempt, 1, "the first run");
        result
    };
    let _worker = client.work(&address, function).start();
    let task = client.submit(&address, &address).await.unwrap();
    let files: HashMap<u8, File> = task.result().timeout(DEADLINE).await.unwrap();
    assert_eq!(files[&7].bytes().await.unwrap(), [7]);
    assert_eq!(task.tree().await.unwrap().len(), 2);
    let as_owner = client
        .task(&format!(
            "{address}/{}",
            task.id().rsplit('/').next().unwrap()
        ))
        .unwrap();
    let traceback = &as_owner.attempts().await.unwrap()[0].traceback;
    assert!(
        traceback.contains("subtasks.rs") && traceback.contains("the first run"),
        "{traceback}"
    );
}

#[tokio::test]
async fn type_of_the_answer_is_a_rule_and_the_result_is_a_file() {
    let client = mq9::connect("").await.unwrap();
    let address = mailbox(&client).await;
    let function = async |task: RunningTask| {
        Ok::<_, Error>(File::from_bytes([task.ask_for::<u8>("Which?").await?]))
    };
    let _worker = client.work(&address, function).start();
    let task = client.submit(&address, "x").await.unwrap();
    let question = task
        .stream_with()
        .questions(true)
        .start()
        .next()
        .await
        .unwrap()
        .unwrap()
        .question
        .unwrap();
    assert_eq!(
        task.answer_question(&question.id, "seven")
            .await
            .unwrap_err()
            .code(),
        "INVALID_REQUEST"
    );
    assert!(
        task.answer_question(&question.id, mq9::json(&7))
            .await
            .unwrap()
    );
    let file: File = task.result().timeout(DEADLINE).await.unwrap();
    assert_eq!(file.bytes().await.unwrap(), [7]);
    assert!(
        task.status()
            .await
            .unwrap()
            .result
            .decode::<File>()
            .is_err(),
        "a plain value has no files"
    );
}

/// A description can have characters that have a meaning in an address.
#[tokio::test]
async fn simulation_has_subtasks_for_capabilities() {
    const NEED: &str = "refund ~5 EUR @ the shop/desk";
    let function = async |task: RunningTask| {
        let filter = mq9::AgentFilter::default().tags(["eu"]);
        task.call::<u8>(&mq9::capability_with(NEED, &filter), "order")
            .name("refund")
            .await
    };
    let outcome = mq9::testing::Simulation::new(function, "go")
        .subtask(&mq9::capability(NEED), 5)
        .run()
        .await;
    assert_eq!(
        (
            outcome.result::<u8>().unwrap(),
            outcome.subtasks[0].0.as_str()
        ),
        (5, NEED)
    );
}

#[tokio::test]
async fn threshold_that_is_no_number_is_an_error() {
    let need = mq9::capability_with(
        "refund an order",
        &mq9::AgentFilter::default().min_confidence(f64::NAN),
    );
    let failure = mq9::connect("")
        .await
        .unwrap()
        .send(&need, "order")
        .await
        .unwrap_err();
    assert!(matches!(failure, Error::Request(_)), "{failure}");
}

#[tokio::test]
async fn wrong_input_fails_the_task_at_once() {
    let client = mq9::connect("").await.unwrap();
    let address = mailbox(&client).await;
    let count = async |_, items: HashMap<String, u8>| Ok::<_, Error>(items.len());
    let _worker = client.work(&address, mq9::typed(count)).start();
    let task = client.submit(&address, br#"{"tea": "two"}"#).await.unwrap();
    let failure = task.result::<usize>().timeout(DEADLINE).await.unwrap_err();
    assert!(failure.to_string().contains("$.tea"), "{failure}");
    assert_eq!(task.status().await.unwrap().attempt, 1);
}

/// A list that has come from a set has another order in the second run.
#[tokio::test]
async fn reordered_payload_pauses_its_task() {
    let client = mq9::connect("").await.unwrap();
    let (parents, children) = (mailbox(&client).await, mailbox(&client).await);
    let mailer = children.clone();
    let function = move |task: RunningTask, has_step: bool| {
        let mailer = mailer.clone();
        async move {
            if has_step {
                task.step("log", || async { mq9::ok(()) }).await?;
            }
            let users = if task.message.attempt == 1 {
                [1, 2]
            } else {
                [2, 1]
            };
            task.call::<()>(&mailer, mq9::json(&users)).await?;
            Err::<(), _>(Error::retry_later(Duration::ZERO, "once more"))
        }
    };
    let _parent = client.work(&parents, mq9::typed(function)).start();
    let _child = client.work(&children, async |_| Ok::<_, Error>(())).start();
    for has_step in [false, true] {
        let task = client.submit(&parents, mq9::json(&has_step)).await.unwrap();
        let paused = async { while task.status().await.unwrap().waiting_code != "paused" {} };
        tokio::time::timeout(DEADLINE, paused).await.unwrap();
        assert_eq!(task.tree().await.unwrap().len(), 2);
    }
}
