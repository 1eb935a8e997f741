//! Lists, counts and repairs the tasks that match a filter. The broker has the logic, and the client follows its cursors.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::client::Client;
use crate::commands::{rate, since};
use crate::errors::Error;
use crate::message::{Json, Page, public_address};
use crate::options::{ChangeTasks, CountTasks, ListTasks, Reply};
use crate::task::TaskStatus;
use crate::times::optional_time_ms;
use crate::wire::{integer, list, not_empty, optional_text, short_reason, text};

/// The number of matching tasks: [`Client::task_count`].
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TaskCount {
    /// All of them.
    pub total: u64,
    /// The number of tasks by state.
    pub states: BTreeMap<String, u64>,
    /// The number of failed tasks by error.
    pub errors: Vec<ErrorGroup>,
}

/// Reasons that differ only in their numbers and ids.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct ErrorGroup {
    /// The value for the filter `error_group`.
    pub group: String,
    /// The number of tasks.
    pub count: u64,
}

/// What [`Client::task_bulk`] has done.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BulkResult {
    /// The number of matching tasks.
    pub total: u64,
    /// The number of tasks for which the action has succeeded.
    pub done: u64,
    /// The number of tasks for which the action has failed.
    pub failed: u64,
    /// The first 20 of these.
    pub failures: Vec<BulkFailure>,
    /// When the operation began, only for "accept" and "run". As `until`, it selects the pauses
    /// that a dry run counted.
    #[serde(skip)]
    pub started: Option<SystemTime>,
}

/// Why an action has failed for one task.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct BulkFailure {
    /// The id of the task.
    pub task: String,
    /// See [`Error::code`].
    pub code: String,
    /// The text of the error.
    pub error: String,
}

/// The filters that are set, in the options of any of the three calls.
macro_rules! filter {
    ($client:ident, $options:ident) => {{
        $client.resolve_option(&mut $options.session).await?;
        let fields = [
            ("state", json!(not_empty($options.state))),
            ("session", json!($options.session)),
            ("since", json!(since($options.since))),
            ("until", json!(since($options.until))),
            ("msg_id", json!($options.msg_id)),
            ("tags", json!(not_empty($options.tags))),
            ("waiting", json!($options.waiting)),
            ("error", json!($options.error)),
            ("error_group", json!($options.error_group)),
            ("warnings", json!($options.warnings.filter(|only| *only))),
        ];
        Value::from_iter(fields.into_iter().filter(|(_, value)| !value.is_null()))
    }};
}

impl Client {
    /// List the tasks of a mailbox, the latest change first, without their results.
    pub fn task_list(&self, mail_address: &str) -> ListTasks<Reply<Page<TaskStatus>>> {
        let (client, address) = (self.clone(), mail_address.to_owned());
        ListTasks::call(move |mut options| async move {
            let mut fields = filter!(client, options);
            (fields["limit"], fields["after"], fields["why"]) =
                (options.limit.into(), options.after.into(), true.into());
            let reply = client.call("TASK.LIST", &[&address], fields).await?;
            let status = |task: &Value| {
                TaskStatus::from_reply(client.task_id(&address, &text(&task["task"])), task)
            };
            Ok(Page {
                items: list(&reply["tasks"]).iter().map(status).collect(),
                next: optional_text(&reply["next"]),
            })
        })
    }

    /// Count the tasks of a mailbox that match the filters.
    pub fn task_count(&self, mail_address: &str) -> CountTasks<Reply<TaskCount>> {
        let (client, address) = (self.clone(), mail_address.to_owned());
        CountTasks::call(move |mut options| async move {
            let filter = filter!(client, options);
            client
                .follow_cursor("TASK.COUNT", &address, json!({"filter": filter}), |reply| {
                    reply.decode()
                })
                .await
        })
    }

    /// Apply "retry", "cancel", "resume", "delete", or a [decision](crate::Task::decide)
    /// to all matching tasks. At least one filter is required.
    /// An interrupted call can be repeated: it then finds the tasks that are left.
    pub fn task_bulk(&self, mail_address: &str, action: &str) -> ChangeTasks<Reply<BulkResult>> {
        self.task_bulk_with_progress(mail_address, action, |_| {})
    }

    /// Changes all tasks that match, with a function that gets the result so far, after each
    /// request.
    pub fn task_bulk_with_progress(
        &self,
        mail_address: &str,
        action: &str,
        mut on_progress: impl FnMut(&BulkResult) + Send + 'static,
    ) -> ChangeTasks<Reply<BulkResult>> {
        let (client, address, action) = (self.clone(), mail_address.to_owned(), action.to_owned());
        ChangeTasks::call(move |mut options| async move {
            if [&options.state, &options.tags]
                .into_iter()
                .flatten()
                .any(Vec::is_empty)
            {
                return Err(Error::invalid_request(
                    "the filter `state` or `tags` is empty; without it, more tasks would match",
                ));
            }
            let filter = filter!(client, options);
            let fields = json!({
                "action": action, "filter": filter, "dry_run": options.dry_run.filter(|is_dry| *is_dry), "rate": rate(options.rate)?,
                "from_step": options.from_step, "reason": options.reason.as_deref().map(short_reason),
            });
            let read = |reply: Json| {
                let mut result: BulkResult = reply.decode()?;
                result.started = optional_time_ms(&reply.0["started_ms"]);
                result
                    .failures
                    .iter_mut()
                    .for_each(|failure| failure.task = client.task_id(&address, &failure.task));
                on_progress(&result);
                Ok(result)
            };
            client
                .follow_cursor("TASK.BULK", &address, fields, read)
                .await
        })
    }

    /// Replies are cumulative, so the last one is the result.
    async fn follow_cursor<T>(
        &self,
        command: &str,
        address: &str,
        mut fields: Value,
        mut read: impl FnMut(Json) -> Result<T, Error>,
    ) -> Result<T, Error> {
        loop {
            let reply = self.call(command, &[address], fields.clone()).await?;
            let (next, pause_ms) = (optional_text(&reply["next"]), integer(&reply["pause_ms"]));
            let result = read(Json::plain(reply))?;
            let Some(next) = next else { return Ok(result) };
            fields["after"] = next.into();
            sleep(Duration::from_millis(pause_ms.unsigned_abs())).await;
        }
    }

    fn task_id(&self, mail_address: &str, name: &str) -> String {
        format!(
            "{}/{name}",
            public_address(&self.known_address(mail_address))
        )
    }
}
