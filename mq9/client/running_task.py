"""What a function can do while it processes a message: save its state, report progress, emit output, ask, and pass work on.

**Questions free the worker.** `ask` stores the question and ends the run. When the answer arrives, any worker of the group
runs the function again from the beginning, with the same input and the last snapshot, and `ask` returns the answer. For this
purpose, `ask` stores a *record* as the snapshot of the task: the first message, the questions with their answers, and the
snapshot of the function. A snapshot that is too large for a request becomes an object of the task.

**A sealed task** has a sealed first message. Its events, parts and result are sealed for the caller, its snapshot for this agent.

While the broker is not available, all methods wait and retry. They give up only when the lease of the message has ended.
"""

from __future__ import annotations

import asyncio
import base64
import inspect
import io
import logging
import math
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeGuard, TypeVar, Unpack

import msgspec

from mq9.client import green
from mq9.client.agent_addresses import resolve
from mq9.client.commands import CommandClient
from mq9.client.content import Content, Download
from mq9.client.files import File, is_stored
from mq9.client.leases import Lease
from mq9.client.live_output import PartSender
from mq9.client.message import Message
from mq9.client.objects import read_file
from mq9.client.questions import AnswerRules, AskOptions
from mq9.client.reference import BYTES, FILES, OBJECT, Reference, read_reference
from mq9.client.retry import Closed, backoff_s
from mq9.client.sealing import Head, TaskSeal, header, is_sealed_value, new_head, new_id
from mq9.client.subtasks import Subtasks
from mq9.client.sync_task import SyncTask
from mq9.client.task import ENDED, GENERATION_MAX, WAIT_S, Task, TaskFailed
from mq9.client.values import JSON, TEXT, FileInValue, encode_json, encode_with_files, is_file
from mq9.client.wire import (
    Payload,
    SendOptions,
    check_mailbox,
    encode_message,
    message_from,
    message_item,
    send_item,
    take_context,
)
from mq9.errors import DeliveryLost, Forbidden, Mq9Error, RequestError, TaskEnded, UnavailableError, error
from mq9.limits import PAYLOAD_BYTES_HARD_MAX
from mq9.protocol.address import public_address
from mq9.protocol.reason import describe, short_reason

if TYPE_CHECKING:
    from mq9.client.reading import Reading

log = logging.getLogger("mq9.client")

RECORD: Final = "$mq9"  # the key that distinguishes a record from the snapshot of a function
BASE64: Final = "base64"  # marks an answer that is bytes in a record
DEFAULT: Final = "default"  # marks an answer that the broker has given at the deadline
VALUES: Final = ("event", "result", "snapshot")  # the fields of a TASK.UPDATE that contain values of the program
REFERENCE_BYTES: Final = 1024  # a smaller snapshot gains nothing as an object
ROOM_WAIT_S: Final = 3600  # how long a finished function waits for a broker that cannot store its result

Result = TypeVar("Result")


class Suspended(BaseException):
    """The function has asked a question. No `except Exception` of the program must catch this."""


class RunningTask:
    """One run of a function for a message: `async def research(topic: str, task: mq9.RunningTask) -> str: ...`

    `id` names the task, `message` is its first message, and `snapshot` is what an earlier run has saved, or None.
    If the message belongs to no task, no caller can see `progress` and `emit` or answer `ask`, and `save` has no effect.
    """

    def __init__(
        self, client: CommandClient, message: Message, lease: Callable[[], Lease | None], reading: Reading | None = None,
        make_room: Callable[[RunningTask], None] | None = None,
    ) -> None:  # fmt: skip
        """`lease` returns the lease of the message, or None if it has ended. `reading` sends the live output.
        `make_room` provides a worker for a subtask in the same mailbox."""
        self.id = message.task
        self.message = message
        self.snapshot: Any = None
        self.is_suspended = False
        self.is_loaded = message._head is None and (message.attempt == 1 or not message.task)  # noqa: SLF001  # nothing is saved
        self.stopped_by: Mq9Error | None = None  # why the program must stop its work
        self.limit_end_s = math.inf  # when the time limit of the attempt ends, by `time.monotonic`
        self._client = client
        self._current = message  # the message that the broker has delivered: the first one, or an answer
        self._lease = lease
        self._loop = asyncio.get_running_loop()
        self._has_ended = False
        self._questions: list[list[Any]] = []  # the question, its answer if there is one, and perhaps BASE64 or DEFAULT
        self._answered: set[int] = set()  # the questions that this run has asked again
        self._sends: list[tuple[dict[str, Any], bytes, SendOptions]] = []  # each item, with what it is made from
        self._subtasks: Subtasks | None = None  # from the first one on
        self._make_room = make_room
        self._head = message._head  # noqa: SLF001  # for this package
        self._reading = reading
        self._lock = green.thread_lock()  # any thread can emit the first part
        self._output: PartSender | None = None  # from the first part on

    # --- For the function -------------------------------------------------------------------------------------

    async def save(self, snapshot: Any) -> None:
        """Store the state of the work, which JSON can represent. After a crash, the next run gets it as `task.snapshot`."""
        self._check_running("save")
        stored = _json(snapshot, "snapshot")
        self.snapshot = snapshot
        if self.id:
            await self._update(snapshot=self._record() if self._questions else stored, sends=await self._take_sends())

    async def progress(self, value: Any) -> None:
        """Tell everyone who watches the task how far it is. `value` is anything that JSON can represent."""
        self._check_running("progress")
        event = _json(value, "progress")
        if self.id:
            await self._update(event=event)

    def emit(self, value: Any) -> None:
        """Add a part to the live output that `Task.stream` returns, for example some words of a model.

        This never waits, and any thread can call it. `value` is anything that JSON can represent, up to 64 KiB. The broker does
        not store parts on its disk, so the result must be complete without them.
        """
        if self.stopped_by is not None:  # this also ends a function in a thread
            raise self.stopped_by.with_traceback(None)
        if self._has_ended:
            raise _ended("emit")
        part = encode_json(value, "part")
        if not self.id:
            return
        if self._head is not None:
            head = new_head("part", self._head.to, new_id(), self.message.sealed_id)
            part = msgspec.json.encode(self._client.sealer.seal_value(self.message.sender, head, part))
        with self._lock:
            if self._output is None and not self._has_ended:
                sender = (self._client, self._loop) if self._reading is None else (self._reading.client, self._reading.loop)
                self._output = PartSender(*sender, self.id.rpartition("/")[2], self._lease)
        if self._output is not None:
            self._output.add(part)

    async def ask(self, question: Any, **options: Unpack[AskOptions]) -> Any:
        """Ask the caller, and return the answer: `await task.ask("Refund?", type=bool, timeout_s=3600, default=False)`

        The run ends here. When the answer has arrived, the function starts again, and this call returns the answer.
        To continue and not repeat its work, the function calls `save` before it asks. The question must be the same in each run.
        """
        self._check_running("ask")
        if not self.id:
            raise TaskFailed(f"nobody can answer {question!r}, because the message was not sent with `submit`")
        event, rules = _json(question, "question"), AnswerRules(options, is_sealed=self._head is not None)
        question = msgspec.json.decode(event)  # as the next run finds it
        for index, (asked, *answer) in enumerate(self._questions):
            if answer and asked == question and index not in self._answered:
                self._answered.add(index)
                if answer[1:] == [DEFAULT]:
                    return options.get("default", answer[0])
                with suppress(ValueError):  # then the caller gets the question again
                    return rules.accepted(base64.b64decode(answer[0]) if answer[1:] == [BASE64] else answer[0])
        record = self._record([question])
        await self.flush_output()
        sends = await self._take_sends()
        await self._update(state="input-required", event=event, ask=rules.fields or None, snapshot=record, sends=sends)
        self.is_suspended = True
        raise Suspended

    async def submit(self, mail_address: str, payload: Payload, **options: Unpack[SendOptions]) -> Task:
        """Open a subtask, as `Client.submit` opens a task. The end of this task cancels it, so wait for its result.

        In a later run, the same call returns the same subtask. If the payload can differ then, name the step with `msg_id`.
        """
        self._check_running("submit")
        check_mailbox(mail_address, "submit")
        if not self.id:
            raise TaskFailed("there can be no subtask, because the message was not sent with `submit`")
        is_own = public_address(await self._address_of(mail_address)) == self.id.rpartition("/")[0]
        if is_own:  # otherwise all waiting parents would start before the first child
            options.setdefault("priority", "urgent")
        self._subtasks = self._subtasks or Subtasks(self._client, self.id, self._command)
        child = await self._subtasks.submit(mail_address, payload, options)
        if is_own and self._make_room is not None:
            self._make_room(self)
        return child

    async def call(self, mail_address: str, payload: Payload, **options: Unpack[SendOptions]) -> Any:
        """Open a subtask as `submit` does, and return its result. Raises TaskFailed if it has none."""
        child = await self.submit(mail_address, payload, **options)
        try:
            return await child.result()
        except TaskFailed as failure:
            raise TaskFailed(f"subtask of {public_address(mail_address)} is {failure.state}: {failure.text}") from None

    def send(self, mail_address: str, payload: Payload, **options: Unpack[SendOptions]) -> None:
        """Send a message together with the result, or with the next `save`.

        The broker stores both or nothing. So the message arrives exactly once, even if this program crashes.
        """
        if self._has_ended:
            raise _ended("send")
        raw, options["headers"] = encode_message(payload, dict(options.get("headers") or {}))
        self._sends.append((send_item(mail_address, raw, options, self._client.sealer), raw, options))

    def _check_running(self, call: str) -> None:
        """Raise an error if the call cannot work. Otherwise it would wait for ever, or blame the connection."""
        if self._has_ended:
            raise _ended(call)
        if asyncio.get_running_loop() is not self._loop:
            reason = f"`{call}` was called in another event loop; a function without `async` can call it from any thread"
            raise error("INVALID_REQUEST", reason=reason)

    # --- For the worker ---------------------------------------------------------------------------------------

    def end(self) -> None:
        """The function has ended. Calls that it has left running elsewhere get an error."""
        with self._lock:
            self._has_ended = True

    async def flush_output(self) -> None:
        """Send the rest of the live output. After the end of the attempt, the broker would reject it.

        With a time limit, half of the remaining time is reserved for the result.
        """
        if self._output is not None:
            await self._output.flush((self.limit_end_s - time.monotonic()) / 2)

    def close_output(self) -> None:
        """The attempt has ended: send no more parts."""
        if self._output is not None:
            self._output.close()

    @property
    def is_acknowledged(self) -> bool:
        """Whether the function has acknowledged its message itself."""
        return self._lease() is None and self.stopped_by is None

    async def load(self) -> None:
        """Get what an earlier run has saved. Raises NOT_SEALED if the message and the snapshot do not belong together."""
        stored = await self._stored_snapshot() if self.id and self._current.attempt != 1 else None
        first_id = ""
        if self._head is not None:
            stored, first_id = self._open_snapshot(stored, self._head)
        elif is_sealed_value(stored):
            raise error("NOT_SEALED", reason="a message of a sealed task is plain")
        self.snapshot, self.is_loaded = stored, True
        if _is_record(stored):
            record = stored[RECORD]
            self.message = message_from(record["message"])
            take_context(self.message)
            if self.message.is_reference or self.message.has_files:
                self.message._objects = self._client.objects  # noqa: SLF001  # for this package
            self.message.sender, self.message.sealed_id = self._current.sender, first_id
            self.snapshot, self._questions = record["snapshot"], record["questions"]
            if len(self._questions[-1]) == 1:
                answer = self._current.value
                self._questions[-1] += [base64.b64encode(answer).decode(), BASE64] if isinstance(answer, bytes) else [answer]
                if self._head is None and header(self._current.headers, "mq9-default"):
                    self._questions[-1].append(DEFAULT)

    async def _stored_snapshot(self) -> Any:
        reply = await self._command("TASK.GET", {"limit": 0, "objects": True})
        if not reply.get("snapshot_object"):
            return reply.get("snapshot")
        reference = read_reference(msgspec.json.encode(reply["snapshot"]))
        content = await self._repeat(lambda _: Content(Download(self._client.objects, reference)).load("save less"))
        return msgspec.json.decode(content)

    def _open_snapshot(self, stored: Any, head: Head) -> tuple[Any, str]:
        """The snapshot, and the id of the first message. That needs its own snapshot or none; an answer needs its question."""
        sealer, is_answer = self._client.sealer, head.kind == "answer"
        if stored is None and not is_answer:
            return None, head.id
        snapshot, saved = sealer.open_value(stored, "snapshot", TaskSeal(head.to, "" if is_answer else head.id, sealer.own_name))
        is_waiting = _is_record(snapshot) and len(snapshot[RECORD]["questions"][-1]) == 1
        if saved.caller != self._current.sender or _is_record(snapshot) != is_answer or (is_waiting and head.re != saved.id):
            raise error("NOT_SEALED", reason="the message and the snapshot do not belong together")
        return snapshot, saved.re

    async def complete(self, result: Any) -> bool:
        """Report the result. Returns False if the message still needs an ordinary acknowledgement.

        The work is done, so this waits while the broker has no room. If the broker can never accept the result, another run
        would not help: raises TaskFailed.
        """
        sends = await self._take_sends() if self._sends else None
        try:
            if self.id:
                await self._store_result(result, sends)
            elif sends:
                await self.acknowledge(outcome="done", sends=sends)
        except (Closed, DeliveryLost, TaskEnded):
            raise
        except Exception as failure:  # the program's own classes can raise anything while they become JSON
            text = failure.text if isinstance(failure, Mq9Error) else describe(failure)
            hint = "; the setting max_payload of the broker is the limit" if "payload too large" in text and sends else ""
            raise TaskFailed(f"the function has ended, but its result cannot be stored: {text}{hint}") from failure
        finally:
            if is_file(result):
                await _close(result)
        return bool(self.id or sends)

    async def _store_result(self, result: Any, sends: list[dict[str, Any]] | None) -> None:
        """A value goes by reference only if it must, because clients of earlier releases cannot follow a reference."""
        source, kind, files = result, BYTES, ""
        if not is_file(result) or is_stored(result):
            try:
                encoded = encode_json(result, "result")
            except FileInValue:
                encoded, files = await self._attach_files(result)
            try:
                if len(encoded) <= PAYLOAD_BYTES_HARD_MAX:  # no broker accepts more
                    await self._update(None, files, state="completed", result=msgspec.Raw(encoded), sends=sends)
                    return
            except RequestError as failure:
                if failure.code != "PAYLOAD_TOO_LARGE":
                    raise
            kind = TEXT if encoded[:1] == b'"' else JSON
            source = io.BytesIO(msgspec.json.decode(encoded).encode() if kind == TEXT else encoded)
        reference = await self._upload(source, kind, is_sealed=self._head is not None)
        await self._update(reference, files, state="completed", result=msgspec.Raw(reference.encoded()), sends=sends)

    async def _attach_files(self, result: Any) -> tuple[bytes, str]:
        encoded, files = encode_with_files(result, "result")
        address = self.id.rpartition("/")[0]
        try:
            return await self._client.objects.attach(address, encoded, files, self._put, is_sealed=self._head is not None)
        finally:
            for file in files.values():
                await _close(file)

    async def _upload(self, source: Any, kind: str, *, is_sealed: bool) -> Reference:
        address = self.id.rpartition("/")[0]
        async with read_file(source) as reader:
            return await self._client.objects.upload(address, reader, self._put, is_sealed=is_sealed, kind=kind)

    def _put(self, part: bytes, headers: dict[str, str]) -> Coroutine[Any, Any, None]:
        return self._repeat(lambda lease: self._client.objects.put_part(lease.mail_address, part, headers))

    async def fail(self, failure: TaskFailed, traceback: str | None = None) -> None:
        """Report that another attempt would fail too."""
        reason = short_reason(failure.reason)
        fields: dict[str, Any] = {"reason": reason, "traceback": traceback}
        if self._head is not None:  # only the caller gets the text
            fields = {"reason": TaskFailed.__name__, "result": _json(reason, "reason")}
        try:
            await self._end(failure.state, fields)
        except Forbidden as refusal:
            if refusal.code != "POLICY_VIOLATION":
                raise
            await self._end(failure.state, {"reason": refusal.text})

    async def _end(self, state: str, fields: dict[str, Any]) -> None:
        if self.id:
            await self._update(state=state if state in ENDED[1:] else "failed", **fields)
        else:
            await self.acknowledge(outcome="dead", reason=fields["reason"])

    async def acknowledge(self, **options: Any) -> None:
        """Report the outcome of the message; see `Client.ack`."""
        message = self._current
        await self._repeat(
            lambda lease: self._client.ack(
                lease.mail_address, lease.group_name, [message.msg_id], fence=lease.fence or None, **options
            )
        )

    async def wait_for_end(self) -> None:
        """Wait until somebody cancels the task, or its deadline passes."""
        fields = {"after": GENERATION_MAX, "limit": 0, "max_wait_ms": round(WAIT_S * 1000), "objects": True}
        while True:
            try:
                await self._command("TASK.GET", fields)
            except (DeliveryLost, TaskEnded):
                return

    async def update(self, *, state: str = "working", **fields: Any) -> None:
        """Send a TASK.UPDATE with these fields. With another state than `working`, the run ends without a further report."""
        values = {name: _json(value, name) if name in VALUES else value for name, value in fields.items()}
        if state != "working":
            await self.flush_output()
        await self._update(state=state, **values)
        self.is_suspended = state != "working"

    # --- Requests ---------------------------------------------------------------------------------------------

    def _record(self, *new: list[Any]) -> dict[str, Any]:
        """The state of the run as the broker stores it, with a new question if there is one."""
        snapshot = _json(self.snapshot, "snapshot")
        questions = [*self._questions, *new]
        return {RECORD: {"message": message_item(self.message), "questions": questions, "snapshot": snapshot}}

    async def _take_sends(self) -> list[dict[str, Any]] | None:
        sends, self._sends = self._sends, []
        items = []
        for item, raw, options in sends:
            address = await self._address_of(item["to"])
            if address != item["to"] and options.get("seal_for") is not None:  # the envelope contains the address
                item["payload"] = send_item(address, raw, options, self._client.sealer)["payload"]
            items.append({**item, "to": address})
        return items or None

    async def _address_of(self, text: str) -> str:
        """The address, if the text is a name. The broker would report a wrong address in a body too late."""
        await self._repeat(lambda _: resolve(self._client, text))
        return self._client._destination(text)  # noqa: SLF001  # for this package

    async def _update(self, reference: Reference | None = None, files: str = "", /, **fields: Any) -> None:
        """With `reference`, the result is this reference. `files` lists the files in the result."""
        if self._head is not None:
            fields |= self._sealed_values(fields, self._head.to, is_reference=reference is not None, has_files=bool(files))
        try:
            await self._send_update(fields, reference, files)
        except RequestError as failure:
            snapshot = msgspec.json.encode(fields.get("snapshot")) if failure.code == "PAYLOAD_TOO_LARGE" else b""
            if len(snapshot) <= REFERENCE_BYTES:
                raise
            reference = await self._upload(io.BytesIO(snapshot), JSON, is_sealed=False)  # its value is sealed already
            try:
                await self._send_update(fields | {"snapshot": msgspec.Raw(reference.encoded())}, reference)
            except RequestError as refusal:  # an older broker accepts an object only for a result
                raise (failure if refusal.code == "INVALID_REQUEST" else refusal) from None

    def _send_update(self, fields: dict[str, Any], reference: Reference | None, files: str = "") -> Coroutine[Any, Any, object]:
        headers = {"mq9-msg-id": self._client.next_id()}
        if reference is not None:
            headers[OBJECT] = reference.header
        if files:
            headers[FILES] = files
        return self._command("TASK.UPDATE", fields, headers)

    def _sealed_values(self, fields: dict[str, Any], address: str, *, is_reference: bool, has_files: bool) -> dict[str, Any]:
        """The values of one TASK.UPDATE have the same id: so an answer that names its question also names the record."""
        sealer, update_id, sealed = self._client.sealer, new_id(), {}
        for name in fields.keys() & VALUES:
            kind = "reason" if name == "result" and fields.get("state") in ENDED[1:] else name
            recipient, caller = (sealer.own_name, self.message.sender) if name == "snapshot" else (self.message.sender, "")
            head = new_head(kind, address, update_id, self.message.sealed_id, caller)
            head = msgspec.structs.replace(head, object=is_reference and name == "result", files=has_files)
            sealed[name] = sealer.seal_value(recipient, head, msgspec.json.encode(fields[name]))
        return sealed

    def _command(
        self, name: str, fields: dict[str, Any], headers: dict[str, str] | None = None
    ) -> Coroutine[Any, Any, dict[str, Any]]:
        """Send a command about the task, with the fencing token of its current message."""
        client, task = self._client, self.id.rpartition("/")[2]
        limit_s = client.timeout_s + fields.get("max_wait_ms", 0) / 1000

        def command(lease: Lease) -> Coroutine[Any, Any, dict[str, Any]]:
            fields["fence"] = lease.fence
            if name == "TASK.UPDATE":
                fields["ack_wait_ms"] = round(lease.length_s * 1000)
            return client._command_with(name, (lease.mail_address, task), fields, headers, limit_s)  # noqa: SLF001  # internal

        return self._repeat(command)

    async def _repeat(self, request: Callable[[Lease], Coroutine[Any, Any, Result]]) -> Result:
        """Send a request, and repeat it until the broker has replied or the lease has ended.

        After the end of the function, this also waits for a broker whose disk or mailbox is full, for up to ROOM_WAIT_S.
        """
        end_s = self._loop.time() + ROOM_WAIT_S
        pauses_s = None
        while True:
            lease = self._lease()
            if lease is None:
                raise self.stopped_by or error("DELIVERY_LOST", msg_id=self._current.msg_id)
            try:
                return await request(lease)
            except (DeliveryLost, TaskEnded) as failure:
                self.stopped_by = failure
                raise
            except Mq9Error as failure:
                is_temporary = isinstance(failure, UnavailableError) or (self._has_ended and self._loop.time() < end_s)
                if isinstance(failure, Closed | RequestError) or not is_temporary:
                    raise
                if not isinstance(failure, UnavailableError):
                    log.warning("cannot store the result for message %d: %s; retrying", self._current.msg_id, failure)
            pauses_s = pauses_s or backoff_s()
            await asyncio.sleep(next(pauses_s))


def _json(value: Any, name: str) -> msgspec.Raw:
    """A value of the program for the body of a request. So None is not an absent field."""
    return msgspec.Raw(encode_json(value, name))


async def _close(file: Any) -> None:
    """Close a file object that a function has returned."""
    source = file.source if isinstance(file, File) else file
    if hasattr(source, "close") and inspect.isawaitable(closing := source.close()):
        await closing


def _is_record(snapshot: Any) -> TypeGuard[dict[str, Any]]:
    return isinstance(snapshot, dict) and RECORD in snapshot


def _ended(call: str) -> Mq9Error:
    reason = f"`{call}` was called after the function had ended; the function must wait for everything that it starts"
    return error("INVALID_REQUEST", reason=reason)


class SyncRunningTask:
    """The same for a function without `async`, which runs in a thread: see `RunningTask`."""

    def __init__(self, task: RunningTask) -> None:
        self.id = task.id
        self.message = task.message
        self.snapshot = task.snapshot
        self._task = task
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()

    def _wait(self, work: Coroutine[Any, Any, Result]) -> Result:
        if threading.get_ident() == self._loop_thread:
            # An `async` function behind a decorator that hides this. It runs on the event loop, and awaits the result.
            return work  # type: ignore[return-value]
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def save(self, snapshot: Any) -> None:
        """Store the state of the work; see `RunningTask.save`."""
        return self._wait(self._task.save(snapshot))

    def progress(self, value: Any) -> None:
        """Tell everyone who watches the task how far it is; see `RunningTask.progress`."""
        return self._wait(self._task.progress(value))

    def emit(self, value: Any) -> None:
        """Add a part to the live output; see `RunningTask.emit`."""
        self._task.emit(value)

    def ask(self, question: Any, **options: Unpack[AskOptions]) -> Any:
        """Ask the caller, and return the answer; see `RunningTask.ask`."""
        return self._wait(self._task.ask(question, **options))

    def submit(self, mail_address: str, payload: Payload, **options: Unpack[SendOptions]) -> SyncTask:
        """Open a subtask; see `RunningTask.submit`."""
        child: Any = self._wait(self._task.submit(mail_address, payload, **options))
        return SyncTask(self._wait, child) if isinstance(child, Task) else child  # see `_wait`

    def call(self, mail_address: str, payload: Payload, **options: Unpack[SendOptions]) -> Any:
        """Open a subtask, and return its result; see `RunningTask.call`."""
        return self._wait(self._task.call(mail_address, payload, **options))

    def send(self, mail_address: str, payload: Payload, **options: Unpack[SendOptions]) -> None:
        """Send a message together with the result, or with the next `save`; see `RunningTask.send`."""
        self._task.send(mail_address, payload, **options)
