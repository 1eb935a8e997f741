//! Subtasks: a function passes work on. The broker knows each child by a key, which is the same in each run of the function.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::errors::Error;
use crate::file::replace_parts;
use crate::keys::hex_digest;
use crate::message::{Payload, Priority, public_address};
use crate::options::{Reply, SendMessage, SendOptions};
use crate::reference::Reference;
use crate::running_task::{RunningTask, Update};
use crate::sealing::MessageSeal;
use crate::task::Task;
use crate::wire::{SendItem, check_mailbox};

impl RunningTask {
    /// Open a task as a child of this one. The end of this task cancels it.
    ///
    /// In a later run, a call with the same address and payload finds the same child. If the payload differs between runs, or is
    /// sealed, name the child with [`msg_id`](SendMessage::msg_id).
    pub fn submit(&self, mail_address: &str, payload: impl Into<Payload>) -> SendMessage<Reply<Task>> {
        let (task, to, payload) = (self.clone(), mail_address.to_owned(), payload.into());
        SendMessage::call(move |options| async move { task.submit_child(&to, payload, options).await })
    }

    /// [`submit`](Self::submit) a child, and wait for its result. If it has none, the error is `TaskFailed`.
    pub fn call<T: DeserializeOwned + Send + 'static>(
        &self, mail_address: &str, payload: impl Into<Payload>,
    ) -> SendMessage<Reply<T>> {
        let (task, to, payload) = (self.clone(), mail_address.to_owned(), payload.into());
        SendMessage::call(move |options| async move {
            task.submit_child(&to, payload, options).await?.result().await.map_err(|failure| match failure {
                Error::TaskFailed { reason, state } => {
                    Error::task_failed(format!("subtask of {} is {state}: {reason}", public_address(&to)))
                }
                failure => failure,
            })
        })
    }

    async fn submit_child(&self, to: &str, mut payload: Payload, mut options: SendOptions) -> Result<Task, Error> {
        if self.id.is_empty() {
            return Err(Error::task_failed("there can be no subtask, because the message was not sent with `submit`"));
        }
        check_mailbox(to, "submit")?;
        options.msg_id.take_if(|msg_id| msg_id.is_empty());
        if options.seal_for.is_some() && options.msg_id.is_none() {
            return Err(Error::invalid_request("a sealed subtask needs a `msg_id`, which names it in each run"));
        }
        let client = &self.run.consumer.client;
        client.look_up(to).await?; // a name can stand for the own mailbox
        client.resolve_option(&mut options.session).await?;
        client.attach_files(to, &mut payload, &mut options).await?;
        client.at_address(to, |address| self.open_child(address, &payload, options.clone())).await
    }

    async fn open_child(&self, address: String, payload: &Payload, mut options: SendOptions) -> Result<Task, Error> {
        let (consumer, mailbox) = (&self.run.consumer, public_address(&address));
        if mailbox == public_address(consumer.mail_address()) {
            options.priority.get_or_insert(Priority::Urgent); // otherwise all other parents would start first
            consumer.replace_worker(&self.run);
        }
        let own_key = options.msg_id.take();
        let msg_id = own_key.as_ref().map(|key| format!("{}/{key}", self.id));
        let seal = MessageSeal::of(&address, &SendOptions { msg_id, ..options.clone() });
        let item = SendItem::with_options(&address, payload, options, seal.clone(), &consumer.client.core.sealer)?;
        let key = own_key.unwrap_or_else(|| self.next_key(mailbox, payload.data.as_deref().unwrap_or_default()));
        let reply = self.run.send(Update::task("TASK.SUBMIT", json!({"key": key, "sends": [item.0]}))).await;
        if reply.is_err() {
            self.run.child_keys.lock().unwrap().remove(&(mailbox.into(), key));
        }
        consumer.client.submitted(&address, &reply?, seal)
    }

    /// Equal calls of one run are different children.
    fn next_key(&self, mailbox: &str, payload: &[u8]) -> String {
        let (hash, mut used) = (stable_hash(payload), self.run.child_keys.lock().unwrap());
        let mut keys = (1..=used.len() + 1).map(|number| format!("{hash}.{number}"));
        keys.find(|key| used.insert((mailbox.into(), key.clone()))).unwrap_or_default()
    }
}

/// It depends neither on the order of a `HashMap` nor on the ids of uploads, which are random.
fn stable_hash(payload: &[u8]) -> String {
    let Ok(mut value) = serde_json::from_slice::<Value>(payload) else { return hex_digest(payload, 32) };
    replace_parts(&mut value, &|part| Reference::of_file(part).map(|file| json!([file.sha256, file.name])));
    value.sort_all_objects();
    hex_digest(value.to_string().as_bytes(), 32)
}
