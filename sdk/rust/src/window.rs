//! The window of a consumer: a FETCH that stays open, so that each message arrives at once and needs no request of its own.
//!
//! A window saves requests while messages arrive one by one. For many messages at once, ordinary FETCHes are cheaper, because
//! one reply contains all of them. So a consumer alternates:
//!
//! | | the window |
//! | --- | --- |
//! | a FETCH has found all messages | opens |
//! | it is full, and the workers are fast | grows, up to `BEYOND_WORKERS` more than there are workers |
//! | it is full, and cannot grow | closes, and the consumer fetches batches |
//! | the workers have become slow | shrinks: other members of the group can have the messages |
//!
//! A consumer whose messages must not arrive unasked has a window only while it is idle.
//!
//! All of this runs on the thread of the connection. So a program that blocks its runtime loses its window, and the group gets
//! the messages back.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::commands::{Earlier, fetch_fields};
use crate::connection::OpenRequest;
use crate::consumer::{Consumer, FETCH_MESSAGES_MAX, STALLED, WAIT};
use crate::inflight::InflightMessages;
use crate::message::Message;
use crate::retry::either;
use crate::wire::{WireMessage, body};

const BEYOND_WORKERS: usize = 16; // messages that wait while all workers are busy, so that those never wait for the network
const LAST_TIMEOUT: Duration = Duration::from_secs(1); // for the end of a window, if the client closes

/// Why a window has ended.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum End {
    Closed,
    /// The window was lost with its connection, and perhaps with messages that were on their way.
    Lost,
}

/// Whether async-nats can read this message in a window. It drops the connection for other names of headers.
pub(crate) fn is_readable(message: &Message) -> bool {
    message
        .headers
        .keys()
        .all(|name| name.bytes().all(|byte| byte.is_ascii_graphic()))
}

struct Window {
    consumer: Arc<Consumer>,
    request: OpenRequest,
    size: usize,            // 0: it is closing
    is_unanswered: bool,    // one reply ends all requests
    earlier: Vec<i64>,      // the messages in flight that have not arrived in this window
    lease: (String, usize), // the latest fencing token, and how many messages have arrived with it
    is_idle: bool,          // no message has been in flight since it opened
    end: End,
}

impl Consumer {
    /// Get messages through a window until it has ended. All messages that were on their way have arrived then.
    pub async fn read_window(self: Arc<Self>) -> End {
        let Ok(subject) = self.client.target("MSG.FETCH", self.mail_address(), &[]) else {
            return End::Closed;
        };
        let request = self.client.core.connection.open_request(subject);
        self.has_returned.clear();
        let earlier: Vec<i64> = self.state().inflight.leases.keys().copied().collect();
        let mut window = Window {
            consumer: self.clone(),
            request,
            size: 0,
            is_unanswered: false,
            is_idle: earlier.is_empty(),
            earlier,
            lease: Default::default(),
            end: End::Closed,
        };
        window.fit().await;
        while window.size > 0 {
            window.wait().await;
            if window.size > 0 {
                window.fit().await;
            }
        }
        let limit = self
            .client
            .timeout
            .saturating_add(self.options.max_wait.unwrap_or(WAIT));
        let connection = &self.client.core.connection;
        connection
            .within(
                limit,
                None,
                pin!(either(window.finish(), self.last_moment())),
            )
            .await;
        if !self.is_closing.happened() {
            self.return_waiting().await;
        }
        window.end
    }

    /// Wait until a client that closes cannot wait any longer.
    async fn last_moment(&self) {
        self.is_closing.wait().await;
        if self.client.core.connection.is_connected() {
            sleep(LAST_TIMEOUT).await;
        }
    }
}

impl Window {
    /// Open the window, change its size, or close it.
    async fn fit(&mut self) {
        let consumer = self.consumer.clone();
        let size = {
            let inflight = &consumer.state().inflight;
            self.earlier.retain(|id| inflight.leases.contains_key(id));
            if !self.earlier.is_empty() {
                consumer.has_capacity.clear();
            }
            // The broker may not know of a returned message. That would keep its place until the end of its lease.
            let must_close = consumer.is_stopping.happened() || consumer.has_returned.happened();
            let is_wanted = self.is_idle || consumer.takes_unasked(inflight);
            if must_close || !is_wanted || inflight.is_stalled(Instant::now()) {
                0
            } else {
                self.next_size(inflight)
            }
        };
        if size != self.size {
            self.send(size).await;
        }
    }

    /// Each change costs a request, so the size changes in large steps.
    fn next_size(&self, inflight: &InflightMessages) -> usize {
        let (size, workers, soon) = (self.size, inflight.workers, inflight.window());
        let size_max = (workers + BEYOND_WORKERS).min(FETCH_MESSAGES_MAX);
        let others = self
            .earlier
            .iter()
            .filter(|id| !inflight.is_handled(**id))
            .count();
        let wanted = soon.min(size_max).saturating_sub(others);
        // Fast workers can keep the count below the size although messages wait. Those arrive with a common lease.
        let is_full = inflight.count() - self.earlier.len() >= size || 2 * self.lease.1 > size;
        if is_full && size == size_max && soon > size {
            return 0;
        }
        let grows =
            is_full && (wanted >= 2 * size || wanted == size_max || size + others < workers);
        let shrinks = size > 2 * soon || (soon == workers && size > workers);
        if grows || shrinks { wanted } else { size }
    }

    async fn send(&mut self, size: usize) {
        let options = self.consumer.fetch_options(size.max(1));
        let mut fields = fetch_fields(&options, Earlier::default());
        fields["config"]["window"] = size.into();
        (self.size, self.is_unanswered) = (size, true);
        self.request.send(body(&fields)).await;
    }

    /// Take the next replies, or wait until the window may need another size. An idle one waits without a limit.
    async fn wait(&mut self) {
        let (consumer, has_earlier) = (&self.consumer, !self.earlier.is_empty());
        let has_capacity = async {
            if has_earlier {
                consumer.has_capacity.wait().await
            } else {
                pending().await
            }
        };
        let time = if consumer.state().inflight.count() == 0 {
            Duration::MAX
        } else {
            STALLED
        };
        let changed = either(
            either(
                consumer.is_stopping.wait(),
                consumer.has_returned.wait_for(time),
            ),
            has_capacity,
        );
        for reply in either(self.request.replies(), changed)
            .await
            .unwrap_or_default()
        {
            self.on_reply(reply).await;
        }
    }

    /// Take the messages that are still on their way.
    async fn finish(&mut self) {
        while self.is_unanswered {
            for reply in self.request.replies().await {
                self.on_reply(reply).await;
            }
        }
    }

    /// `None` means that the connection is lost.
    async fn on_reply(&mut self, reply: Option<async_nats::Message>) {
        let Some(reply) = reply else {
            return self.on_end(End::Lost).await;
        };
        if let Some(message) = WireMessage::streamed(&reply) {
            self.lease.1 = if message.fence == self.lease.0 {
                self.lease.1 + 1
            } else {
                1
            };
            self.lease.0.clone_from(&message.fence);
            self.is_idle = false;
            return self.take(message, reply.reply).await;
        }
        // This is the last reply. If it is an error that stays, the next FETCH gets it too.
        self.on_end(self.end).await;
    }

    async fn on_end(&mut self, end: End) {
        (self.is_unanswered, self.end) = (false, end);
        if self.size > 0 {
            // A request that is still on its way would open the window again, even on the next connection.
            self.send(0).await;
        }
    }

    async fn take(&self, message: Message, outcome: Option<async_nats::Subject>) {
        let (consumer, mut messages) = (&self.consumer, vec![message]);
        consumer
            .client
            .on_fetched(&mut messages, consumer.mail_address(), true)
            .await;
        consumer.state().inflight.on_fetch_sent(); // no reply to an earlier FETCH is on its way
        consumer.take(messages, outcome).await;
    }
}
