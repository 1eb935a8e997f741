//! Limits the data that waits in the write queue of async-nats, which counts only frames.
//!
//! Further requests wait here, in order. The thread of the connection sends them, so a program that
//! blocks its own runtime holds up no lease renewal.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

use async_nats::client::PublishErrorKind;
use async_nats::{HeaderMap, Subject};
use tokio::sync::Notify;

use crate::connection::Token;
use crate::errors::Error;

const QUEUE_BYTES_MAX: usize = 1024 * 1024; // one larger frame may wait alone
/// The bytes that are counted for the subjects and headers of a frame. It also keeps the number of
/// frames below the capacity of async-nats, so that `publish` does not wait.
const FRAME_OVERHEAD_BYTES: usize = 640;

/// One request.
pub(crate) struct Frame {
    pub token: Token,
    pub subject: Subject,
    pub reply_subject: String,
    pub headers: HeaderMap,
    pub payload: Vec<u8>,
}

/// The sending side of one link.
pub(crate) struct Outbox {
    pub nats: async_nats::Client,
    state: Mutex<State>,
    has_waiting: Notify,
}

#[derive(Default)]
struct State {
    /// What async-nats has got since its queue was last known to be empty.
    queued_bytes: usize,
    waiting: VecDeque<Frame>,
    /// `send_waiting` has frames to send, which no new frame may overtake.
    is_backed_up: bool,
}

impl State {
    /// Count the frame, unless the queue has no capacity for it.
    fn reserve(&mut self, frame: &Frame) -> bool {
        let total = self.queued_bytes + frame.payload.len() + FRAME_OVERHEAD_BYTES;
        let has_capacity = self.queued_bytes == 0 || total <= QUEUE_BYTES_MAX;
        if has_capacity {
            self.queued_bytes = total;
        }
        has_capacity
    }
}

impl Outbox {
    pub fn new(nats: async_nats::Client) -> Self {
        Self {
            nats,
            state: Mutex::default(),
            has_waiting: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Send a frame, or leave it to `send_waiting`.
    pub async fn send(&self, frame: Frame) -> Result<(), Error> {
        {
            let mut state = self.state();
            if state.is_backed_up || !state.reserve(&frame) {
                state.is_backed_up = true;
                state.waiting.push_back(frame);
                self.has_waiting.notify_one();
                return Ok(());
            }
        }
        self.publish(frame).await
    }

    /// Send the waiting frames as the link takes them, except those whose calls have ended. This
    /// never returns.
    pub async fn send_waiting(
        &self,
        is_wanted: impl Fn(Token) -> bool,
        on_failure: impl Fn(Token, Error),
    ) {
        loop {
            let Some(frame) = self.next_waiting() else {
                self.has_waiting.notified().await;
                continue;
            };
            let token = frame.token;
            while is_wanted(token) && !self.state().reserve(&frame) {
                let _ = self.nats.flush().await; // on a broken link, `publish` fails too
                self.state().queued_bytes = 0;
            }
            if is_wanted(token)
                && let Err(failure) = self.publish(frame).await
            {
                on_failure(token, failure);
            }
        }
    }

    fn next_waiting(&self) -> Option<Frame> {
        let mut state = self.state();
        state.is_backed_up = !state.waiting.is_empty();
        state.waiting.pop_front()
    }

    async fn publish(&self, frame: Frame) -> Result<(), Error> {
        let publishing = self.nats.publish_with_reply_and_headers(
            frame.subject,
            frame.reply_subject,
            frame.headers,
            frame.payload.into(),
        );
        publishing.await.map_err(|failure| match failure.kind() {
            PublishErrorKind::MaxPayloadExceeded => {
                Error::new("PAYLOAD_TOO_LARGE", format!("payload too large: {failure}"))
            }
            PublishErrorKind::InvalidSubject => Error::invalid_request(failure),
            PublishErrorKind::Send => Error::response_lost(),
        })
    }
}
