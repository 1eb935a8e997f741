//! Reads stored messages with QUERY, page after page.

use std::vec::IntoIter;

use serde::Deserialize;
use serde_json::json;

use crate::client::Client;
use crate::commands::since;
use crate::consumer::FETCH_MESSAGES_MAX;
use crate::errors::Error;
use crate::message::Message;
use crate::options::{Query, QueryOptions, Reply};
use crate::stream::{Cursor, Items};
use crate::wire::{body, messages_from, not_empty};

const LIMIT_DEFAULT: usize = 100;

impl Client {
    /// Get the first `limit` stored messages that match the options, in order of their ids: 100 by
    /// default. A shorter result is complete. This leases nothing and changes no group.
    pub fn query(&self, mail_address: &str) -> Query<Reply<Vec<Message>>> {
        let (client, address) = (self.clone(), mail_address.to_owned());
        Query::call(move |mut options| async move {
            let limit = options.limit.unwrap_or(LIMIT_DEFAULT);
            let mut messages = Vec::new();
            loop {
                let page = client.query_page(&address, &options, false, None).await?;
                messages.extend(page.messages);
                if page.next.is_none() || messages.len() >= limit {
                    return Ok(messages);
                }
                options.from_id = page.next;
                options.limit = Some(limit - messages.len());
            }
        })
    }

    /// Loop over the messages of [`query`](Self::query), without a limit by default:
    /// `client.query_all(address).start()`.
    ///
    /// The loop holds one page in memory, and ends with the newest message at its start.
    pub fn query_all(&self, mail_address: &str) -> Query<Items<Message>> {
        let (client, address) = (self.clone(), mail_address.to_owned());
        Query::new(move |options| {
            Items::of(AllMessages {
                count_left: options.limit.unwrap_or(usize::MAX),
                pages: QueryPages::new(client, address, options),
                is_complete: false,
                messages: IntoIter::default(),
            })
        })
    }

    async fn query_page(
        &self,
        mail_address: &str,
        options: &QueryOptions,
        is_paged: bool,
        end_id: Option<i64>,
    ) -> Result<MessagePage, Error> {
        let data = body(&json!({
            "key": options.key, "limit": options.limit, "since": since(options.since),
            "tags": not_empty(options.tags.clone()), "from_id": options.from_id,
            "paged": is_paged.then_some(true), "end_id": end_id, "encoding": "base64",
        }));
        self.at_address(mail_address, |address| self.query_at(address, &data))
            .await
    }
}

/// The reply to a QUERY.
#[derive(Deserialize)]
pub(crate) struct MessagePage {
    #[serde(skip)]
    pub messages: Vec<Message>,
    /// The first id of the next page; `None` at the end of the mailbox.
    pub next: Option<i64>,
    /// The newest id of the mailbox; only for a `paged` request.
    last_msg_id: Option<i64>,
    /// The `end_id` of the request, or a later id if a key would be missing.
    end_id: Option<i64>,
}

impl MessagePage {
    pub(crate) fn from_reply(data: &[u8]) -> Result<Self, Error> {
        let messages = messages_from(data)?;
        let cursor: Self = serde_json::from_slice(data).map_err(Error::invalid_request)?;
        Ok(Self { messages, ..cursor })
    }
}

/// The pages of a query. All matching messages before `from_id` have been read.
pub(crate) struct QueryPages {
    client: Client,
    mail_address: String,
    options: QueryOptions,
    pub from_id: i64,
    /// The end of a loop, up to which the broker keeps replaced messages.
    end_id: Option<i64>,
}

impl QueryPages {
    pub(crate) fn new(client: Client, mail_address: String, mut options: QueryOptions) -> Self {
        options.limit = options.limit.or(Some(FETCH_MESSAGES_MAX));
        Self {
            client,
            mail_address,
            from_id: options.from_id.unwrap_or(1).max(1),
            options,
            end_id: None,
        }
    }

    /// Get the next page, which can be empty, and move behind it.
    pub(crate) async fn read(&mut self) -> Result<MessagePage, Error> {
        let first_id = self.from_id;
        self.options.from_id = Some(first_id);
        let page = self
            .client
            .query_page(&self.mail_address, &self.options, true, self.end_id)
            .await?;
        let behind_last = page.last_msg_id.unwrap_or_default() + 1;
        self.from_id = page.next.unwrap_or(first_id.max(behind_last));
        Ok(page)
    }
}

/// The messages of a query, up to the one that is the newest at the first request.
struct AllMessages {
    pages: QueryPages,
    count_left: usize,
    is_complete: bool,
    messages: IntoIter<Message>,
}

impl Cursor for AllMessages {
    type Item = Message;

    async fn next(&mut self) -> Result<Option<Message>, Error> {
        while self.messages.as_slice().is_empty() && !self.is_complete {
            let mut page = self.pages.read().await?;
            self.pages.end_id = page.end_id.or(self.pages.end_id).or(page.last_msg_id);
            let end_id = self.pages.end_id.unwrap_or(i64::MAX);
            page.messages.retain(|each| each.msg_id <= end_id);
            page.messages.truncate(self.count_left);
            self.count_left -= page.messages.len();
            self.messages = page.messages.into_iter();
            let is_at_end = page.next.is_none() || self.pages.from_id > end_id;
            self.is_complete = self.count_left == 0 || is_at_end;
        }
        Ok(self.messages.next())
    }
}
