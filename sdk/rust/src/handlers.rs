//! A function of a worker with a declared input.

use std::any::{Any, TypeId};
use std::pin::Pin;
use std::sync::Arc;

use serde::de::DeserializeOwned;

use crate::errors::{Error, Failure};
use crate::file::File;
use crate::running_task::RunningTask;

type Running<R> = Pin<Box<dyn Future<Output = Result<R, Failure>> + Send>>;

/// Makes a function for [`Client::work`](crate::Client::work) of one with a declared input:
/// `client.work(address, mq9::typed(bill))`, for `async fn bill(task: RunningTask, order: Order)`.
///
/// An input that does not fit fails the task at once, with the name of the field. If the task has
/// already made calls with it, the type has changed, and the task pauses instead.
pub fn typed<I, F, R, E>(
    function: impl Fn(RunningTask, I) -> F + Send + Sync + 'static,
) -> impl Fn(RunningTask) -> Running<R> + Clone + Send + Sync + 'static
where
    I: DeserializeOwned + Send + 'static,
    F: Future<Output = Result<R, E>> + Send + 'static,
    E: Into<Failure>,
{
    let function = Arc::new(function);
    move |task| {
        let function = function.clone();
        Box::pin(async move {
            let input = task.input().await?;
            function(task, input).await.map_err(Into::into)
        })
    }
}

impl RunningTask {
    async fn input<I: DeserializeOwned + 'static>(&self) -> Result<I, Error> {
        if TypeId::of::<I>() == TypeId::of::<File>() {
            // A file takes any content, and needs no download.
            let file: Box<dyn Any> = Box::new(self.message.file()?);
            return Ok(*file.downcast().expect("the input is a `File`"));
        }
        let message = self.link().own_call(self.message.loaded().await)?;
        let input = message.value().or_else(|misfit| {
            // Bytes that happen to be UTF-8 look like text.
            let bytes: Box<dyn Any> = Box::new(message.content()?.to_vec());
            bytes.downcast().map(|bytes| *bytes).map_err(|_| misfit)
        });
        input.map_err(|misfit| {
            let failure = Error::task_failed(format!("invalid input: {}", misfit.text()));
            self.scope().run.state().children.misfit = Some(failure.to_string());
            failure
        })
    }
}
