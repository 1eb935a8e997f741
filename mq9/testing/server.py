"""A complete server in a thread, with its store in memory, and a clock that the test moves.

    with MemoryServer() as server, mq9.connect_sync(server.url) as client:
        client.mailbox_create("inbox")
        client.send("inbox", "in an hour", delay_s=3600)
        server.advance(3600)

Clients connect to it through a socket on 127.0.0.1, as they do in production.
"""

import asyncio
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from types import TracebackType
from typing import Any, Final, Self

from broker_node.installed import FullBroker
from mq9.client.data.times import Duration, seconds
from mq9.client.tasks.sync_task import SyncTask
from mq9.client.tasks.task import Task
from mq9.common.base.clock import Clock, SystemClock
from mq9.common.base.extras import install_command
from mq9.common.config.settings import Settings
from mq9.testing.clock import ManualClock
from mq9.testing.rest import wait_for_rest

try:
    from broker_node.base.loop_hooks import Cancellable, LoopHooks
    from broker_node.dispatch.broker import Broker
    from broker_node.process.server import Server
    from mq9.common.process.event_loop import new_event_loop
except ModuleNotFoundError as missing:
    text = (
        f"mq9.testing.server runs a real server and needs its packages: {install_command('server')}"
    )
    raise ImportError(text) from missing

HOST: Final = "127.0.0.1"
_TIMEOUT_S: Final = 60.0  # for the start and each step; only an error takes longer
# a broker continues a parent at most so long after the end of its first child
_SIBLINGS_S: Final = 60.0


class RunningClock(ManualClock):
    """A clock that runs as usual, and that `advance` moves forward."""

    def __init__(self) -> None:
        super().__init__(round(time.time() * 1000))
        self._started_s = time.monotonic()

    def _passed_s(self) -> float:
        return time.monotonic() - self._started_s

    def wall_ms(self) -> int:
        return super().wall_ms() + int(self._passed_s() * 1000)

    def monotonic_s(self) -> float:
        return super().monotonic_s() + self._passed_s()


class _Timer:
    """A timer that fires on the event loop, or in `run_due` if the clock was moved."""

    def __init__(self, timers: MovableTimers, due_s: float, call: Callable[[], None]) -> None:
        self.timers = timers
        self.due_s = due_s
        self.call = call
        self.scheduled: Cancellable | None = None

    def run(self) -> None:
        self.cancel()
        self.call()

    def cancel(self) -> None:
        self.timers.pending.discard(self)
        if self.scheduled is not None:
            self.scheduled.cancel()


class MovableTimers:
    """The event loop of the server, as the broker uses it.

    Its timers follow the clock of the test.
    """

    def __init__(self, hooks: LoopHooks, clock: Clock) -> None:
        self.pending: set[_Timer] = set()
        self.call_soon = hooks.call_soon
        self.call_soon_threadsafe = hooks.call_soon_threadsafe
        self._hooks = hooks
        self._clock = clock

    def call_later(self, delay_s: float, call: Callable[[], None], /) -> _Timer:
        timer = _Timer(self, self._clock.monotonic_s() + delay_s, call)
        timer.scheduled = self._hooks.call_later(delay_s, timer.run)
        self.pending.add(timer)
        return timer

    def run_due(self) -> None:
        """Make all calls whose time has come, in their order."""
        while due := [timer for timer in self.pending if timer.due_s <= self._clock.monotonic_s()]:
            min(due, key=lambda timer: timer.due_s).run()


class MemoryServer:
    """One server.

    It has started when the constructor returns, and listens on a free port of 127.0.0.1.
    """

    def __init__(self, **settings: Any) -> None:
        """Start the server.

        `settings` replace those of docs/reference/settings.md, for example `access_file` or
        `max_payload`.

        Agents are found by keywords, so that no test downloads a language model;
        `embedding="minilm"` changes that.
        """
        defaults = {
            "host": HOST,
            "port": 0,
            "monitor_port": -1,
            "storage": "memory",
            "embedding": "none",
            "lame_duck_grace_s": 0.05,
            "lame_duck_close_s": 0.05,
            "slow_request_s": 0,  # a step of the test clock would be logged as a stall
        }
        self.settings = Settings(**{**defaults, **settings})
        self.clock: ManualClock = RunningClock()
        self._timers: MovableTimers | None = None
        self._ready: Future[Server] = Future()
        self._thread = threading.Thread(target=self._run, name="mq9-server", daemon=True)
        self._thread.start()
        self.server = self._ready.result(_TIMEOUT_S)

    @property
    def port(self) -> int:
        """The port for clients."""
        return self.server.port

    @property
    def url(self) -> str:
        """The address for `mq9.connect`, and for the clients of other languages."""
        return f"nats://{HOST}:{self.port}"

    def advance(self, seconds: float) -> None:
        """Move the clock of the server forward.

        When this returns, everything that was due meanwhile has happened.

        Delays, times to live, retries and leases follow this clock. A message that a function
        processes at this moment loses its lease if it is shorter than the step. Timeouts of clients
        follow the clock of the machine. For a task, use `elapse`.
        """

        def move() -> None:
            assert self._timers is not None, "the broker exists since the start"
            # this time passes without ticks, and is no pause
            self.server.broker.registry.pauses.gap_ms_max = math.inf
            self.clock.advance(seconds)
            self._timers.run_due()

        self.on_loop(move)

    async def elapse(self, task: Task, duration: Duration, *, timeout_s: float = 30.0) -> None:
        """Let this time pass for a task: `await server.elapse(task, timedelta(days=1))`

        The clock moves only while the task and its subtasks wait without a worker, and only to the
        end of the next wait. This returns when they wait again, or have ended. Raises TimeoutError
        if they do not within `timeout_s` of real time.
        """
        left_s, earlier = seconds("the duration", duration), None
        while (states := await wait_for_rest(task, self.clock.real_ms, timeout_s)) and left_s > 0:
            steps_s = [
                max(0, state.due_ms - self.clock.real_ms()) / 1000
                for state in states
                if state.due_ms
            ]
            if states != earlier and any(state.is_parent for state in states):
                steps_s.append(_SIBLINGS_S)
            step_s, earlier = min([left_s, *steps_s]), states
            self.advance(step_s)
            left_s -= step_s
        self.advance(left_s)

    def elapse_sync(self, task: SyncTask, duration: Duration, *, timeout_s: float = 30.0) -> None:
        """Let time pass for the task of a synchronous client; see `elapse`."""
        # on the loop of its client
        task.run(lambda async_task: self.elapse(async_task, duration, timeout_s=timeout_s))

    def stop(self) -> None:
        """Stop the server. Its messages are lost."""
        with suppress(RuntimeError):  # the event loop has closed: the server has stopped
            self._loop.call_soon_threadsafe(self.server.interrupt)
        self.wait_stopped()

    def wait_stopped(self) -> None:
        """Wait until the server has stopped."""
        self._thread.join(_TIMEOUT_S)
        if self._thread.is_alive():
            raise TimeoutError("the server does not stop")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()

    def on_loop[T](self, call: Callable[[], T]) -> T:
        """Run `call` on the event loop of the server, and return its result."""
        result: Future[T] = Future()

        def run() -> None:
            try:
                result.set_result(call())
            except Exception as failure:  # noqa: BLE001  # raised again in the thread of the test
                result.set_exception(failure)

        self._loop.call_soon_threadsafe(run)
        return result.result(_TIMEOUT_S)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=self._new_event_loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        try:
            server = self._new_server()
            await server.run(lambda: self._ready.set_result(server))
        except BaseException as failure:  # the constructor raises it, in the thread of the test
            if self._ready.done():
                raise
            self._ready.set_exception(failure)

    def _new_event_loop(self) -> asyncio.AbstractEventLoop:
        return new_event_loop()

    def _new_server(self) -> Server:
        """Create the server, with the system clock for its connections.

        Otherwise a client would seem to have been silent when the test advances the clock.
        """
        return Server(self.settings, SystemClock(), self._new_broker)

    def _new_broker(self, settings: Settings, _: Clock, hooks: LoopHooks) -> Broker:
        self._timers = MovableTimers(hooks, self.clock)
        return FullBroker(settings, self.clock, self._timers)
