"""Runs a blocking call that nothing can cancel, such as a name lookup, on a thread of its own.

In a pool, such calls could occupy all threads, and the process would wait for them at its exit.
"""

from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread


def call_on_daemon_thread[Result](call: Callable[[], Result], name: str) -> Future[Result]:
    """Start the call. The caller may stop waiting for the future at any time."""
    outcome: Future[Result] = Future()
    outcome.set_running_or_notify_cancel()  # A canceled future would refuse the late outcome.

    def run() -> None:
        try:
            outcome.set_result(call())
        except Exception as failure:  # noqa: BLE001  # The future raises it in the caller's thread.
            outcome.set_exception(failure)

    Thread(target=run, name=name, daemon=True).start()
    return outcome
