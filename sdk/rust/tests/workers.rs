//! Messages wake the workers that wait. sdk/conformance/test_documents.py starts the broker for this test.

use std::sync::Arc;
use std::time::Duration;

use mq9::{Error, RunningTask};
use tokio::sync::Barrier;
use tokio::time::timeout;

const WORKERS: usize = 8;
const DEADLINE: Duration = Duration::from_secs(20); // only a call that hangs reaches it

/// The first round begins with a FETCH, and the later ones arrive in a window.
#[tokio::test(flavor = "multi_thread")]
async fn each_message_wakes_a_worker_and_drain_wakes_all() {
    let client = mq9::connect("").await.unwrap();
    let address = client
        .mailbox_create()
        .ttl(DEADLINE * 30)
        .await
        .unwrap()
        .address;
    let all_run = Arc::new(Barrier::new(WORKERS));
    let function = move |_: RunningTask| {
        let all_run = all_run.clone();
        async move { Ok::<_, Error>(all_run.wait().await.is_leader()) }
    };
    let worker = client.work(&address, function).concurrency(WORKERS).start();
    for _ in 0..5 {
        let mut tasks = Vec::new();
        for _ in 0..WORKERS {
            tasks.push(client.submit(&address, "x").await.unwrap());
        }
        for task in tasks {
            task.result::<bool>().timeout(DEADLINE).await.unwrap();
        }
    }
    timeout(DEADLINE, worker.drain()).await.unwrap();
}
