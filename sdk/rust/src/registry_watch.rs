//! Watches the registry and the public directory. docs/design/watching.md has the protocol.

use std::time::Duration;

use serde_json::{Value, json};
use tracing::warn;

use crate::client::Client;
use crate::commands::Request;
use crate::errors::Error;
use crate::message::Json;
use crate::options::WatchRegistry;
use crate::retry::Backoff;
use crate::stream::{Cursor, Items};
use crate::times::duration_s;
use crate::wire::{list, milliseconds, optional_text, subject, text};

const WAIT: Duration = Duration::from_secs(5); // one request waits this long for a change

/// New or changed agents or mailboxes, and the names of removed ones.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WatchUpdate<T> {
    /// Whether the update is a snapshot. If so, `changed` has all members and replaces what the
    /// program knows. The first update is one, and another can follow at any time.
    pub is_snapshot: bool,
    /// The new and the changed members.
    pub changed: Vec<T>,
    /// The names of removed agents, or the addresses of removed mailboxes.
    pub removed: Vec<String>,
}

/// A mailbox in the public directory.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PublicMailbox {
    /// The address of the mailbox.
    pub mail_address: String,
    /// The description of the mailbox.
    pub desc: String,
    /// The lifetime of the mailbox; zero means unlimited.
    pub ttl: Duration,
}

impl Client {
    /// Read all agents, also offline ones, and then their changes:
    /// `client.agent_watch().prefix("team.").start()`.
    ///
    /// The agents have the form of [`agent_discover`](Self::agent_discover). The watch outlasts
    /// reconnects and failovers.
    pub fn agent_watch(&self) -> WatchRegistry<Items<WatchUpdate<Json>>> {
        self.watch_registry("AGENT.WATCH", "agents", |card| Json::plain(card.clone()))
    }

    /// Like [`agent_watch`](Self::agent_watch), for the public mailboxes.
    pub fn mailbox_watch(&self) -> WatchRegistry<Items<WatchUpdate<PublicMailbox>>> {
        self.watch_registry("MAILBOX.WATCH", "mailboxes", |item| PublicMailbox {
            mail_address: text(&item["mail_address"]),
            desc: text(&item["desc"]),
            ttl: duration_s(&item["ttl"]),
        })
    }

    fn watch_registry<T: Send + 'static>(
        &self,
        command: &'static str,
        members_field: &'static str,
        decode_member: fn(&Value) -> T,
    ) -> WatchRegistry<Items<WatchUpdate<T>>> {
        let client = self.clone();
        WatchRegistry::new(move |options| {
            Items::of(Updates {
                client,
                command,
                members_field,
                decode_member,
                prefix: options.prefix.filter(|prefix| !prefix.is_empty()),
                after: None,
            })
        })
    }
}

/// A position in the changes of the registry or the directory.
struct Updates<T> {
    client: Client,
    command: &'static str,
    members_field: &'static str,
    decode_member: fn(&Value) -> T,
    prefix: Option<String>,
    after: Option<String>,
}

impl<T: Send + 'static> Cursor for Updates<T> {
    type Item = WatchUpdate<T>;

    async fn next(&mut self) -> Result<Option<WatchUpdate<T>>, Error> {
        let (mut is_snapshot, mut changed) = (false, Vec::new());
        loop {
            let reply = self.next_reply().await?;
            self.after = optional_text(&reply["cursor"]);
            if reply["snapshot"] == true {
                is_snapshot = true;
                changed.clear(); // the pages of an unfinished snapshot
            }
            let members = list(&reply[self.members_field]);
            changed.extend(members.iter().map(self.decode_member));
            let removed: Vec<String> = list(&reply["removed"]).iter().map(text).collect();
            let has_news = is_snapshot || !changed.is_empty() || !removed.is_empty();
            if has_news && reply["more"] != true {
                return Ok(Some(WatchUpdate {
                    is_snapshot,
                    changed,
                    removed,
                }));
            }
        }
    }
}

impl<T> Updates<T> {
    /// Repeat the request, with the same cursor, until a broker replies.
    async fn next_reply(&self) -> Result<Value, Error> {
        let fields =
            json!({"max_wait_ms": milliseconds(WAIT), "prefix": self.prefix, "after": self.after});
        let mut pauses = Backoff::new();
        loop {
            let request = Request {
                wait: WAIT,
                ..Request::new(subject(self.command, &[])?)
            };
            match self.client.send_command(request, &fields).await {
                Err(failure) if failure.is_unavailable() => {
                    warn!("{} has failed: {failure}; retrying", self.command);
                    pauses.pause().await;
                }
                result => return result,
            }
        }
    }
}
