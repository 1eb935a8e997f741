"""Submits the children of one run, and waits for them. docs/build/tasks.md is the manual.

The broker knows a child by its address and a *key*, so a later run finds it again:

    the call has    the key is
    `name`          the name, and a number that a row reserves for this call before the child starts
    `msg_id`        this text
    neither         a hash of the payload, with a count of equal calls

The position of a call would not do: a run that continues from a snapshot skips calls, and would get the result of another one.

The description of a `Capability` stands for the address. NO_AGENT is stored like a failure, so a replay takes the same branch.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

import msgspec

from mq9.backoff import next_pause
from mq9.client.data.capabilities import NO_AGENT, capability_headers, recipient_name, selection_of, with_candidates
from mq9.client.data.message import Capability
from mq9.client.data.sealing import new_id
from mq9.client.data.values import FileInValue, encode_payload, is_file
from mq9.client.data.wire import Payload, SendOptions, send_item
from mq9.client.requests.agent_addresses import find_agent
from mq9.client.runs.history import RESULT, SUBTASK, Call, input_json
from mq9.client.runs.run import Run
from mq9.client.runs.run_output import RunOutput, Source
from mq9.client.runs.sends import address_of
from mq9.client.runs.waits import Wait
from mq9.client.tasks.task import ENDED, Task, TaskFailed, TaskReader, TaskStatus, submitted_task
from mq9.client.tasks.task_records import Part, check_name
from mq9.errors import Mq9Error, NotFound, error, from_reply
from mq9.limits import KEY_BYTES_MAX
from mq9.protocol.address import public_address
from mq9.protocol.reason import short_reason

FIRST_CHECK_S: Final = 0.05  # most parents have ended before they would ask whether their children are blocked
CHECK_S_MAX: Final = 1.0
_OBJECT_ID: Final = re.compile(rb'(?<=\{"\$object":\{"id":")[0-9a-f]{32}')  # each upload of the same file has another one


class _Child(NamedTuple):
    """What a run knows of a child."""

    id: str  # empty: no agent fits
    call: Call | None  # for the row of its result; None inside a step
    node: str = ""  # empty: this run has not submitted it
    is_known: bool = False  # an earlier run has started it
    outcome: dict[str, Any] | None = None  # the value of that row


class Subtasks:
    """`make_room` provides another worker. With `yields_place`, the parent calls it when its children are blocked."""

    def __init__(self, run: Run, output: Callable[[], RunOutput], make_room: Callable[[], None], *, yields_place: bool) -> None:
        self._run = run
        self._client = run.link.client
        self._output = output
        self._make_room = make_room
        self._yields_place = yields_place
        self._keys: set[tuple[str, str]] = set()  # with their addresses
        self._numbers = count(max((row.ref for row in run.history.rows if row.kind == SUBTASK), default=0) + 1)
        self._watcher: asyncio.Task[None] | None = None

    async def submit(self, mail_address: str, payload: Payload, name: str | None, options: SendOptions) -> Subtask:
        """Start a child, or find it."""
        run = self._run
        _check(run, mail_address, name, options)
        named = None
        if name is not None and run.step is None:  # a hash would let the broker guess a sealed payload
            named = await self._reserve(name, mail_address, None if options.get("seal_for") else payload)
        await run.waits.enter()
        with run.waits.work():
            address = await address_of(run.link, mail_address)
            address = recipient_name(address) if isinstance(address, Capability) else address
            if has_files := _has_files(payload):
                holder = run.link.address if isinstance(mail_address, Capability) else mail_address
                payload, options = await self._client.objects.task_message(holder, payload, options, None, run.link.name)
        stem = options.get("msg_id") or name or _digest(payload, has_files=has_files)
        stem += selection_of(mail_address)
        call: Call | None
        if named is not None:
            key, call = f"{named.name}.{named.key}", named
        else:
            key = options.get("msg_id") or self._next_key(address, stem)
            call = None if run.step is not None else run.history.call(RESULT, public_address(address), stem.encode())
        with self._using(address, key):
            child = await self._stored(call) or await self._start(mail_address, key, payload, options, call)
            if child.outcome is not None and not child.id:
                failure = with_candidates(from_reply(NO_AGENT, child.outcome["reason"]), child.outcome)
                run.link.final_errors += (failure,)
                raise failure
        return Subtask(run, child, self._output)

    async def _reserve(self, name: str, mail_address: str, payload: Payload) -> Call:
        """The call for the result of a child with a name. Its key is the number of the child."""
        run = self._run
        run.become_durable()
        recipient = recipient_name(mail_address) + selection_of(mail_address)
        call = run.history.call(SUBTASK, name, input_json([recipient, payload]), has_place=True)
        row = await run.find(SUBTASK, call)
        if row is None:
            await run.begin_new_work()
            await run.record(row := call.row(SUBTASK, ref=next(self._numbers)))
        else:
            await run.value(row)  # checks the seal
        return Call(call.name, str(row.ref))

    def _next_key(self, address: str, stem: str) -> str:
        """A step that is skipped must not change the counts of other calls. Neither must a snapshot."""
        step, floor = self._run.step, self._run.history.floor
        if step is not None:
            stem = f"{step.stored_key}.{stem}"
        elif floor:
            stem = f"{stem}.{floor}"
        return next(key for number in count(1) if (address, key := f"{stem}.{number}") not in self._used_keys)

    @property
    def _used_keys(self) -> set[tuple[str, str]]:
        return self._keys if self._run.step is None else self._run.step.subtasks

    @contextmanager
    def _using(self, address: str, key: str) -> Iterator[None]:
        self._used_keys.add((address, key))
        try:
            yield
        except BaseException:  # also after a cancellation, the same call must have the same key
            self._used_keys.discard((address, key))
            raise

    async def _stored(self, call: Call | None) -> _Child | None:
        """The child, if an earlier run has seen its end. After a retry, one without a result runs again."""
        run = self._run
        while call is not None and (row := run.history.take_equal(RESULT, call)) is not None:
            if not row.error or row.number > run.store.retried_at:
                outcome = await run.value(row)
                return _Child(outcome["id"], call, outcome=outcome)
        return None

    def _round_of(self, key: str) -> int:
        """After a retry from a step, a child is new unless the task has kept the row of its submission."""
        store = self._run.store
        for row in self._run.history.rows if store.round else ():
            if row.round is not None and key == f"{row.name}.{row.ref}":
                return row.round
        return store.round

    async def _start(self, mail_address: str, key: str, payload: Payload, options: SendOptions, call: Call | None) -> _Child:
        run, client = self._run, self._client
        used, is_routed = client.own_mailboxes.get(mail_address), isinstance(mail_address, Capability)
        address = mail_address if is_routed else client.channel.destination(mail_address)
        if run.is_collecting:  # the function may need nothing but the object
            return _Child(f"{run.link.address if is_routed else public_address(address)}/unknown", call)
        if child_round := self._round_of(key):
            key = f"{key}.r{child_round}"
        if len(key.encode()) > KEY_BYTES_MAX and key != options.get("msg_id"):
            key = hashlib.sha256(key.encode()).hexdigest()
        is_own = not is_routed and public_address(address) == run.link.address
        if is_own:  # otherwise all waiting parents would start before the first child
            options.setdefault("priority", "urgent")
        msg_id = f"{run.link.current.task}/{key}"
        item = send_item(address, payload, {**options, "msg_id": msg_id}, client.sealer)
        del item["headers"]["mq9-msg-id"]  # only the envelope needs it
        await run.waits.enter()
        with run.waits.work():
            try:
                reply = await run.link.command("TASK.SUBMIT", {"key": key, "sends": [item]})
            except NotFound as failure:
                if failure.code == NO_AGENT and call is not None:
                    return await self._record_refusal(call, failure)
                await find_agent(client, mail_address, failure, used)  # the next attempt needs the present address
                raise
        if is_own or reply["mail_address"] == run.link.address:
            self._make_room()
        elif self._yields_place and self._watcher is None and not run.link.has_ended:
            self._watcher = asyncio.create_task(self._make_room_when_blocked())
        task = submitted_task(client, reply["mail_address"], reply["task"], options.get("seal_for"), new_id(msg_id))
        return _Child(task.id, call, reply.get("node", ""), is_known=bool(reply.get("duplicate")))

    async def _record_refusal(self, call: Call, failure: Mq9Error) -> _Child:
        outcome = {"id": "", "state": "failed", "reason": failure.text, "candidates": msgspec.to_builtins(failure.candidates)}
        row = call.row(RESULT, outcome)
        row.error = NO_AGENT
        await self._run.record(row)
        return _Child("", call, outcome=outcome)

    async def _make_room_when_blocked(self) -> None:
        """A run that cannot end while it waits must not stop its agent, for example while a child waits for a person."""
        pause_s = FIRST_CHECK_S
        with suppress(Mq9Error):  # then the run ends too
            while True:
                await asyncio.sleep(pause_s)
                if not self._run.waits.can_end and (await self._run.link.read_queue()).get("blocked"):
                    self._make_room()
                    return
                pause_s = next_pause(pause_s, FIRST_CHECK_S, CHECK_S_MAX)

    def close(self) -> None:
        """The function has ended."""
        if self._watcher is not None:
            self._watcher.cancel()


class _SubtaskReader(TaskReader):
    """Records the outcome of a child in the history of its parent, which can be suspended while it waits."""

    def __init__(self, run: Run, child: _Child) -> None:
        super().__init__(run.link.client, child.id)
        self._run = run
        self._child = child
        self._needs_row = child.outcome is None

    @property
    def is_in_run(self) -> bool:
        return not self._run.link.has_ended and asyncio.get_running_loop() is self._run.link.loop

    async def completed(self, timeout_s: float | None) -> tuple[TaskStatus, bool]:
        outcome = self._child.outcome or {}
        if "reason" in outcome:
            raise TaskFailed(outcome["reason"], state=outcome["state"])
        if not self.is_in_run:
            return await super().completed(timeout_s)
        try:
            status, has_files = await self._wait_for_end(timeout_s)
        except TaskFailed as failure:
            await self._record({"reason": short_reason(failure.reason), "state": failure.state}, failure.state)
            raise
        is_plain = not (has_files or status.result_object)  # others stay with the child
        await self._record({"result": msgspec.Raw(msgspec.json.encode(status.result))} if is_plain else {})
        return status, has_files

    async def _wait_for_end(self, timeout_s: float | None) -> tuple[TaskStatus, bool]:
        run, child, completed = self._run, self._child, partial(super().completed, timeout_s)
        if child.outcome is None and run.is_collecting:
            await run.halt()
        await run.waits.enter()
        with run.waits.work():
            if timeout_s is not None or run.step is not None or not child.node:
                return await completed()
            # On a slow connection, each run would otherwise end before it has the reply.
            if child.is_known and run.is_durable and (reply := await self.get(limit=0))["state"] in ENDED:
                return self.outcome(reply)
        return await run.waits.wait(Wait(child=child.node), completed)

    async def _record(self, outcome: dict[str, Any], failure: str = "") -> None:
        if self._needs_row and self._child.call is not None:
            self._needs_row = False
            if self.seal is not None and not self._run.link.is_sealed:  # the rows of a plain parent are plain
                outcome = {}
            row = self._child.call.row(RESULT, {"id": self.id, **outcome})
            row.error = failure
            await self._run.record(row)


class Subtask(Task):
    """A child as its parent has it: `result` lets the run end while it waits, and `stream` knows what the parent passes on."""

    def __init__(self, run: Run, child: _Child, output: Callable[[], RunOutput]) -> None:
        super().__init__(run.link.client, child.id)
        self.reader: _SubtaskReader = _SubtaskReader(run, child)
        self._run = run
        self._child = child
        self._output = output
        self._passed_on = Source()

    async def result(self, *, timeout_s: float | None = None) -> Any:
        outcome = self._child.outcome or {}
        if "result" in outcome:
            return outcome["result"]
        if not self.reader.is_in_run:
            return await super().result(timeout_s=timeout_s)
        status, has_files = await self.reader.completed(timeout_s)
        with self._run.waits.work():
            return await self.reader.result_of(status, has_files)

    async def stream(self, *, after: str | None = None, questions: bool = False, typed: bool = False) -> AsyncIterator[Part]:
        async for part in self._items(after, questions=questions, typed=typed):
            with self._handling(part):
                yield part

    async def _items(self, after: str | None, *, questions: bool, typed: bool) -> AsyncIterator[Part]:
        """`Task.stream`. The run does not end meanwhile, because its task would not continue for a part."""
        if not self._run.is_collecting:
            with self._run.waits.work():
                async for part in self.reader.parts(after, questions=questions, typed=typed):
                    after = part.cursor
                    yield part
        try:
            result = await self.result()
        except TaskFailed:
            self._withdraw()
            raise
        yield Part("result", result, cursor=after or "")

    @contextmanager
    def _handling(self, part: Part) -> Iterator[None]:
        """What the parent emits in this block comes from the present attempt of the child, and becomes void with it."""
        if part.kind == "restart":
            self._withdraw()
        with self._passed_on.collecting():
            yield

    def _withdraw(self) -> None:
        if self._passed_on.parts():
            self._output().withdraw(self._passed_on)


def _check(run: Run, mail_address: str, name: str | None, options: SendOptions) -> None:
    if isinstance(mail_address, Capability):
        capability_headers(mail_address, options)
    if not run.link.current.task:
        raise TaskFailed("there can be no subtask, because the message was not sent with `submit`")
    if name is not None:
        check_name(name, "submit")
        if options.get("msg_id"):
            raise error("INVALID_REQUEST", reason="a subtask has either a `name` or a `msg_id`")
    elif options.get("seal_for") is not None and not options.get("msg_id"):
        raise error("INVALID_REQUEST", reason="a sealed subtask needs a `name` or a `msg_id`, by which the next attempt finds it")


def _digest(payload: Payload, *, has_files: bool) -> str:
    raw, kind = encode_payload(payload)
    return hashlib.sha256(kind.encode() + b"\n" + (_OBJECT_ID.sub(b"", raw) if has_files else raw)).hexdigest()[:32]


def _has_files(payload: Payload) -> bool:
    if is_file(payload):
        return True
    try:
        encode_payload(payload)
    except FileInValue:
        return True
    return False
