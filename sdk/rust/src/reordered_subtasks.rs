//! Keeps a subtask without a name from running twice because the lists of its payload have another
//! order, as when `json!` has made them of sets. The order may have a meaning, so the task pauses.

use std::sync::Arc;

use serde_json::Value;

use crate::errors::Error;
use crate::long_numbers::json_text;
use crate::message::public_address;
use crate::routing::is_capability;
use crate::rows::input_json;
use crate::run::Run;
use crate::subtasks::{DIGEST_DIGITS, stable_bytes};
use crate::values::Decoded;
use crate::wire::text;

/// A child that an earlier run has started with a hash of its payload as the key.
#[derive(Clone)]
pub(crate) struct EarlierChild {
    /// Without the round.
    key: String,
    mail_address: String,
    task: String,
}

/// A subtask that this run is about to start or to find.
pub(crate) struct Wanted<'a> {
    pub to: &'a str,
    pub mailbox: &'a str,
    pub payload: &'a [u8],
    /// The start of its key.
    pub stem: &'a str,
}

impl Run {
    /// Whether the subtask is new, and a child that no call has found has the same items.
    pub async fn has_reordered_child(self: &Arc<Self>, wanted: Wanted<'_>) -> Result<bool, Error> {
        let is_later_run = self.link.current.attempt > 1 && !self.is_dry;
        let Some(payload) = is_later_run.then(|| unordered(wanted.payload)).flatten() else {
            return Ok(false);
        };
        let mut children = self.earlier_children().await?;
        children.retain(|child| {
            let is_at_mailbox =
                is_capability(wanted.to) || child.mail_address == public_address(wanted.mailbox);
            is_at_mailbox && !self.state().children.has_key(wanted.mailbox, &child.key)
        });
        if children
            .iter()
            .any(|child| child.key.starts_with(wanted.stem))
        {
            return Ok(false);
        }
        for child in children {
            let id = format!("{}/{}", child.mail_address, child.task);
            // A child that this worker may not read gives no reason for a pause.
            let input = async { self.link.patient_client().task(&id)?.stored_input().await };
            if let Ok(Some((Decoded::Json(input), _))) = input.await
                && unordered(json_text(&input).as_bytes()).as_ref() == Some(&payload)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The children since the latest `save`. A run asks the broker once.
    async fn earlier_children(&self) -> Result<Vec<EarlierChild>, Error> {
        if self.state().children.earlier.is_none() {
            let children = self.read_children().await?;
            self.state().children.earlier = Some(children);
        }
        let state = self.state();
        let mut children = state.children.earlier.clone().unwrap_or_default();
        let has_saved = !state.snapshot.value.is_null() || state.saves.latest.is_some();
        let floor = format!(".{}.", state.saves.key_floor);
        children.retain(|child| !has_saved || child.key.contains(&floor));
        Ok(children)
    }

    async fn read_children(&self) -> Result<Vec<EarlierChild>, Error> {
        let round = match self.store.round {
            0 => String::new(),
            round => format!(".r{round}"),
        };
        let child_in = |node: &Value| {
            let key = node["key"].as_str()?.strip_suffix(&round)?;
            (node["parent"] == "" && is_key_of_payload(key)).then(|| EarlierChild {
                key: key.into(),
                mail_address: text(&node["mail_address"]),
                task: text(&node["task"]),
            })
        };
        Ok(self
            .link
            .tree()
            .await?
            .iter()
            .filter_map(child_in)
            .collect())
    }
}

/// The key of a child inside a step has the key of this step before the hash.
fn is_key_of_payload(key: &str) -> bool {
    let mut are_hashes = key.split('.').map(|part| {
        let digits = part.bytes().take_while(u8::is_ascii_hexdigit);
        digits.count() >= DIGEST_DIGITS
    });
    are_hashes.next() == Some(true) && are_hashes.next() == Some(false)
}

/// A payload with sorted lists, or `None` if it has no list whose order can differ.
fn unordered(payload: &[u8]) -> Option<Value> {
    let mut value = serde_json::from_slice(&stable_bytes(payload)).ok()?;
    sort_lists(&mut value).then_some(value)
}

/// Returns whether a list has several items.
fn sort_lists(value: &mut Value) -> bool {
    let mut has_list = false;
    match value {
        Value::Object(fields) => fields
            .values_mut()
            .for_each(|field| has_list |= sort_lists(field)),
        Value::Array(items) => {
            items
                .iter_mut()
                .for_each(|item| has_list |= sort_lists(item));
            items.sort_by_cached_key(input_json);
            has_list |= items.len() > 1;
        }
        _ => {}
    }
    has_list
}
