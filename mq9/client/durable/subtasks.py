"""Submits the children of one run, and waits for them. docs/build/tasks.md is the manual.

The broker knows a child by its address and a *key*, so a later run finds it again:

    the call has    the key is
    `name`          the name, and a number that a row reserves for this call before the child starts
    `msg_id`        this text
    neither         a hash of the payload, with a count of equal calls

The position of a call would not do: a run that continues from a snapshot skips calls, and would get
the result of another one.

The description of a `Capability` stands for the address. NO_AGENT is stored like a failure, so a
replay takes the same branch.
"""

import asyncio
import hashlib
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from mq9.client.data.capabilities import (
    NO_AGENT,
    capability_headers,
    recipient_name,
    selection_of,
    with_candidates,
)
from mq9.client.data.message import Capability
from mq9.client.data.missing_keys import is_missing_key
from mq9.client.data.sealing import new_id
from mq9.client.data.set_order import as_iterated
from mq9.client.data.spans import trace_subtask
from mq9.client.data.values import FileInValue, encode_payload, is_file, is_plain, is_sent_as_json
from mq9.client.data.wire import Payload, SendOptions, send_item
from mq9.client.durable.call_checks import awaited
from mq9.client.inspection.added_fields import earlier_forms
from mq9.client.inspection.step_functions import Argument
from mq9.client.replay.calls import CHANGED, Call, Mismatch
from mq9.client.replay.journal import CALLS, RESULT, SUBTASK
from mq9.client.replay.machine import record_of
from mq9.client.replay.repairs import token_for
from mq9.client.replay.stored_errors import restored_error, stored_error
from mq9.client.requests.agent_addresses import find_agent, resolve_at_peer
from mq9.client.requests.objects import ObjectStore
from mq9.client.runs.history import digest, input_json, shape_of
from mq9.client.runs.run import OpenCall, Run, StepScope, branch_of
from mq9.client.runs.run_output import RunOutput, Source
from mq9.client.runs.sends import address_of
from mq9.client.runs.waits import Wait
from mq9.client.tasks.task import ENDED, Task, TaskFailed, TaskReader, TaskStatus, submitted_task
from mq9.client.tasks.task_records import Part, check_name
from mq9.client.transport.retry import NO_LIMIT, CallLimit
from mq9.common.base.backoff import next_pause
from mq9.common.config.limits import KEY_BYTES_MAX
from mq9.common.files import exact_json
from mq9.errors import Mq9Error, NotFound, RequestError, RequestTimeout, error, from_reply
from mq9.protocol.address import public_address
from mq9.protocol.reason import short_reason

# Most parents end before this time, and never ask whether their children are blocked.
FIRST_CHECK_S: Final = 0.05
CHECK_S_MAX: Final = 1.0
# Each upload of the same file has another id, so a digest of the payload omits it.
_OBJECT_ID: Final = re.compile(rb'(?<=\{"\$object":\{"id":")[0-9a-f]{32}')


class _Child(NamedTuple):
    """What a run knows of a child."""

    id: str  # This is empty if the broker has refused the child.
    node: str = ""  # This is empty if this run has not submitted the child.
    is_known: bool = False  # An earlier run has started the child.
    refusal: Mq9Error | None = None
    name: str = ""  # The name and the key of the call for its result. Both are empty inside a step.
    key: str = ""


class _Submission(NamedTuple):
    """The arguments of `submit`, after the upload of their files.

    `stem` begins the key of a child without a name.
    """

    mail_address: str
    payload: Payload
    options: SendOptions
    recipient: str
    stem: str


class Subtasks:
    """The children of one run.

    `give_up_place` provides another worker. With `yields_place`, the parent calls it when its
    children are blocked.
    """

    def __init__(
        self,
        run: Run,
        output: Callable[[], RunOutput],
        give_up_place: Callable[[], None],
        *,
        yields_place: bool,
    ) -> None:
        self._run = run
        self._client = run.link.client
        self._output = output
        self._give_up_place = give_up_place
        self._yields_place = yields_place
        self._rounds = {
            f"{row.name}.{row.ref}": row.round for row in run.store.rows if row.round is not None
        }
        self._last_number = max(
            (row.ref for row in run.store.rows if row.kind == SUBTASK), default=0
        )
        self._earlier_keys: str | None = None  # One in each line; see `_stem_of`.
        self._watcher: asyncio.Task[None] | None = None

    async def submit(
        self, mail_address: str, payload: Payload, name: str | None, options: SendOptions
    ) -> Subtask:
        """Start a child, or find it."""
        run = self._run
        _check(run, mail_address, name, options)
        if run.step is not None:
            child = await self._submit_in_step(
                await self._order(mail_address, payload, name, options), run.step
            )
        elif name is not None:
            child = await self._submit_named(mail_address, payload, name, options)
        else:
            await run.waits.enter()
            with run.dispatcher.holding():
                order = await self._order(mail_address, payload, name, options)
            child = await self._submit_unnamed(order)
        if not child.id:
            await self._raise_refusal(child)
        try:
            return Subtask(run, child, self._output)
        except Mq9Error as failure:  # The id of a recorded child names the key of its agent.
            if is_missing_key(failure):
                run.link.needs_recipients = True
                await run.stop_for_key(failure)
            raise

    async def _order(
        self, mail_address: str, payload: Payload, name: str | None, options: SendOptions
    ) -> _Submission:
        link = self._run.link
        if "@" in mail_address and not isinstance(mail_address, Capability):
            await link.repeat(lambda _: resolve_at_peer(link.client, mail_address))
        address = await address_of(link, mail_address)
        if has_files := _has_files(payload):
            if self._run.is_checking:  # A replay check must not upload them.
                await self._run.waits.halt()
            if link.would_leak(options):
                raise link.plain_refusal(is_in_step=self._run.step is not None)
            holder = link.address if isinstance(mail_address, Capability) else mail_address
            payload, options = await link.objects.task_message(
                holder, payload, options, None, link.name
            )
        stem = options.get("msg_id") or name or await self._stem_of(payload, has_files=has_files)
        recipient = recipient_name(address) if isinstance(address, Capability) else address
        return _Submission(
            mail_address,
            payload,
            options,
            recipient=recipient,
            stem=stem + selection_of(mail_address),
        )

    async def _stem_of(self, payload: Payload, *, has_files: bool) -> str:
        """Return the digest of a payload, or that with unsorted sets if release 0.10 has used it.

        A run without a journal has no record of its children, so this asks the broker.
        """
        stem = _digest(payload, has_files=has_files)
        is_first_run = self._run.link.current.attempt == 1 and not self._run.is_collecting
        if is_first_run or has_files or is_plain(payload):
            return stem
        with as_iterated():
            unsorted = _digest(payload, has_files=False)
        if unsorted == stem:
            return stem
        if self._earlier_keys is None:
            with self._run.waits.work():
                self._earlier_keys = "\n".join([key async for key in self._child_keys()])
        return unsorted if unsorted in self._earlier_keys else stem

    async def _submit_in_step(self, order: _Submission, step: StepScope) -> _Child:
        keys = (f"{step.stored_key}.{order.stem}.{number}" for number in count(1))
        key = order.options.get("msg_id") or next(
            each for each in keys if (order.recipient, each) not in step.subtasks
        )
        step.subtasks.add((order.recipient, key))
        try:
            return await self._start(order, key, is_new=True)
        except BaseException:  # The same call must get the same key, also after a cancellation.
            step.subtasks.discard((order.recipient, key))
            raise

    async def _submit_named(
        self, mail_address: str, payload: Payload, name: str, options: SendOptions
    ) -> _Child:
        run = self._run
        run.become_durable()
        # A hash would let the broker guess a sealed payload.
        shown = None if options.get("seal_for") else payload
        address = recipient_name(mail_address) + selection_of(mail_address)
        call = run.describe(SUBTASK, name, input_json([address, shown]))
        call.placed = True
        call.shape = digest(run.secret, shape_of(shown).encode())[:8]
        if shown is None:
            call.unseen = (object(),)
        else:
            run.add_arguments(
                call, [Argument("payload", 0, shown), Argument("address", 1, address)]
            )
        async with run.begin(call) as opened:
            if opened.is_new:
                await run.begin_new_work()
                self._last_number = max(self._last_number + 1, record_of(call).began.id)
                opened.end(opened.row(SUBTASK, ref=self._last_number))
                await opened.stored()
            key = str(opened.rows[-1].ref)
            try:
                with run.waits.work():
                    child = await self._stored(opened, key)
                    if child is None:
                        order = await self._order(mail_address, payload, name, options)
                        child = await self._start(order, f"{call.name}.{key}", is_new=opened.is_new)
            except NotFound as refusal:
                child = _Child("", refusal=refusal)
        return child._replace(name=name, key=key)

    async def _submit_unnamed(self, order: _Submission) -> _Child:
        """Start or find a child that is known by its payload or its `msg_id`.

        Neither a snapshot nor a branch scope may change the counts of other calls.
        """
        run, name = self._run, public_address(order.recipient)
        call = run.describe(SUBTASK, name, order.stem.encode())
        call.exact = True
        if not run.link.worker.is_strict:
            earlier_stem = run.take_earlier_input(call, _earlier_stems(order))
            if earlier_stem:
                order = order._replace(stem=earlier_stem.decode())
        call.child = f"{order.stem}.{call.input}" if branch_of(run.link).scope else order.stem
        if msg_id := order.options.get("msg_id"):
            # Like a scope, it tells the subtask from all that have another one.
            call.scope, call.ordered = run.number_for(f"msg_id\n{msg_id}"), False
        else:
            selection = Argument("address", 1, selection_of(order.mail_address))
            run.add_arguments(call, [Argument("payload", 0, order.payload), selection])
        async with run.begin(call, is_repeatable=True) as opened:
            key = record_of(opened.call).began.key
            try:
                child = await self._stored(opened, key)
                if child is None:
                    child_key = msg_id or await self._child_key(opened.call, order)
                    child = await self._start(order, child_key, is_new=opened.is_new)
            except NotFound as refusal:
                child = _Child("", refusal=refusal)
            if opened.is_new:
                opened.end(None)
        return child._replace(name=name, key=key)

    async def _child_key(self, call: Call, order: _Submission) -> str:
        """Return the key of the recorded child, also if the payload or the scope has changed."""
        run, record = self._run, record_of(call)
        # Records of release 0.7 have no `child`.
        stems = {call.input: call.child, call.plain: order.stem}
        stem = record.began.child or stems.get(record.input)
        if stem is None:
            detail = "an earlier release has started this subtask, and only its payload finds it"
            run.dispatcher.stop(Mismatch(CHANGED, record, call, detail, token_for(call, record)))
            await run.waits.halt()
        parts = stem, run.floor, record.began.key.partition(".")[2]
        return ".".join(str(each) for each in parts if each)

    async def _stored(self, opened: OpenCall, key: str) -> _Child | None:
        """Return the child if it needs no request, or else None.

        It needs none if an earlier run has seen its end, or has given it up.
        """
        run = self._run
        record = run.replay.matcher.keyed(RESULT, opened.call.name, key)
        if record and record.ended and not record.dropped:
            value = await run.value(record.rows[-1])
            if "id" in value:
                return _Child(value["id"])
        if run.is_collecting or record_of(opened.call).dropped:
            return _Child(f"{run.link.address}/unknown")
        return None

    async def _raise_refusal(self, child: _Child) -> None:
        """Raise the broker's refusal, and store it like a result, so that a replay raises it."""
        run, failure = self._run, child.refusal
        async with _result_call(run, child) as opened:
            if failure is not None and opened.is_new:
                value = {
                    "id": "",
                    "state": "failed",
                    "reason": failure.text,
                    "candidates": msgspec.to_builtins(failure.candidates),
                }
                opened.end(
                    opened.row(RESULT, value, error=failure.code), is_final=failure.code == NO_AGENT
                )
            else:
                value = await opened.value()
                failure = with_candidates(from_reply(opened.rows[-1].error, value["reason"]), value)
            if failure.code == NO_AGENT:
                run.link.final_errors += (failure,)
            raise failure

    async def _start(self, order: _Submission, key: str, *, is_new: bool) -> _Child:
        """Submit a child under this key. The broker returns the existing one if it knows the key.

        After a retry from a step, a child is new unless the task has kept the row of its
        submission. `is_new` says that the journal does not have this call.
        """
        run, client = self._run, self._client
        mail_address, payload, options, *_ = order
        used = client.own_mailboxes.get(mail_address)
        is_routed = isinstance(mail_address, Capability)
        address = mail_address if is_routed else client.channel.destination(mail_address)
        if child_round := self._rounds.get(key, run.store.round):
            key = f"{key}.r{child_round}"
        if len(key.encode()) > KEY_BYTES_MAX and key != options.get("msg_id"):
            key = hashlib.sha256(key.encode()).hexdigest()
        is_own = not is_routed and public_address(address) == run.link.address
        if is_own:  # Otherwise all waiting parents would start before the first child.
            options.setdefault("priority", "urgent")
        msg_id = f"{run.link.current.task}/{key}"
        item = await self._item(address, payload, {**options, "msg_id": msg_id}, key)
        del item["headers"]["mq9-msg-id"]  # Only the envelope needs it.
        if options.get("priority") == "normal":  # Without the header, the child could inherit one.
            item["headers"].setdefault("mq9-priority", "normal")
        await run.waits.enter()
        destination = "$agents" if is_routed else address
        with (
            run.waits.work(),
            trace_subtask(destination, item["headers"], is_new=is_new) as on_sent,
        ):
            try:
                reply = await run.link.command("TASK.SUBMIT", {"key": key, "sends": [item]})
            except NotFound as failure:
                if failure.code != NO_AGENT:
                    # The next attempt needs the present address.
                    await run.link.outlast(partial(find_agent, client, mail_address, failure, used))
                raise
            on_sent(f"{reply['mail_address']}/{reply['task']}")
        if is_own or reply["mail_address"] == run.link.address:
            self._give_up_place()
        elif self._yields_place and self._watcher is None and not run.link.has_ended:
            self._watcher = asyncio.create_task(self._give_up_place_when_blocked())
        task = submitted_task(
            client, reply["mail_address"], reply["task"], options.get("seal_for"), new_id(msg_id)
        )
        return _Child(task.id, reply.get("node", ""), is_known=bool(reply.get("duplicate")))

    async def _item(
        self, address: str, payload: Payload, options: SendOptions, key: str
    ) -> dict[str, Any]:
        """Encode the first message of a child.

        If the child exists, an earlier worker had the key that this one lacks. The function must
        then get no error, which would select a fallback beside the running child.
        """
        link, sealer = self._run.link, self._client.sealer
        if link.would_leak(options):
            with self._run.waits.work():
                if not await self._exists(key):  # Otherwise the broker has had this text before.
                    raise link.plain_refusal(is_in_step=self._run.step is not None)
        try:
            return send_item(
                address, payload, options, sealer, has_span=True, root=link.root_of_subtasks
            )
        except Mq9Error as failure:
            if failure.code == "NO_KEY":
                with self._run.waits.work():
                    if await self._exists(key):
                        link.needs_recipients = True
            raise

    async def _exists(self, key: str) -> bool:
        """Return whether an earlier run has started the child with this key."""
        async for each in self._child_keys():
            if each == key:
                return True
        return False

    async def _child_keys(self) -> AsyncIterator[str]:
        """Yield the keys of the children that the broker has."""
        link, after = self._run.link, None
        while True:
            page = await link.read("TASK.TREE", self._run.store.name, {"after": after})
            for node in page["tasks"]:
                if node.get("key") and not node["parent"]:
                    yield node["key"]
            if not (after := page.get("next")):
                return

    async def _give_up_place_when_blocked(self) -> None:
        """Ask for another worker once the children are blocked, and this run cannot end.

        Such a run must not stop its agent, for example while a child waits for a person.
        """
        pause_s = FIRST_CHECK_S
        with suppress(Mq9Error):  # Then the run ends too.
            while True:
                await asyncio.sleep(pause_s)
                if not self._run.waits.can_end:
                    queue = await self._run.link.read_queue()
                    if queue.get("blocked"):
                        self._give_up_place()
                        return
                pause_s = next_pause(pause_s, FIRST_CHECK_S, CHECK_S_MAX)

    def close(self) -> None:
        """The function has ended."""
        if self._watcher is not None:
            self._watcher.cancel()


def _result_call(run: Run, child: _Child, *, is_optional: bool = False) -> OpenCall:
    call = run.describe(RESULT, child.name)
    call.input, call.keyed = child.key, True
    call.optional = is_optional or branch_of(run.link).is_framework
    was_withdrawn = (RESULT, call.name, call.input) in run.withdrawn
    return run.begin(call, is_repeatable=call.optional or was_withdrawn)


class _SubtaskReader(TaskReader):
    """Records a child's outcome in the journal of its parent, which can suspend meanwhile."""

    def __init__(self, run: Run, child: _Child) -> None:
        super().__init__(run.link.client, child.id)
        self._run = run
        self._child = child
        # This is set once the function has received it.
        self._outcome: dict[str, Any] | None = None
        self._failure: TaskFailed | None = None

    def request[Result](self, send: Callable[[], Awaitable[Result]]) -> Awaitable[Result]:
        """Wait out an outage, which the parent would take for a failure of its child."""
        return self._run.link.outlast(send)

    def objects(self, limit: CallLimit = NO_LIMIT) -> ObjectStore:
        return self._run.link.objects

    def reply_timeout_s(self, limit: CallLimit, wait_s: float) -> float | None:
        """A parent's limit counts only once the broker has said that the child is still open."""
        return None

    @property
    def _needs_call(self) -> bool:
        run = self._run
        is_in_run = not run.link.has_ended and asyncio.get_running_loop() is run.link.loop
        return is_in_run and self._outcome is None and bool(self._child.name) and run.step is None

    async def completed(self, timeout_s: float | None) -> tuple[TaskStatus, bool]:
        if self._needs_call:
            async with _result_call(self._run, self._child) as opened:
                await self._outcome_of(opened, timeout_s)
        return await super().completed(timeout_s)

    async def result(self, timeout_s: float | None, *, is_optional: bool = False) -> Any:
        """Return the child's result. `is_optional` says that not every run makes this call."""
        if self._failure is not None:
            raise self._failure
        if not self._needs_call:
            return await self._result_in(self._outcome or {}, timeout_s)
        try:
            async with _result_call(self._run, self._child, is_optional=is_optional) as opened:
                outcome = await self._outcome_of(opened, timeout_s)
                with self._run.waits.work():
                    result = await self._result_in(outcome, timeout_s)
        except TaskFailed as failure:
            self._failure = failure
            raise
        self._outcome = outcome
        return result

    async def _result_in(self, outcome: dict[str, Any], timeout_s: float | None) -> Any:
        if "result" in outcome:  # Return a copy, because the row may not have left yet.
            return exact_json.decode(exact_json.encode(outcome["result"]))
        return await self.result_of(*await super().completed(timeout_s))

    async def _outcome_of(self, opened: OpenCall, timeout_s: float | None) -> dict[str, Any]:
        """Return the recorded or new outcome of the child, or raise its failure."""
        if opened.is_new:
            await self._run.begin_new_work()
            await self._record_end(opened, timeout_s)
            opened.trace_wait("subtask", self._child.name)
        outcome = await opened.value()
        if "exception" in outcome:
            raise restored_error(outcome["exception"])
        if "reason" in outcome:
            raise TaskFailed(outcome["reason"], state=outcome["state"])
        return outcome

    async def _record_end(self, opened: OpenCall, timeout_s: float | None) -> None:
        outcome: dict[str, Any]
        try:
            status, has_files = await self._wait_for_end(timeout_s)
        except RequestTimeout as failure:
            opened.end(opened.row(CALLS, {"exception": stored_error(failure)}, error=failure.code))
            raise
        except TaskFailed as failure:
            outcome = {"reason": short_reason(failure.reason), "state": failure.state}
        else:
            # Files and large results stay with the child.
            outcome = {} if has_files or status.result_object else {"result": status.result}
        state = outcome.get("state", "")
        # The rows of a plain parent are not sealed, so they must not contain a sealed outcome.
        if self.seal is not None and not self._run.link.is_sealed:
            outcome = {}
        opened.end(
            opened.row(RESULT, {"id": self.id, "node": self._child.node, **outcome}, error=state),
            is_final=bool(state),
        )

    async def _wait_for_end(self, timeout_s: float | None) -> tuple[TaskStatus, bool]:
        run, child, completed = self._run, self._child, partial(super().completed, timeout_s)
        if timeout_s is not None or not child.node:
            with run.waits.work():
                return await completed()
        may_have_ended = child.is_known
        while True:
            # Look before waiting. On a slow connection, each run would otherwise end before it has
            # the reply.
            if may_have_ended:
                with run.dispatcher.looking():
                    reply = await self.get(limit=0)
                if reply["state"] in ENDED:
                    await run.dispatcher.in_order_of_time(reply["updated_ms"])
                    return self.outcome(reply)
            if outcome := await run.waits.wait(Wait(child=child.node), completed):
                return outcome
            may_have_ended = True


class Subtask(Task):
    """A child as its parent sees it.

    `result` lets the run end while it waits, and `stream` tracks what the parent passes on.
    """

    _may_be_plain = True  # Its parent has chosen this when it submitted the child.

    def __init__(self, run: Run, child: _Child, output: Callable[[], RunOutput]) -> None:
        super().__init__(run.link.client, child.id)
        self.reader: _SubtaskReader = _SubtaskReader(run, child)
        self._run = run
        self._output = output
        self._passed_on = Source()

    if not TYPE_CHECKING:  # Type checkers use the overloads of `Task.result`.

        @awaited
        async def result(self, *, timeout_s: float | None = None, type: Any = None) -> Any:  # noqa: A002
            """See `Task.result`. inspection/timers.py knows this durable wait by its name."""
            return await super().result(timeout_s=timeout_s, type=type)

    async def _result(self, timeout_s: float | None, convert: Callable[[Any], Any]) -> Any:
        result = await self.reader.result(timeout_s)
        try:
            return convert(result)
        except RequestError as misfit:
            # Another attempt would get the same result. TaskFailed would select a fallback,
            # although the child has done its work.
            self._run.link.final_errors += (misfit,)
            raise

    async def stream(
        self, *, after: str | None = None, questions: bool = False, typed: bool = False
    ) -> AsyncIterator[Part]:
        async for part in self._items(after, questions=questions, typed=typed):
            with self._handling(part):
                yield part

    async def _items(
        self, after: str | None, *, questions: bool, typed: bool
    ) -> AsyncIterator[Part]:
        """Yield the items of `Task.stream`.

        The run does not end meanwhile, because a new part would not resume its task.
        """
        if not self._run.is_collecting:
            with self._run.waits.work():
                async for part in self.reader.parts(after, questions=questions, typed=typed):
                    after = part.cursor
                    yield part
        try:
            result = exact_json.for_program(await self.reader.result(None, is_optional=True))
        except TaskFailed:
            self._withdraw()
            raise
        yield Part("result", result, cursor=after or "")

    @contextmanager
    def _handling(self, part: Part) -> Iterator[None]:
        """Attribute what the parent emits in this block to the present attempt of the child.

        These parts become void with that attempt.
        """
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
        raise error(
            "INVALID_REQUEST",
            reason=(
                "a sealed subtask needs a `name` or a `msg_id`, by which the next attempt finds it"
            ),
        )


def _digest(payload: Payload, *, has_files: bool) -> str:
    raw, kind = encode_payload(payload)
    if is_sent_as_json(payload):
        raw = exact_json.rounded(raw)
    return _digest_of_bytes(_OBJECT_ID.sub(b"", raw) if has_files else raw, kind)


def _digest_of_bytes(raw: bytes, kind: str = "") -> str:
    return hashlib.sha256(kind.encode() + b"\n" + raw).hexdigest()[:32]


def _earlier_stems(order: _Submission) -> Iterator[bytes]:
    """Yield the stems that a payload had before a release added fields to its classes."""
    if not order.options.get("msg_id") and not isinstance(order.payload, str | bytes):
        with suppress(msgspec.DecodeError):  # The payload is not JSON.
            for each in earlier_forms(order.payload, encode_payload(order.payload)[0]):
                yield (_digest_of_bytes(each) + selection_of(order.mail_address)).encode()


def _has_files(payload: Payload) -> bool:
    if is_file(payload):
        return True
    try:
        encode_payload(payload)
    except FileInValue:
        return True
    return False
