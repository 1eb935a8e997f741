//! Loops over items that arrive one after the other.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use tokio::sync::Mutex;

use crate::consumer::Running;
use crate::errors::Error;

type Waiting<T> = Pin<Box<dyn Future<Output = Option<Result<T, Error>>> + Send>>;

/// A position in items that the broker returns page by page.
pub(crate) trait Cursor: Send + 'static {
    type Item;

    /// The next item, or `None` after the last one.
    fn next(&mut self) -> impl Future<Output = Result<Option<Self::Item>, Error>> + Send;
}

/// Messages, events, parts of live output, or the tasks of a group: a [`Stream`] that ends after an error.
///
/// [`next`](Self::next) can be canceled at any time, for example by `select!`, and loses nothing. Dropping the stream
/// leaves the loop.
pub struct Items<T> {
    request: Box<dyn FnMut() -> Waiting<T> + Send>,
    waiting: Option<Waiting<T>>,
    has_ended: bool,
    consumer: Option<Running>,
}

impl<T> Items<T> {
    pub(crate) fn new(
        request: impl FnMut() -> Waiting<T> + Send + 'static,
        consumer: Option<Running>,
    ) -> Self {
        Self {
            request: Box::new(request),
            waiting: None,
            has_ended: false,
            consumer,
        }
    }

    pub(crate) fn of(cursor: impl Cursor<Item = T>) -> Self {
        let cursor = Arc::new(Mutex::new(cursor));
        let request = move || {
            let cursor = cursor.clone();
            Box::pin(async move { cursor.lock().await.next().await.transpose() }) as _
        };
        Self::new(request, None)
    }

    /// Wait for the next item. Returns `None` after the last one.
    pub async fn next(&mut self) -> Option<Result<T, Error>> {
        next(self).await
    }

    /// Leave the loop, and wait until a consumer has returned its messages to the group.
    pub async fn stop(mut self) {
        if let Some(consumer) = self.consumer.take() {
            consumer.stop().await;
        }
    }
}

impl<T> Unpin for Items<T> {}

impl<T> Stream for Items<T> {
    type Item = Result<T, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let mut waiting = self.waiting.take().unwrap_or_else(|| (self.request)());
        let Poll::Ready(item) = waiting.as_mut().poll(context) else {
            self.waiting = Some(waiting);
            return Poll::Pending;
        };
        self.has_ended = !matches!(item, Some(Ok(_)));
        Poll::Ready(item)
    }
}

pub(crate) async fn next<S: Stream + Unpin>(stream: &mut S) -> Option<S::Item> {
    poll_fn(|context| Pin::new(&mut *stream).poll_next(context)).await
}
