//! Reads all messages of a mailbox, in the order of their ids.

use std::sync::Arc;
use std::time::SystemTime;

use tracing::warn;

use crate::client::Client;
use crate::commands::Batch;
use crate::consumer::{FETCH_MESSAGES_MAX, WAIT};
use crate::errors::Error;
use crate::message::{Message, public_address};
use crate::options::{FetchOptions, Watch, WatchOptions};
use crate::retry::Backoff;
use crate::stream::Items;

const COMPLETE_BELOW: usize = 2 << 20; // bytes; the size limit did not cut a reply that is smaller than this

impl Client {
    /// Read all messages of a mailbox in the order of their ids, and then new ones as they arrive:
    /// `client.watch(address).start()`.
    ///
    /// This belongs to no group: it acknowledges nothing, and each reader gets all messages. The loop ends after an error.
    pub fn watch(&self, mail_address: &str) -> Watch<Items<Message>> {
        let (client, mail_address) = (self.clone(), mail_address.to_owned());
        Watch::new(move |options| {
            let tail = Tail {
                client,
                mail_address,
                options,
                since: None,
                messages: Vec::new(),
            };
            let tail = Arc::new(tokio::sync::Mutex::new(tail));
            let request = move || {
                let tail = tail.clone();
                Box::pin(async move { Some(tail.lock().await.next().await) }) as _
            };
            Items::new(request, None)
        })
    }
}

/// A position in a mailbox.
///
/// A FETCH without a group returns the messages from a position on, the most urgent first, limited in number and size. A
/// reply clearly below the limits contains all messages. A reply near the limits may lack less urgent messages with smaller
/// ids. Then the tail reads with QUERY, which returns messages in order of their ids.
struct Tail {
    client: Client,
    mail_address: String,
    options: WatchOptions,
    since: Option<SystemTime>,
    messages: Vec<Message>, // in reverse order
}

impl Tail {
    async fn next(&mut self) -> Result<Message, Error> {
        let mut pauses = Backoff::new();
        loop {
            if let Some(message) = self.messages.pop() {
                return Ok(message);
            }
            match self.read().await {
                Err(failure) if failure.is_unavailable() => {
                    warn!(
                        "cannot read {}: {failure}; retrying",
                        public_address(&self.mail_address)
                    );
                    pauses.pause().await;
                }
                result => result?,
            }
        }
    }

    /// Get the messages since the last call, and wait for the first one.
    async fn read(&mut self) -> Result<(), Error> {
        let (client, address) = (&self.client, &self.mail_address);
        if self.options.deliver.as_deref() == Some("latest") {
            // An id, so that the tail misses no message between the first two reads.
            let latest = client.mailbox_info(address).await?.last_msg_id;
            (self.options.deliver, self.options.from_id) =
                (Some("from_id".into()), Some(latest + 1));
        }
        let options = FetchOptions {
            deliver: self.options.deliver.clone(),
            from_id: self.options.from_id,
            from_time: self.options.from_time,
            tags: self.options.tags.clone(),
            num_msgs: Some(FETCH_MESSAGES_MAX),
            max_wait: Some(WAIT),
            ..Default::default()
        };
        let Batch {
            mut messages,
            size_bytes,
            ..
        } = client.fetch_leased(address, options).await?;
        if messages.len() >= FETCH_MESSAGES_MAX || size_bytes >= COMPLETE_BELOW {
            let mut query = client.query(address).limit(FETCH_MESSAGES_MAX);
            query.options.since = self.since.or(self.options.from_time);
            query.options.tags = self.options.tags.clone();
            let mut page = query.await?;
            page.retain(|message| {
                self.options
                    .from_id
                    .is_none_or(|first| message.msg_id >= first)
            });
            if !page.is_empty() {
                messages = page;
            }
        }
        messages.sort_by_key(|message| -message.msg_id);
        if let Some(last) = messages.first() {
            self.since = Some(last.create_time);
            (self.options.deliver, self.options.from_id) =
                (Some("from_id".into()), Some(last.msg_id + 1));
            self.options.from_time = None;
        }
        self.messages = messages;
        Ok(())
    }
}
