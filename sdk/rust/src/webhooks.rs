//! The commands for webhooks: the broker calls a URL when a mailbox has work. docs/reference/scheduling.md has the rules.

use std::fmt;
use std::time::SystemTime;

use serde_json::{Value, json};

use crate::client::Client;
use crate::errors::Error;
use crate::options::{Reply, SetWebhook};
use crate::times::optional_time_ms;
use crate::wire::{integer, list, text};

/// The webhook of a mailbox. `Debug` does not show its secret.
#[derive(Clone)]
#[non_exhaustive]
pub struct Webhook {
    /// What the broker calls.
    pub url: String,
    /// The broker signs its calls with it, as Standard Webhooks defines.
    pub secret: String,
    /// The number of calls.
    pub calls: i64,
    /// The number of calls that have failed.
    pub failures: i64,
    /// The time of the last call, if there was one.
    pub last: Option<SystemTime>,
    /// Why this call has failed, or "".
    pub problem: String,
    /// What the broker announces. It is empty if that is only waiting work.
    pub events: Vec<String>,
    /// The start of the links to questions, or "".
    pub console_url: String,
}

impl Webhook {
    fn from_reply(reply: Value) -> Self {
        let fields = &reply["webhook"];
        Self {
            url: text(&fields["url"]),
            secret: text(&fields["secret"]),
            calls: integer(&fields["calls"]),
            failures: integer(&fields["failures"]),
            last: optional_time_ms(&fields["last_ms"]),
            problem: text(&fields["problem"]),
            events: list(&fields["events"]).iter().map(text).collect(),
            console_url: text(&fields["console_url"]),
        }
    }
}

impl fmt::Debug for Webhook {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Webhook")
            .field("url", &self.url)
            .field("calls", &self.calls)
            .field("failures", &self.failures)
            .field("last", &self.last)
            .field("problem", &self.problem)
            .field("events", &self.events)
            .field("console_url", &self.console_url)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Set or replace the webhook of a mailbox: the broker calls the URL when the mailbox has work. The call contains no
    /// message. All calls for webhooks need the address of the owner of the mailbox.
    pub fn webhook_set(&self, mail_address: &str, url: &str) -> SetWebhook<Reply<Webhook>> {
        let (client, address, url) = (self.clone(), mail_address.to_owned(), url.to_owned());
        SetWebhook::call(move |options| async move {
            let fields = json!({
                "url": url, "secret": options.secret, "events": options.events, "console_url": options.console_url,
            });
            Ok(Webhook::from_reply(
                client.call("WEBHOOK.SET", &[&address], fields).await?,
            ))
        })
    }

    /// Get the webhook of a mailbox. The error is `NotFound` if it has none.
    pub async fn webhook_get(&self, mail_address: &str) -> Result<Webhook, Error> {
        self.call("WEBHOOK.GET", &[mail_address], json!({}))
            .await
            .map(Webhook::from_reply)
    }

    /// Remove the webhook of a mailbox. The error is `NotFound` if it has none.
    pub async fn webhook_remove(&self, mail_address: &str) -> Result<(), Error> {
        self.call("WEBHOOK.REMOVE", &[mail_address], json!({}))
            .await
            .map(drop)
    }
}
