//! The programs of sdk/conformance/test_forms.py. python_forms.py describes them.

use std::future::ready;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::{Value, json};

use super::runs::Runs;
use crate::wire::{list, text, unix_ms};
use crate::{Error, RunningTask};

const DAY: Duration = Duration::from_secs(86_400);

impl Runs {
    pub async fn run_form(self, task: RunningTask) -> Result<Value, Error> {
        let payload: Value = task.message.value()?;
        let items = Vec::from_iter(list(&payload["items"]).iter().map(text));
        let result = match &*text(&payload["program"]) {
            "orders" => self.orders(&task, items).await?,
            "payments" => {
                let pay = |task, item| self.labeled_step(task, "pay", item);
                task.map("payments", items, pay).limit(2).await?.into()
            }
            "first_key" => self.first_key(&task, items).await?.into(),
            "deferral" => self.deferral(&task).await?,
            "checkout" => self.checkout(&task, items).await?,
            "deadline" => deadline(&task, items).await?,
            "approvals" => approvals(&task, items).await?,
            "offer" => self.offer(&task, items).await?.into(),
            "values" => self.values(&task).await?,
            other => panic!("unknown program {other}"),
        };
        task.wait_for::<Value>("end").await?;
        Ok(result)
    }

    async fn labeled_step(
        &self,
        task: RunningTask,
        name: &str,
        label: String,
    ) -> Result<Value, Error> {
        task.step(name, self.tries("try", &self.worker, &label))
            .await
    }

    async fn first_key(&self, task: &RunningTask, items: Vec<String>) -> Result<Vec<Value>, Error> {
        let pay = |task, item| self.labeled_step(task, "pay", item);
        let payments = task.map("payments", items, pay).limit(1);
        if task.message.attempt > 1 {
            payments.key(|item| item.to_uppercase()).await
        } else {
            payments.await
        }
    }

    async fn deferral(&self, task: &RunningTask) -> Result<Value, Error> {
        let poll = |task| async move {
            self.labeled_step(task, "poll", "poll".into()).await?;
            Err(Error::retry_later(7 * DAY, "pending"))
        };
        match task.timeout("day", DAY, poll).await {
            Err(Error::Expired(_)) => Ok("expired".into()),
            result => result,
        }
    }

    async fn checkout(&self, task: &RunningTask, items: Vec<String>) -> Result<Value, Error> {
        for item in &items {
            if let Err(failure) = self.labeled_step(task.clone(), item, item.clone()).await {
                self.labeled_step(task.clone(), "fallback", "fallback".into())
                    .await?;
                if Some(item) == items.last() {
                    return Err(Error::retry_later(Duration::ZERO, failure.to_string()));
                }
            }
        }
        Ok(Value::Null)
    }

    async fn orders(&self, task: &RunningTask, items: Vec<String>) -> Result<Value, Error> {
        let order = |task: RunningTask, item: String| async move {
            let receipt = self.labeled_step(task.clone(), "pay", item.clone()).await?;
            task.wait_for::<Value>(&item).await?;
            Ok(receipt)
        };
        let mut completed = Vec::new();
        task.as_completed("orders", items, order)
            .limit(2)
            .for_each(|item, receipt| {
                completed.push(json!([item, receipt]));
                ready(Ok(if item == "stop" {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }))
            })
            .await?;
        Ok(completed.into())
    }

    async fn offer(&self, task: &RunningTask, items: Vec<String>) -> Result<bool, Error> {
        let has_offered = self.has_offered.swap(true, Ordering::Relaxed);
        let item = if has_offered { &items[1] } else { &items[0] };
        task.approve(item).name("approval").await
    }

    async fn values(&self, task: &RunningTask) -> Result<Value, Error> {
        let (time_ms, uuid) = (unix_ms(task.now().await?), task.uuid().await?);
        let shown = format!("{time_ms} {uuid} {}", task.random().await?.next_f64());
        self.labeled_step(task.clone(), "show", shown.clone())
            .await?;
        Ok(shown.into())
    }
}

async fn deadline(task: &RunningTask, items: Vec<String>) -> Result<Value, Error> {
    let mut arrived = Vec::new();
    let waiting = async {
        for item in items {
            task.wait_for::<Value>(&item).await?;
            arrived.push(item);
        }
        Ok(())
    };
    match task.timeout("day", DAY, |_| waiting).await {
        Err(Error::Expired(_)) => arrived.push("expired".into()),
        result => result?,
    }
    Ok(arrived.into())
}

async fn approvals(task: &RunningTask, items: Vec<String>) -> Result<Value, Error> {
    let mut answers = Vec::new();
    for item in items {
        answers.push(task.approve(&item).name("approval").timeout(DAY).await?);
    }
    Ok(answers.into())
}
