"""The requests that one run sends about its task.

A request that changes the task has the fencing token of the current lease, so a worker that has
lost the message changes nothing. The values of a sealed task are sealed here.

While the broker is not available, all methods wait and retry. They give up only when the lease of
the message has ended. That also ends the attempt, because a function would take the error for the
outcome of its call, and could do in another way what the call has done already.
"""

import asyncio
import io
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, TypeGuard

import msgspec

from mq9.client.consumers.leases import Lease
from mq9.client.data.content import Content, Download
from mq9.client.data.message import Message
from mq9.client.data.missing_keys import is_missing_key
from mq9.client.data.plain_sends import PLAIN_TEXT, lacks_choice
from mq9.client.data.reference import FILES, OBJECT, Reference, read_reference
from mq9.client.data.sealing import Head, new_head, new_id
from mq9.client.data.values import JSON
from mq9.client.replay.matching import Call
from mq9.client.requests.commands import CommandClient
from mq9.client.requests.objects import ObjectStore, read_file
from mq9.client.runs.live_output import BATCH_S
from mq9.client.runs.unawaited import UnawaitedCalls
from mq9.client.tasks.status import RetryLater
from mq9.client.transport.retry import Closed, backoff_s
from mq9.common.files import exact_json
from mq9.errors import DeliveryLost, Mq9Error, RequestError, TaskEnded, UnavailableError, error
from mq9.protocol.task_states import ASKING, ENDED_WITHOUT_RESULT

log = logging.getLogger("mq9.client")

# The fields of a TASK.UPDATE that contain values of the program.
VALUES: Final = ("event", "result", "snapshot")
REFERENCE_BYTES: Final = 1024  # A smaller snapshot gains nothing as an object.
# How long finished work waits for a broker that cannot store its result.
SPACE_WAIT_S: Final = 3600
_FINAL_CODES: Final = ("INVALID_REQUEST", "INVALID_HEADER", "INVALID_ADDRESS", "PAYLOAD_TOO_LARGE")


# The `RunningTask` of the function that the caller belongs to.
running_task: ContextVar[Any] = ContextVar("running_task")
# The `RunningTask` of each function that a worker of this process is running.
running_tasks: Final[set[Any]] = set()


@dataclass(frozen=True, slots=True)
class WorkerState:
    """What a run knows of its worker. The defaults `bool` and `float` return False and 0.0."""

    version: str = ""  # The configured worker version.
    is_strict: bool = False
    batches_output: bool = False
    batch_s: float = BATCH_S  # How long parts of live output wait, with `batches_output`.
    is_draining: Callable[[], bool] = bool  # The worker takes no more messages.
    drain_left_s: Callable[[], float] = float  # How long a draining worker can continue.
    is_stopping: Callable[[], bool] = bool  # The worker has cancelled its functions.
    # Cancels the function of a run that cannot reach its task any more.
    stop_run: Callable[[TaskLink, Mq9Error], None] | None = None
    # A simulation uses this to compare what its runs receive.
    on_outcome: Callable[[Call], None] | None = None


class TaskLink:
    """The connection of one run to its task in the broker.

    `current` is the message that the broker has delivered, and `first` is the input of the task.
    They differ after a question, when `current` is the answer.
    """

    worker = WorkerState()
    missing_key: Mq9Error | None = None  # The run has stopped, because the worker lacks a key.
    generation = 0  # That of the client when a worker has begun this attempt.
    deferral: RetryLater | None = None  # The run has stopped, and its task comes again later.
    # An error would undo or repeat work, so the task also waits for the key of a recipient.
    needs_recipients = False
    # After each of these errors, the next attempt waits at least this long.
    retry_delays_s: tuple[tuple[Exception, float], ...] = ()
    # Each of these `RetryLater` errors has left a durable timeout that had this much time to go.
    deferral_limits_s: tuple[tuple[Exception, float], ...] = ()

    def __init__(
        self, client: CommandClient, message: Message, lease: Callable[[], Lease | None]
    ) -> None:
        self.client = client
        self.current = self.first = message
        self.head = message.sealed_head
        self.is_sealed = self.head is not None
        self.lease = lease
        self.loop = asyncio.get_running_loop()
        # This asyncio task runs the function, or waits for its thread.
        self.function = asyncio.current_task(self.loop)
        # If an earlier release has begun the task, nested steps have the key of the outer step.
        self.has_shared_keys = False
        self.function_thread = 0  # The thread id, while a function without `async` runs.
        self.function_call: asyncio.Task[Any] | None = None  # The call that this thread awaits.
        # For each `task.branch` path, the asyncio task or thread whose calls form its sequence.
        self.scope_owners: dict[str, int] = {}
        self.started_s = time.monotonic()
        self.longest_step = (0.0, "")  # The seconds and the name of this run's longest step.
        self.is_delivery_paused = False  # The latest reply has reported a pause of the mailbox.
        self.has_ended = False  # The function has ended.
        self.stopped_by: Mq9Error | None = None
        # A request has failed because the lease or the client has ended, so no work may begin.
        self.cut_off_by: Mq9Error | None = None
        self._has_met_outage = False
        self.ends_itself = False  # The function has reported the end of its task, or is doing so.
        self.final_errors: tuple[Exception, ...] = ()  # The next attempt would get these too.
        self.unawaited = UnawaitedCalls()

    @property
    def address(self) -> str:
        """The public address of the mailbox."""
        return self.current.task.rpartition("/")[0]

    @property
    def name(self) -> str:
        """The id of the task without its address."""
        return self.current.task.rpartition("/")[2]

    @property
    def root_of_subtasks(self) -> str:
        """The field `root` in the head of a sealed subtask; empty if this task is plain."""
        if self.head is None:
            return ""
        return self.head.root or f"{self.first.sealed_id} {self.first.sender}"

    def lacks_key(self, failure: BaseException | None) -> TypeGuard[Mq9Error]:
        """Whether this error makes the task wait for a worker with other keys."""
        return is_missing_key(failure, needs_recipients=self.needs_recipients)

    def would_leak(self, options: Mapping[str, object]) -> bool:
        """Whether a message with these options would leave the seal without the author's choice."""
        return self.is_sealed and lacks_choice(options)

    def plain_refusal(self, reason: str = PLAIN_TEXT, *, is_in_step: bool) -> Mq9Error:
        """Return the error for such a message.

        A task that has begun waits for other code, as for a key, because a failure would undo its
        work. Inside a step it does not, since each wait would repeat the beginning of the step.
        """
        if self.current.task and self.current.attempt > 1 and not is_in_step:
            self.needs_recipients = True
            return error("NO_KEY", reason=reason)
        failure = error("INVALID_REQUEST", reason=reason)
        self.final_errors += (failure,)
        return failure

    def check_running(self, call: str) -> None:
        """Raise an error for a call after the end of the function, or in another event loop.

        Such a call would otherwise wait for ever, or blame the connection.
        """
        if self.has_ended:
            raise too_late(call)
        if asyncio.get_running_loop() is not self.loop:
            reason = (
                f"`{call}` was called in another event loop; a function without `async` can call "
                "it from any thread"
            )
            raise error("INVALID_REQUEST", reason=reason)

    def own_call(self, *, runs_program: bool = False) -> _OwnCall:
        """Enclose a call of the running task, to remember errors that no attempt can repair.

        `runs_program` is for a block that runs code of the program, such as a generator.
        """
        return _OwnCall(self, runs_program)

    # --- Values -----------------------------------------------------------------------------------

    async def update(
        self,
        reference: Reference | None = None,
        files: str = "",
        sealed_id: str = "",
        /,
        **fields: Any,
    ) -> dict[str, Any]:
        """Send a TASK.UPDATE. A snapshot that is too large for it is uploaded as an object.

        With `reference`, the result is this reference. `files` lists the files in the result.
        `sealed_id` is the id for the envelopes of a sealed task; by default, it is a new one.
        """
        if self.head is not None:
            sealed_id = sealed_id or new_id()
            if self.head.root and fields.get("state") in ASKING:
                fields |= self._question_for_root(fields, self.head, sealed_id)
            fields |= self._sealed_values(
                fields,
                self.head,
                sealed_id,
                is_reference=reference is not None,
                has_files=bool(files),
            )
        try:
            reply = await self.send_update(fields, reference, files)
        except RequestError as failure:
            if failure.code != "PAYLOAD_TOO_LARGE":
                raise
            snapshot = exact_json.encode(fields.get("snapshot"))
            if len(snapshot) <= REFERENCE_BYTES:
                raise
            reference = await self.upload_json(snapshot)
            reply = await self.send_update(
                fields | {"snapshot": msgspec.Raw(reference.encoded())}, reference
            )
        self.note_pause(reply)
        return reply

    def note_pause(self, reply: dict[str, Any]) -> None:
        """Learn from a reply about the task whether its mailbox is paused."""
        self.is_delivery_paused = "delivery_paused" in reply

    def send_update(
        self, fields: dict[str, Any], reference: Reference | None = None, files: str = ""
    ) -> Coroutine[Any, Any, dict[str, Any]]:
        """Send a TASK.UPDATE with these fields as they are, without sealing them."""
        headers = {"mq9-msg-id": self.client.next_id()}
        if reference is not None:
            headers[OBJECT] = reference.header
        if files:
            headers[FILES] = files
        return self.command("TASK.UPDATE", fields, headers)

    def _question_for_root(
        self, fields: dict[str, Any], delivered: Head, update_id: str
    ) -> dict[str, Any]:
        """Return the field `ask`, with a copy of the question for the caller of the whole tree."""
        root_id, _, caller = delivered.root.partition(" ")
        if not self.client.sealer.knows(caller):
            log.warning("only the parent can answer a subtask: the list of agents lacks %r", caller)
            return {}
        head = new_head("question", delivered.to, update_id, root_id)
        copy = self.client.sealer.seal_value(caller, head, exact_json.encode(fields.get("event")))
        return {"ask": {**(fields.get("ask") or {}), "sealed": copy}}

    def _sealed_values(
        self,
        fields: dict[str, Any],
        delivered: Head,
        update_id: str,
        *,
        is_reference: bool,
        has_files: bool,
    ) -> dict[str, Any]:
        """Return the sealed forms of the fields that contain values of the program.

        All envelopes of one TASK.UPDATE have the same id. So an answer that names its question also
        names the snapshot that was stored with the question.
        """
        sealer, sealed = self.client.sealer, {}
        for name in fields.keys() & VALUES:
            kind = (
                "reason"
                if name == "result" and fields.get("state") in ENDED_WITHOUT_RESULT
                else name
            )
            if name == "snapshot":  # Only this agent reads it, and only for the same caller.
                recipient, caller = sealer.own_name, self.first.sender
            else:
                recipient, caller = self.first.sender, ""
            head = new_head(kind, delivered.to, update_id, self.first.sealed_id, caller)
            head = msgspec.structs.replace(
                head,
                object=is_reference and name == "result",
                files=has_files,
                root=delivered.root if name == "snapshot" else "",
            )
            sealed[name] = sealer.seal_value(recipient, head, exact_json.encode(fields[name]))
        if schema := (fields.get("ask") or {}).get("schema"):
            head = new_head("schema", delivered.to, update_id, self.first.sealed_id)
            envelope = sealer.seal_value(self.first.sender, head, exact_json.encode(schema))
            sealed["ask"] = fields["ask"] | {"schema": envelope}
        return sealed

    # --- Objects ----------------------------------------------------------------------------------

    @property
    def objects(self) -> ObjectStore:
        """The store for the files of this run, whose transfers wait out an outage."""
        return self.client.objects.repeating(self.outlast)

    async def upload(self, source: Any, kind: str, *, is_sealed: bool) -> Reference:
        """Store a file as an object of the mailbox."""
        async with read_file(source) as reader:
            return await self.client.objects.upload(
                self.address, reader, self.put_part, is_sealed=is_sealed, kind=kind
            )

    async def upload_json(self, json: bytes) -> Reference:
        """Store a snapshot or the value of a step. In a sealed task, it is sealed already."""
        return await self.upload(io.BytesIO(json), JSON, is_sealed=False)

    async def download_json(self, reference: Any) -> Any:
        """Return the value that `upload_json` has stored, given its reference in a reply."""
        parsed = read_reference(msgspec.json.encode(reference))
        content = await Content(Download(self.objects, parsed)).load("save less")
        return exact_json.decode(content)

    def put_part(self, part: bytes, headers: dict[str, str]) -> Coroutine[Any, Any, None]:
        return self.repeat(
            lambda lease: self.client.objects.put_part(
                lease.mail_address, part, headers, for_task=self.name
            )
        )

    # --- Requests ---------------------------------------------------------------------------------

    def command(
        self, name: str, fields: dict[str, Any], headers: dict[str, str] | None = None
    ) -> Coroutine[Any, Any, dict[str, Any]]:
        """Send a command about the task, with the fencing token of its current message."""

        def send(lease: Lease) -> Coroutine[Any, Any, dict[str, Any]]:
            fields["fence"] = lease.fence
            if name == "TASK.UPDATE":
                fields["ack_wait_ms"] = round(lease.length_s * 1000)
            return self._send(lease, name, self.name, fields, headers)

        # The work in a step is finished, as that in a result is.
        return self.repeat(send, waits_for_space="steps" in fields)

    def read(
        self, name: str, task: str, fields: dict[str, Any]
    ) -> Coroutine[Any, Any, dict[str, Any]]:
        """Send a command that needs no fencing token, about a task of this mailbox."""
        return self.repeat(lambda lease: self._send(lease, name, task, fields, None))

    async def read_queue(self) -> dict[str, Any]:
        """Return what the broker knows of the consumer group of this task.

        - `backlog`: other tasks wait for a worker.
        - `blocked`: the subtasks of this task will not end soon.
        - `successor`: another worker could continue this task.
        """
        return await self.read("TASK.GET", self.name, {"limit": 0, "queue": True})

    def _send(
        self,
        lease: Lease,
        name: str,
        task: str,
        fields: dict[str, Any],
        headers: dict[str, str] | None,
    ) -> Coroutine[Any, Any, dict[str, Any]]:
        limit_s = self.client.timeout_s + fields.get("max_wait_ms", 0) / 1000
        return self.client.channel.command(
            name, (lease.mail_address, task), fields, headers, limit_s
        )

    async def repeat[Result](
        self,
        request: Callable[[Lease], Coroutine[Any, Any, Result]],
        *,
        waits_for_space: bool = False,
    ) -> Result:
        """Send a request, and repeat it until the broker has replied or the lease has ended.

        Finished work must not be lost. So after the end of the function, or with `waits_for_space`,
        this also waits for a broker whose disk or mailbox is full, for up to SPACE_WAIT_S.
        """
        end_s = self.loop.time() + SPACE_WAIT_S
        pauses_s = None
        while True:
            lease = self.lease()
            if lease is None:
                raise self._lost_lease()
            try:
                return await request(lease)
            except (DeliveryLost, TaskEnded) as failure:
                self.stopped_by = failure
                await self._cut_off(failure)
                raise
            except Closed as failure:
                await self._cut_off(failure)
                raise
            except Mq9Error as failure:
                # A rate limit must not fail the task.
                if failure.retry_after_s is not None and self.loop.time() < end_s:
                    await asyncio.sleep(failure.retry_after_s)
                    continue
                can_wait = (self.has_ended or waits_for_space) and self.loop.time() < end_s
                is_temporary = isinstance(failure, UnavailableError) or can_wait
                if isinstance(failure, RequestError) or not is_temporary:
                    raise
                if isinstance(failure, UnavailableError):
                    self._has_met_outage = True
                else:
                    log.warning(
                        "cannot store the result for message %d: %s; retrying",
                        self.current.msg_id,
                        failure,
                    )
            pauses_s = pauses_s or backoff_s()
            await asyncio.sleep(next(pauses_s))

    async def outlast[Result](self, request: Callable[[], Awaitable[Result]]) -> Result:
        """Repeat a request about a subtask or a file while the broker is unavailable.

        Unlike in `repeat`, TASK_ENDED concerns another task. After the attempt, the program can
        still have the subtask or the file, and then gets the errors of an ordinary caller.
        """
        if self.has_ended and self.lease() is None:
            return await request()
        pauses_s = backoff_s()
        while True:
            try:
                return await request()
            except Closed as failure:
                await self._cut_off(failure)
                raise
            except UnavailableError as failure:
                self._has_met_outage = True
                if self.lease() is None:
                    raise self._lost_lease() from failure
            await asyncio.sleep(next(pauses_s))

    def _lost_lease(self) -> Mq9Error:
        """Return the error for a request after the end of the lease."""
        failure = self.stopped_by or error("DELIVERY_LOST", msg_id=self.current.msg_id)
        if not self._is_cancellation(failure):
            self.cut_off_by = failure
        return failure

    def _is_cancellation(self, failure: Mq9Error) -> bool:
        """Whether the task has ended in this run, whose function may still clean up in steps.

        During an outage, another worker can have finished the task instead.
        """
        has_reconnected = self.generation not in (0, self.client.generation)
        return isinstance(failure, TaskEnded) and not (has_reconnected or self._has_met_outage)

    async def _cut_off(self, failure: Mq9Error) -> None:
        """Cancel the function before it gets this error. A thread gets it, but begins no step."""
        if self._is_cancellation(failure):
            return
        self.cut_off_by = failure
        is_on_loop = asyncio.get_running_loop() is self.loop
        if self.worker.stop_run is not None and is_on_loop and not self.ends_itself:
            self.worker.stop_run(self, failure)
            await asyncio.sleep(0)  # If the function has sent the request, it is cancelled here.


class _OwnCall(msgspec.Struct):
    """The block of `TaskLink.own_call`.

    It is a class because each step enters two, and a generator would take twice as long.
    """

    link: TaskLink
    runs_program: bool

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, failure: BaseException | None, _traceback: object) -> None:
        # An option is unknown or malformed. A subclass can come from a bad response instead.
        is_wrong_option = type(failure) in (TypeError, ValueError) and not self.runs_program
        if isinstance(failure, Exception) and is_wrong_option:
            self.link.final_errors += (failure,)
        if not isinstance(failure, Mq9Error):
            return
        is_tree_full = failure.fields.get("limit") == "subtasks"
        if failure.code in _FINAL_CODES or is_tree_full:
            self.link.final_errors += (failure,)


def too_late(call: str) -> Mq9Error:
    """Return the error for a call after the end of the function."""
    reason = (
        f"`{call}` was called after the function had ended; the function must wait for everything "
        "that it starts"
    )
    return error("INVALID_REQUEST", reason=reason)
