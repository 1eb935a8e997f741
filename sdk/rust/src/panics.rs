//! Catches the panics of a program's function, and says where it has failed. The text of a panic can contain a sealed message.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::cell::Cell;
use std::error::Error;
use std::fmt;
use std::future::poll_fn;
use std::iter::successors;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::pin::pin;
use std::sync::Once;
use std::task::Poll;

use crate::errors::Failure;
use crate::logs::report;

const TRACEBACK_CHARS_MAX: usize = 8000;

thread_local! {
    /// While this thread runs code of the program: whether its message is sealed.
    static IS_SEALED: Cell<Option<bool>> = const { Cell::new(None) };
    static TRACEBACK: Cell<String> = const { Cell::new(String::new()) };
}

/// A panic, with its traceback.
#[derive(Debug)]
pub(crate) struct Panic(pub String);

impl fmt::Display for Panic {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the function panicked")
    }
}

impl Error for Panic {}

/// Run code of the program.
pub(crate) fn caught<T>(is_sealed: bool, code: impl FnOnce() -> T) -> Result<T, Panic> {
    // Again for the first sealed message, because the program may have replaced the hook by then.
    static INSTALLED: [Once; 2] = [Once::new(), Once::new()];
    INSTALLED[usize::from(is_sealed)].call_once(install_hook);
    let outer = IS_SEALED.replace(Some(is_sealed));
    let result = catch_unwind(AssertUnwindSafe(code));
    IS_SEALED.set(outer);
    result.map_err(|_| Panic(TRACEBACK.take()))
}

/// Awaits a future, and turns a panic into its error.
pub(crate) async fn without_panic<T>(
    future: impl Future<Output = Result<T, Failure>>,
    is_sealed: bool,
) -> Result<T, Failure> {
    let mut future = pin!(future);
    poll_fn(|context| {
        let result = caught(is_sealed, || future.as_mut().poll(context));
        result.unwrap_or_else(|panic| Poll::Ready(Err(panic.into())))
    })
    .await
}

/// Installs the panic hook. Only a hook knows the place of a panic, and can prevent that its text
/// is printed.
fn install_hook() {
    let earlier = take_hook();
    set_hook(Box::new(move |panic| match IS_SEALED.get() {
        None => earlier(panic),
        Some(false) => {
            let stack = Backtrace::capture();
            let has_stack = stack.status() == BacktraceStatus::Captured;
            TRACEBACK.set(if has_stack {
                format!("{panic}\n{stack}")
            } else {
                panic.to_string()
            });
            earlier(panic);
        }
        Some(true) => {
            let place = panic
                .location()
                .map(ToString::to_string)
                .unwrap_or_default();
            report(&format!(
                "the function has panicked at {place} (no text, because the message is sealed)"
            ));
        }
    }));
}

/// The place of a panic, or the causes of an error. Of a long text, the beginning and the end.
pub(crate) fn traceback(failure: &(dyn Error + 'static)) -> Option<String> {
    let causes = successors(Some(failure), |each| (*each).source()).map(ToString::to_string);
    let text = match failure.downcast_ref() {
        Some(Panic(text)) => text.clone(),
        None => caught(false, || Vec::from_iter(causes).join("\ncaused by: ")).ok()?,
    };
    let (mut letters, gap) = (Vec::from_iter(text.chars()), "\n...\n");
    if letters.len() > TRACEBACK_CHARS_MAX {
        letters.splice(
            TRACEBACK_CHARS_MAX / 2 - gap.len()..letters.len() - TRACEBACK_CHARS_MAX / 2,
            gap.chars(),
        );
    }
    Some(String::from_iter(letters))
}
