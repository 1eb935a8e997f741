//! What a sealed task sends to other agents, and how the questions of its subtasks reach its
//! caller. See docs/design/encryption.md#subtasks.

use serde_json::Value;

use crate::errors::Error;
use crate::logs::caution;
use crate::message::{Json, public_address};
use crate::options::SendOptions;
use crate::questions::Question;
use crate::routing::is_capability;
use crate::sealing::{Head, TaskSeal, new_id};
use crate::task::Task;
use crate::task_link::Link;
use crate::times::optional_time_ms;
use crate::values::JSON;
use crate::wire::{list, text};

const PLAIN_RECIPIENTS_MAX: usize = 1000; // With more, the warnings begin again.

impl Link {
    /// Log a warning if a message or a subtask leaves the seal, once for each recipient.
    pub fn warn_if_plain(&self, to: &str, options: &SendOptions) {
        if self.head().is_none() || options.seal_for.is_some() {
            return;
        }
        // The description of a capability can come from the sealed input.
        let to = if is_capability(to) {
            "a capability"
        } else {
            public_address(to)
        };
        let mut known = self.sealer().plain_recipients.lock().unwrap();
        if known.len() > PLAIN_RECIPIENTS_MAX {
            known.clear();
        }
        if known.insert(to.into()) {
            caution(&format!(
                "a sealed task sends plain text to {to:?}, which the broker can read; use `seal_for`"
            ));
        }
    }

    /// `root` in the head of the first message.
    pub fn root(&self) -> &str {
        self.answered
            .get()
            .or(self.head())
            .map_or("", |head| &head.root)
    }

    /// `root` for the head of a sealed subtask.
    pub fn root_of_subtasks(&self) -> String {
        if self.head().is_some() && self.root().is_empty() {
            return format!("{} {}", self.first().sealed_id, self.caller());
        }
        self.root().into()
    }

    /// Add a copy of a subtask's question for the caller of the whole tree.
    pub fn add_question_for_root(
        &self,
        fields: &mut Value,
        address: &str,
        update_id: &str,
    ) -> Result<(), Error> {
        let is_question = fields["state"] == "input-required";
        let Some((root_id, caller)) = self.root().split_once(' ').filter(|_| is_question) else {
            return Ok(());
        };
        if self.sealer().recipient(caller).is_err() {
            caution(&format!(
                "only the parent can answer a subtask: the list of agents lacks {caller:?}"
            ));
            return Ok(());
        }
        let head = Head::new("question", address, update_id, root_id);
        fields["ask"]["sealed"] = self.sealer().seal_value(caller, &head, &fields["event"])?;
        Ok(())
    }
}

impl Task {
    /// The question of a subtask, if a known agent has sealed it for this task.
    pub(crate) fn question_of_subtask(&self, id: String, fields: &Value) -> Option<Question> {
        let sealer = &self.client.core.sealer;
        let (value, asker) = sealer
            .open_question(fields.get("sealed")?, self.seal.as_ref()?)
            .inspect_err(|failure| {
                caution(&format!("cannot open the question of a subtask: {failure}"));
            })
            .ok()?;
        // The first one stays, so the broker cannot exchange a question that the caller has read.
        let mut askers = self.askers.lock().unwrap();
        if *askers.entry(id.clone()).or_insert_with(|| asker.clone()) != asker {
            return None;
        }
        Some(Question {
            id,
            value: Json::of_task(value, true),
            agent: asker.agent,
            choices: Vec::new(),
            kind: String::new(),
            default: Json::plain(Value::Null),
            deadline: optional_time_ms(&fields["deadline_ms"]),
            approvers: list(&fields["approvers"]).iter().map(text).collect(),
            refusal: text(&fields["refusal"]),
        })
    }

    fn asker_of(&self, id: &str) -> Option<TaskSeal> {
        self.askers.lock().unwrap().get(id).cloned()
    }

    /// The answer as the broker gets it, or `None` if the question is closed.
    pub(crate) async fn answer_for_subtask(
        &self,
        id: &str,
        answer: Value,
    ) -> Result<Option<Value>, Error> {
        if !self.is_sealed() {
            return Ok(Some(answer));
        }
        let mut is_closed = false;
        if self.asker_of(id).is_none() {
            is_closed = self.tree().await?.iter().skip(1).any(|node| {
                let asks = matches!(node.state.as_str(), "input-required" | "auth-required");
                id.starts_with(&format!("{}.", node.node)) && (node.question.is_some() || !asks)
            });
        }
        let Some(asker) = self.asker_of(id) else {
            if is_closed {
                return Ok(None);
            }
            return Err(Error::invalid_request(format!(
                "{id} is not the id of a question that this task can answer"
            )));
        };
        let mut head = Head::new("answer", &asker.address, &new_id(), &asker.id);
        head.value_type = JSON.into();
        let sealer = &self.client.core.sealer;
        sealer.seal_value(&asker.agent, &head, &answer).map(Some)
    }
}
