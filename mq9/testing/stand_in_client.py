"""A real client whose requests go to the stand-in, and the worker of one run."""

import asyncio
import base64
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, cast

from mq9.client.agents.functions import Function
from mq9.client.agents.workers import Workers
from mq9.client.client import Client
from mq9.client.consumers.leases import Lease
from mq9.client.data.message import Message
from mq9.client.data.times import Moment, moment_s
from mq9.client.data.wire import PREFIX, message_from
from mq9.client.durable.running_task import FINISH_S, RunningTask
from mq9.client.requests.objects import ObjectStore
from mq9.client.transport.connection import Connection
from mq9.client.transport.retry import Attempts
from mq9.common.files import exact_json
from mq9.errors import Mq9Error, error
from mq9.testing.replay_oracle import ReplayOracle
from mq9.testing.script import ScriptError
from mq9.testing.stored_tasks import Fields, Letter, StoredTask

if TYPE_CHECKING:
    from mq9.testing.simulation import Simulation

URL: Final = "nats://simulation.invalid"  # nothing connects to it
# A step may wait for a timeout or for another item, which the crash has stopped.
CRASH_GRACE_S: Final = 2.0
LEASE_S: Final = 30


class _StandInConnection(Connection):
    def __init__(self, simulation: Simulation, run: SimulatedRun | None) -> None:
        super().__init__([URL], {})
        self.is_closed = False
        self._simulation = simulation
        self._stand_in = simulation.stand_in
        self._worker = run

    async def call[Result](
        self,
        attempts: Attempts,
        subject: str,
        payload: bytes,
        decode: Callable[[bytes], Result],
        headers: dict[str, str] | None = None,
    ) -> Result:
        area, verb, *arguments = subject.removeprefix(PREFIX).split(".")
        match area, verb:
            case "MSG", "SEND":
                reply = self._stand_in.open_root(
                    ".".join(arguments), Letter(payload, headers or {})
                )
            case "AGENT", "RESOLVE":
                reply = self._stand_in.resolve(exact_json.decode(payload)["name"])
            case "OBJECT", "PUT":
                reply = self._stand_in.put_part(payload, headers or {})
            case "OBJECT", "GET":
                reply = self._stand_in.get_part(exact_json.decode(payload))
            case "TASK", _:
                task = self._stand_in.tasks.by_name[arguments[-1]]
                reply = await self._about_task(
                    verb, task, exact_json.decode(payload), headers or {}
                )
            case _:
                raise self._simulation.fail(_needs_broker(f"{area}.{verb}"))
        return decode(exact_json.encode(reply))

    async def _about_task(
        self, verb: str, task: StoredTask, request: Fields, headers: dict[str, str]
    ) -> Fields:
        """Answer a TASK command, waiting up to its `max_wait_ms` for a reply.

        A wait for a signal ends only by the simulated clock. Other waits also end in real time.
        """
        run, loop, wait_s = (
            self._worker,
            asyncio.get_running_loop(),
            request.get("max_wait_ms", 0) / 1000,
        )
        end_s = loop.time() + (math.inf if wait_s and verb == "SIGNALS" else wait_s)
        await asyncio.sleep(0)  # other branches run meanwhile, as they do during a real request
        while True:
            if run is not None:
                run.check(has_fence="fence" in request)
            try:
                reply = self._reply(verb, task, request, headers, may_wait=loop.time() < end_s)
            except Exception as failure:  # noqa: BLE001  # the test gets it, also from a function in its script
                raise self._simulation.fail(failure) from None
            if reply is not None:
                self._simulation.on_change()
                return reply
            with suppress(TimeoutError):
                async with asyncio.timeout_at(None if end_s == math.inf else end_s):
                    await self._simulation.next_change(
                        run if run is not None and task is not run.task else None
                    )

    def _reply(
        self,
        verb: str,
        task: StoredTask,
        request: Fields,
        headers: dict[str, str],
        *,
        may_wait: bool,
    ) -> Fields | None:
        stand_in = self._stand_in
        readers = {"GET": stand_in.get, "SIGNALS": stand_in.signals, "STREAM": stand_in.stream}
        others = {"SUBMIT": stand_in.submit, "EMIT": stand_in.emit, "STEPS": stand_in.steps}
        # A worker reads the keys of its own children. A subtask's `tree` needs a broker.
        if verb == "TREE" and self._worker is not None and task is self._worker.task:
            return {"tasks": [{"key": key, "parent": ""} for _, key in task.children]}
        if verb in readers:
            return readers[verb](task, request, may_wait=may_wait)
        if verb in others:
            return others[verb](task, request)
        if verb == "UPDATE":
            return stand_in.update(task, request, headers)
        if verb in ("HISTORY", "USAGE"):
            return {"unsupported": True}
        if verb == "CANCEL":
            stand_in.tasks.end(task, "canceled", request.get("reason", ""))
        elif verb == "SIGNAL":
            stand_in.tasks.signal(task, request["name"], request["value"])
        else:
            raise _needs_broker(f"TASK.{verb}")
        return {}


def _needs_broker(command: str) -> ScriptError:
    return ScriptError(f"the command {command} needs a real broker: use the fixture `mq9_server`")


class StandInClient(Client):
    """The client of one run, or that of the caller."""

    linger_s = 0.0  # also a short sleep ends the run, so that the clock can skip it
    cached_runs = 0  # each run is a replay

    def __init__(self, simulation: Simulation, run: SimulatedRun | None = None) -> None:
        super().__init__(URL)
        self._connection = self.channel.connection = _StandInConnection(simulation, run)
        self.objects = ObjectStore(self)


class _WatchedFunction(Function):
    """Tells its run how the function has ended."""

    def __init__(self, run: SimulatedRun) -> None:
        super().__init__(run.task.function, 1)
        self._run = run

    async def __call__(self, task: RunningTask) -> Any:
        run = self._run
        run.running, run.task.error = task, None
        run.oracle.on_run(has_journal=bool(run.task.rows))
        task.link.worker = replace(task.link.worker, on_outcome=run.oracle.on_outcome)
        try:
            result = await super().__call__(task)
            if not (run.has_crashed or task.is_suspended):
                run.oracle.on_result(result)
            run.on_returned()
        except Exception as failure:  # the worker reports only its text
            run.task.error = failure
            raise
        finally:
            if run.has_crashed:
                await task.open_run().waits.finish(FINISH_S)
                task.stopped_by = error("DELIVERY_LOST", msg_id=task.message.msg_id)
        return result


class SimulatedRun:
    """One delivery of a message.

    For the real `Workers`, this is a consumer that has only this message.
    """

    group_name: Final = "default"
    auto_ack: Final = True
    is_running: Final = True
    is_draining: Final = False
    is_strict: Final = False
    batches_output: Final = False
    version: Final = ""

    def __init__(self, simulation: Simulation, task: StoredTask, letter: Letter) -> None:
        task.state, task.attempt = "working", task.attempt + 1
        task.withdraw_parts(math.inf)
        self.task = task
        self.mail_address = task.address
        self.running: RunningTask | None = None
        self.has_crashed = False
        self.oracle = simulation.oracle if task is simulation.stand_in.root else ReplayOracle()
        self._simulation = simulation
        self._tasks = simulation.stand_in.tasks
        self._letter = letter
        self._stopped_by: Mq9Error | None = None
        self._lease = Lease(task.address, self.group_name, LEASE_S, lambda *_: None)
        self._lease.fence, self._lease.arrived_s = (
            str(task.attempt),
            asyncio.get_running_loop().time(),
        )
        client = StandInClient(simulation, self)
        self._message = client.channel.received(task.address, self._delivered(), has_group=True)
        self._message.set_source(self)
        self._undelivered = [self._message]
        self.function = _WatchedFunction(self)
        self._workers = Workers(client, cast("Any", None), cast("Any", self), self.function)

    def drain_left_s(self) -> float:
        """A simulated worker never drains."""
        return math.inf

    def _delivered(self) -> Message:
        task, (payload, headers) = self.task, self._letter
        item = {
            "msg_id": task.attempt,
            "task": task.name,
            "deliveries": task.failures + 1,
            "fence": self._lease.fence,
        }
        item |= {
            "payload": base64.b64encode(payload).decode(),
            "headers": {**headers, "mq9-attempt": str(task.attempt)},
        }
        return message_from({**item, "create_time": self._tasks.now_ms // 1000})

    # --- For the simulation -----------------------------------------------------------------------

    async def perform(self) -> None:
        """Run the function, and report its outcome."""
        try:
            await self._workers.run()
        finally:
            self.function.close()

    @property
    def has_message(self) -> bool:
        """Whether the task is still with this run."""
        return (
            self.task.state == "working"
            and self.task.letter is self._letter
            and self._stopped_by is None
        )

    def check(self, *, has_fence: bool) -> None:
        """Raise the error that a request of this run gets."""
        if self._stopped_by is not None:
            raise self._stopped_by.with_traceback(None)
        if has_fence and not self.has_message:
            raise error("DELIVERY_LOST", msg_id=self._message.msg_id)

    def stop(self) -> None:
        """Stop the function, because its task or the simulation has ended."""
        if self._stopped_by is None:
            self._stopped_by = error("TASK_ENDED", task=self.task.name, state="canceled")
            self._workers.stop_function(self._message.msg_id, self._stopped_by)

    def crash(self) -> None:
        """Begin nothing new, and report no result.

        Steps that run can end: to repeat those is no mistake of the function.
        """
        if self.running is not None:
            self.has_crashed = True
            waits = self.running.open_run().waits
            waits.forms.crash_grace_s = CRASH_GRACE_S
            waits.close()

    def on_returned(self) -> None:
        """The function has returned."""
        self._simulation.on_returned(self)

    # --- For the workers: see Consumer ------------------------------------------------------------

    async def next_message(self) -> Message | None:
        return self._undelivered.pop() if self._undelivered and self.has_message else None

    def lease_of_attempt(self, _message: Message) -> Lease | None:
        return self._lease if self.has_message else None

    def add_workers(self, _count: int) -> None:
        """Do nothing, because each task has its own worker."""

    def on_reported(self, _message: Message) -> None:
        """Do nothing: the stand-in already has the outcome."""

    def on_handled(self, _message: Message) -> None:
        if self.has_message:
            self._tasks.end(self.task, "completed")

    def on_dropped(self, _message: Message) -> None:
        if self.has_message:
            self._tasks.offer(self.task, self._letter)

    async def ack(self, message: Message) -> bool:
        had_message = self.has_message
        self.on_handled(message)
        return had_message

    async def give_back(self, message: Message, **options: Any) -> None:
        await self.nack(message, **options)

    async def nack(
        self,
        message: Message,
        *,
        delay_s: float | None = None,
        reason: str = "",
        outcome: str = "retry",
        at: Moment | None = None,
        **_: object,
    ) -> None:
        if not self.has_message:
            return
        self.task.failures += outcome != "release"
        if self.task.failures >= self._simulation.script.attempts and outcome != "release":
            self._tasks.end(self.task, "failed", reason)
        else:
            delay_ms = (
                (delay_s or 0) * 1000
                if at is None
                else moment_s("at", at) * 1000 - self._tasks.now_ms
            )
            self._tasks.offer_later(self.task, self._letter, round(delay_ms))
