//! The peer of test_value_pairs.py in Rust.
use std::collections::HashSet;

use mq9::{Client, Error, RunningTask, Worker};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

#[derive(Clone, Deserialize, Serialize)]
struct Order {
    account: i64,
    ratio: f64,
    paid: bool,
    due: String,
    items: Vec<String>,
}

#[derive(Clone, Deserialize, Serialize)]
struct Cart {
    #[serde(default)]
    dry_run: bool,
    tags: HashSet<String>,
    payment: Payment,
}

#[derive(Clone, Deserialize, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum Payment {
    Card { digits: String },
    Wallet { owner: String },
}

trait Data: Clone + DeserializeOwned + Serialize + Send + Sync + 'static {}
impl Data for Cart {}
impl Data for Order {}
impl Data for Value {}

async fn echo<T: Data>(task: RunningTask) -> Result<T, Error> {
    let input: T = task.message.value()?;
    let copy = || std::future::ready(Ok::<T, Error>(input.clone()));
    let step = task.step("step", copy).await?;
    let signal: T = task.wait_for("signal").await?;
    let answer: T = task.ask("answer").await?;
    let seen = json!({"input": input, "step": step, "signal": signal, "answer": answer});
    task.progress(&seen).await?;
    Ok(answer)
}

async fn call<T: Data>(client: Client, job: RunningTask) -> Result<Value, Error> {
    let value: T = job.message.value()?;
    let address = &job.message.tags[0];
    let task = client.submit(address, mq9::json(&value)).await?;
    task.signal("signal", &value).await?;
    let mut events = task.events(0);
    while let Some(event) = events.next().await.transpose()? {
        if event.state == "input-required" {
            task.answer(mq9::json(&value)).await?;
        }
    }
    let result: T = task.result().await?;
    Ok(json!({"task": task.id(), "result": result}))
}

fn serve<T: Data>(client: &Client, name: &str) -> [Worker; 2] {
    let caller = client.clone();
    let call = move |job| call::<T>(caller.clone(), job);
    [
        client.work(&format!("rust.{name}.echo"), echo::<T>).start(),
        client.work(&format!("rust.{name}.call"), call).start(),
    ]
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = mq9::connect("").await?;
    let _untyped = serve::<Value>(&client, "any");
    let _typed = serve::<Order>(&client, "order");
    let _carts = serve::<Cart>(&client, "cart");
    std::future::pending().await
}
