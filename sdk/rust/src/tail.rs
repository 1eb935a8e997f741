//! Reads all messages of a mailbox, in the order of their ids.

use std::sync::Arc;

use tracing::warn;

use crate::client::Client;
use crate::consumer::{FETCH_MESSAGES_MAX, WAIT};
use crate::errors::Error;
use crate::message::{Message, public_address};
use crate::options::{FetchOptions, QueryOptions, Watch, WatchOptions};
use crate::queries::QueryPages;
use crate::retry::Backoff;
use crate::stream::Items;

impl Client {
    /// Read all messages of a mailbox in the order of their ids, and then new ones as they arrive:
    /// `client.watch(address).start()`.
    ///
    /// This belongs to no group: it acknowledges nothing, and each reader gets all messages. The loop ends after an error.
    pub fn watch(&self, mail_address: &str) -> Watch<Items<Message>> {
        let (client, mail_address) = (self.clone(), mail_address.to_owned());
        Watch::new(move |options| {
            let tail = Tail {
                pages: pages_from(&client, &mail_address, &options),
                client,
                mail_address,
                options,
                is_behind: false,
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
/// The tail waits with FETCH. Its reply has the most urgent messages first and can be cut, so it
/// can lack messages with smaller ids. The position moves behind it only if its ids follow the
/// position without a gap, or the broker confirms that none is missing. Otherwise the tail reads
/// with QUERY until it has caught up.
struct Tail {
    client: Client,
    mail_address: String,
    options: WatchOptions,
    pages: QueryPages,
    /// The last page has ended before the end of the mailbox.
    is_behind: bool,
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
                result => self.messages = result?,
            }
        }
    }

    /// Get the next messages in reverse order of their ids, and wait some time for the first one.
    async fn read(&mut self) -> Result<Vec<Message>, Error> {
        if self.options.deliver.as_deref() == Some("latest") {
            // An id, so that the tail misses no message between the first two reads.
            let info = self.client.mailbox_info(&self.mail_address).await?;
            self.move_to(info.last_msg_id + 1);
        }
        if self.is_behind {
            return self.read_page(Vec::new()).await;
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
        let batch = self
            .client
            .fetch_leased(&self.mail_address, options)
            .await?;
        let mut fetched = batch.messages;
        if fetched.is_empty() {
            return Ok(fetched);
        }
        fetched.sort_by_key(|message| -message.msg_id);
        let (first_id, last_id) = (fetched[fetched.len() - 1].msg_id, fetched[0].msg_id);
        if first_id < self.pages.from_id {
            // A FETCH from beyond the end gets the next new message, as in a recreated mailbox.
            self.move_to(first_id);
        }
        let has_gaps = usize::try_from(last_id - self.pages.from_id + 1) != Ok(fetched.len());
        if has_gaps && !batch.is_complete {
            return self.read_page(fetched).await;
        }
        self.move_to(last_id + 1);
        Ok(fetched)
    }

    /// Get the next page, with the `fetched` messages that have left it meanwhile.
    async fn read_page(&mut self, mut fetched: Vec<Message>) -> Result<Vec<Message>, Error> {
        let page = self.pages.read().await?;
        self.is_behind = page.next.is_some();
        let mut messages = page.messages;
        for message in messages.iter_mut().filter(|each| !each.task.is_empty()) {
            message.task = format!("{}/{}", message.mail_address, message.task);
        }
        fetched.retain(|message| message.msg_id < self.pages.from_id);
        messages.extend(fetched);
        messages.sort_by_key(|message| -message.msg_id);
        messages.dedup_by_key(|message| message.msg_id);
        self.move_to(self.pages.from_id);
        Ok(messages)
    }

    fn move_to(&mut self, from_id: i64) {
        self.options.deliver = Some("from_id".into());
        self.options.from_id = Some(from_id);
        self.options.from_time = None;
        self.pages = pages_from(&self.client, &self.mail_address, &self.options);
    }
}

fn pages_from(client: &Client, mail_address: &str, start: &WatchOptions) -> QueryPages {
    let deliver = start.deliver.as_deref();
    let query = QueryOptions {
        from_id: start.from_id.filter(|_| deliver == Some("from_id")),
        since: start.from_time.filter(|_| deliver == Some("from_time")),
        tags: start.tags.clone(),
        ..Default::default()
    };
    QueryPages::new(client.clone(), mail_address.to_owned(), query)
}
