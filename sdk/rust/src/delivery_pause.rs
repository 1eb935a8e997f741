//! Pauses and resumes the deliveries of a mailbox or an agent.

use std::time::SystemTime;

use serde_json::{Value, json};

use crate::client::Client;
use crate::errors::Error;
use crate::options::{PauseMailbox, Reply};
use crate::times::{optional_time_ms, seconds, unix_s};
use crate::wire::text;

/// A time in which a mailbox delivers nothing.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeliveryPause {
    /// Its start.
    pub since: SystemTime,
    /// Its end, if it has one.
    pub until: Option<SystemTime>,
    /// Its reason, or "".
    pub reason: String,
}

impl DeliveryPause {
    pub(crate) fn from_reply(fields: &Value) -> Option<Self> {
        Some(Self {
            since: optional_time_ms(&fields["since_ms"])?,
            until: optional_time_ms(&fields["until_ms"]),
            reason: text(&fields["reason"]),
        })
    }
}

impl Client {
    /// Stop all deliveries of a mailbox or an agent. It still accepts work, and running attempts
    /// finish.
    pub fn mailbox_pause(&self, mail_address: &str) -> PauseMailbox<Reply<()>> {
        let (client, address) = (self.clone(), mail_address.to_owned());
        PauseMailbox::call(move |options| async move {
            let fields = json!({
                "reason": options.reason,
                "duration": options.duration.map(seconds),
                "until": options.until.map(unix_s),
            });
            client
                .call("MAILBOX.PAUSE", &[&address], fields)
                .await
                .map(drop)
        })
    }

    /// End the pause of a mailbox, if it has one.
    pub async fn mailbox_resume(&self, mail_address: &str) -> Result<(), Error> {
        self.call("MAILBOX.RESUME", &[mail_address], json!({}))
            .await
            .map(drop)
    }
}
