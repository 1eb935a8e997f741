//! Reads stored messages with QUERY, page after page.

use std::time::Duration;
use std::vec::IntoIter;

use serde::Deserialize;
use serde_json::json;

use crate::client::Client;
use crate::commands::since;
use crate::consumer::FETCH_MESSAGES_MAX;
use crate::errors::Error;
use crate::message::Message;
use crate::options::{FetchOptions, Query, QueryOptions, Reply};
use crate::stream::{Cursor, Items};
use crate::wire::{body, messages_from, not_empty};

const LIMIT_DEFAULT: usize = 100;
// A broker up to 0.8 has searched at least so many ids when it stops without a result.
const IDS_OF_EMPTY_PAGE: i64 = 50_000;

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

/// The reply to a QUERY. Brokers up to 0.8 send only the messages.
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
    /// The last page has not moved `from_id`. An older broker gives the same reply at the end of
    /// the mailbox as at the limit of its search.
    pub is_stalled: bool,
    ignores_from_id: bool,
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
            is_stalled: false,
            ignores_from_id: false,
            end_id: None,
        }
    }

    /// Get the next page, which can be empty, and move behind it.
    pub(crate) async fn read(&mut self) -> Result<MessagePage, Error> {
        let first_id = self.from_id;
        self.options.from_id = Some(first_id);
        let mut page = self
            .client
            .query_page(&self.mail_address, &self.options, true, self.end_id)
            .await?;
        let received = page.messages.len();
        page.messages.retain(|message| message.msg_id >= first_id);
        self.ignores_from_id = page.messages.len() < received;
        let last_of_page = page.messages.last().map_or(0, |message| message.msg_id);
        let last_id = page.last_msg_id.unwrap_or(last_of_page);
        self.from_id = page.next.unwrap_or(first_id.max(last_id + 1));
        self.is_stalled = self.from_id == first_id;
        Ok(page)
    }

    /// Whether a message with the tags follows. Unlike QUERY, FETCH searches to the end.
    async fn has_later_message(&self) -> Result<bool, Error> {
        let options = FetchOptions {
            deliver: Some("from_id".into()),
            from_id: Some(self.from_id),
            tags: self.options.tags.clone(),
            num_msgs: Some(1),
            max_wait: Some(Duration::ZERO),
            ..Default::default()
        };
        let batch = self
            .client
            .fetch_leased(&self.mail_address, options)
            .await?;
        Ok(!batch.messages.is_empty())
    }

    /// Move behind the ids that a stalled page has certainly covered.
    pub(crate) fn skip_empty_page(&mut self) -> Result<(), Error> {
        if self.ignores_from_id {
            return Err(Error::invalid_request(
                "reading further needs a broker of 0.2 or later",
            ));
        }
        self.from_id += IDS_OF_EMPTY_PAGE;
        Ok(())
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
            if self.pages.is_stalled {
                if !self.pages.has_later_message().await? {
                    break;
                }
                self.pages.skip_empty_page()?;
            }
            let mut page = self.pages.read().await?;
            self.pages.end_id = page.end_id.or(self.pages.end_id).or(page.last_msg_id);
            let end_id = self.pages.end_id.unwrap_or(i64::MAX);
            page.messages.retain(|each| each.msg_id <= end_id);
            page.messages.truncate(self.count_left);
            self.count_left -= page.messages.len();
            self.messages = page.messages.into_iter();
            // A key has at most one message.
            let key = self.pages.options.key.as_deref().unwrap_or_default();
            let is_at_end = self.pages.from_id > end_id;
            self.is_complete = self.count_left == 0 || is_at_end || !key.is_empty();
        }
        Ok(self.messages.next())
    }
}
