"""The driver of the Python client, the reference for all others: calls the client as JSON lines on standard input say."""

import asyncio
import base64
import inspect
import json
import logging
import sys
from collections.abc import AsyncIterator
from contextlib import nullcontext
from dataclasses import asdict, dataclass, fields, is_dataclass
from datetime import UTC, datetime
from itertools import count
from operator import itemgetter
from pathlib import Path
from typing import Any

import msgspec

import mq9
from mq9.client.agents.agent import Agent
from mq9.client.consumers.inflight import InflightMessages, Returned
from mq9.client.consumers.leases import Lease
from mq9.client.requests.agent_key import own_key
from mq9.client.transport.retry import backoff_s
from mq9.protocol.agent_names import address_of, owner_token
from sdk.conformance.python_defaults import DEFAULTS
from sdk.conformance.python_forms import FormPrograms
from sdk.conformance.replay_scenarios import replay_scenario
from tests.support.real_time import block_for

OMITTED_IF_EMPTY = (
    "result_object",
    "warnings",
    "answers",
    "compensation",
    "answered",
    "approvers",
    "refusal",
    "events",
    "console_url",
)

objects: dict[str, Any] = {}  # the results of earlier calls, by their ids
loops: dict[str, AsyncIterator[Any]] = {}  # the loops over these objects
calls: dict[str, asyncio.Task[None]] = {}


@dataclass
class Booking:
    """The class of an answer for the `type` "booking"."""

    nights: int
    name: str = ""
    children: int = 0


def emit(**answer: Any) -> None:
    """Write one line."""
    sys.stdout.write(json.dumps(answer, default=to_json) + "\n")
    sys.stdout.flush()


def to_json(value: Any) -> Any:
    """A value that JSON cannot represent."""
    if isinstance(value, bytes):
        return {"$bytes": base64.b64encode(value).decode()}
    if isinstance(value, mq9.File):
        objects[handle := f"file{len(objects)}"] = value
        return {"$stored": {"name": value.name, "size": value.size, "handle": handle}}
    if isinstance(value, mq9.Health):
        shown = ("state", "is_connected", "server", "last_error", "reconnects")
        return {"$record": {name: getattr(value, name) for name in shown}}
    if isinstance(value, msgspec.Struct):
        names = (
            *value.__struct_fields__,
            *(name for name in ("has_ended", "text") if hasattr(value, name)),
        )
        record = {
            name: getattr(value, name)
            for name in names
            if name not in OMITTED_IF_EMPTY or getattr(value, name)
        }
    elif is_dataclass(value):
        record = {
            field.name: getattr(value, field.name)
            for field in fields(value)
            if not field.name.startswith("_")
        }
        del record["create_time"]  # of a message: only for programs of the published SDK
        record["mail_address"] = getattr(value, "mail_address", "")
    else:  # an object with methods
        names = ("id", "address", "index", "question")
        record = {
            name: getattr(value, name) for name in names if getattr(value, name, None) is not None
        }
    return {"$record": record}


def result(value: Any) -> Any:
    """The same for the subclasses of text, numbers and lists that the client returns."""
    if isinstance(value, mq9.Mailbox):
        names = ("send_address", "is_new", "ttl_s", "expires_at")
        return {
            "$record": {"address": str(value), **{name: getattr(value, name) for name in names}}
        }
    if isinstance(value, mq9.Receipt):
        names = ("duplicate", "delayed", "quarantined", "delay_id")
        return {"$record": {"msg_id": int(value), **{name: getattr(value, name) for name in names}}}
    if isinstance(value, mq9.Agents):
        return {"$record": {"agents": list(value), "total": value.total, "partial": value.partial}}
    return value


def argument(value: Any) -> Any:
    """The inverse, for the arguments of a call."""
    if "$bytes" in value:
        return base64.b64decode(value["$bytes"])
    if "$file" in value:
        return Path(value["$file"])
    if "$stored" in value:
        return objects[value["$stored"]["handle"]]
    if "$time" in value:
        return datetime.fromtimestamp(value["$time"], UTC)
    if "$number" in value:
        return float(value["$number"])
    return mq9.Capability(value.pop("$capability"), **value) if "$capability" in value else value


def error(failure: BaseException) -> dict[str, Any]:
    """An exception as the suite gets it."""
    answer: dict[str, Any] = {
        "kind": type(failure).__name__,
        "text": getattr(failure, "text", str(failure)),
    }
    if isinstance(failure, mq9.Mq9Error):
        answer |= {"code": failure.code, "retryable": failure.retryable}
        answer["kind"] = next(
            kind.__name__ for kind in type(failure).__mro__ if hasattr(mq9, kind.__name__)
        )
        answer["text"] += "".join(f"; {note}" for note in getattr(failure, "__notes__", ()))
    if isinstance(failure, mq9.Mq9Error) and failure.retry_after_s is not None:
        answer["retry_after_s"] = failure.retry_after_s
        answer["kind"] = answer["kind"].replace("RateLimited", "Forbidden")
    if candidates := getattr(failure, "candidates", ()):
        answer["candidates"] = candidates
    return answer


class Functions:
    """What a driver can do besides calling the client."""

    async def connect(self, servers: str | list[str] | None, **options: Any) -> mq9.Client:
        events: list[mq9.Health] = []
        if path := options.pop("token_function", None):
            options["token"] = Path(path).read_text
        if options.get("on_connection"):
            options["on_connection"] = events.append
        client = await mq9.connect(servers, **options)
        vars(client)["connection_events"] = events.copy  # a call of the driver
        return client

    def defaults(self) -> dict[str, Any]:
        return DEFAULTS

    def value(self, payload: bytes, headers: dict[str, str]) -> Any:
        """What a program gets for a payload with these headers."""
        return mq9.Message(1, payload, mq9.Priority.NORMAL, 0, headers=headers).value

    def replay_scenario(self, scenario: dict[str, Any]) -> list[list[list[str]]]:
        return replay_scenario(scenario)

    async def read_file(self, file: mq9.File) -> bytes:
        return await file.aread()

    def agent_address(self, name: str) -> str:
        """The address of the agent with this name."""
        return address_of(name)

    def owner_token(self, key: str, address: str) -> str:
        """The owner token of the mailbox of an agent with this key."""
        return owner_token(key, address)

    def agent_key(self) -> str:
        """The key of this program, without the option `key`."""
        return own_key()

    def hpke_open(
        self, secret: bytes, _point: bytes, info: bytes, aad: bytes, envelope: bytes
    ) -> bytes:
        """Open the first message of HPKE for the key pair (`secret`, `_point`). Only this function of the library takes `aad`."""
        from cryptography.hazmat.bindings._rust import openssl  # noqa: PLC0415  # most tests do not need it
        from cryptography.hazmat.primitives.asymmetric import ec  # noqa: PLC0415

        from mq9.client.data.keys import SUITE  # noqa: PLC0415

        key = ec.derive_private_key(int.from_bytes(secret), ec.SECP256R1())
        return openssl.hpke._decrypt_with_aad(SUITE, envelope, key, info=info, aad=aad)

    def backoff_s(self, steps: int, fraction: float) -> list[float]:
        """The pauses between attempts, if each random number is `fraction`."""
        pauses = backoff_s(lambda low, high: low + (high - low) * fraction)
        return [next(pauses) for _ in range(steps)]

    def inflight(self, limit: int, workers: int, events: list[list[Any]]) -> list[Any]:
        """Replay events on the state machine of a consumer, and return what it answers to each."""
        replay = InflightReplay(limit, workers)
        return [replay.apply(*event) for event in events]


class InflightReplay:
    """The state machine of a consumer, controlled by events: a name, the time, and the ids of messages."""

    def __init__(self, limit: int, workers: int) -> None:
        self.inflight = InflightMessages(limit, workers)
        self.messages: dict[int, mq9.Message] = {}

    def apply(self, name: str, now_s: float, msg_ids: list[int]) -> list[Any]:
        """The answer to one event, and how many messages the consumer would hold and fetch afterwards."""
        return [
            getattr(self, name)(now_s, *msg_ids),
            self.inflight.window,
            self.inflight.fetch_size(),
        ]

    def fetch(self, now_s: float, *msg_ids: int) -> list[int]:
        self.inflight.on_fetch_sent()
        lease = Lease("box", "g", 30, lambda *_: None)
        lease.begin(f"f{msg_ids}", now_s, 1)
        new = [mq9.Message(msg_id, b"", mq9.Priority.NORMAL, 0) for msg_id in msg_ids]
        self.messages.update((message.msg_id, message) for message in new)
        return [message.msg_id for message in self.inflight.add(new, lease, now_s)]

    def next(self, now_s: float) -> int | None:
        message = self.inflight.next(now_s)
        return None if message is None else message.msg_id

    def handled(self, now_s: float, msg_id: int) -> bool:
        return self.inflight.on_handled(self.messages[msg_id], now_s)

    def kept(self, now_s: float, msg_id: int) -> None:
        self.inflight.on_kept(msg_id, now_s)

    def returned(self, now_s: float, msg_id: int) -> str | None:
        return self.inflight.on_returned(msg_id, now_s)

    def lost(self, _: float, msg_id: int) -> bool:
        return self.inflight.on_lost(msg_id)

    def acknowledged(self, _: float) -> list[list[int]]:
        batches = [
            [message.msg_id for message in batch] for batch in self.inflight.pending_acks().values()
        ]
        self.inflight.on_acknowledged(msg_id for batch in batches for msg_id in batch)
        return sorted(map(sorted, batches))  # they have no order

    def stalled(self, now_s: float) -> list[Returned]:
        return self.inflight.stop_waiting(now_s)

    def cleared(self, _: float) -> list[Returned]:
        return sorted(self.inflight.clear_unfinished(), key=itemgetter(1))  # they have no order


def failure_of(
    text: str,
    state: str = "",
    delay_s: float | None = None,
    at: datetime | float | None = None,
    *,
    abrupt: bool = False,
) -> BaseException:
    """The exception with which a run ends."""
    if at is not None:
        return mq9.RetryLater(reason=text, at=at)
    if delay_s is not None:
        return mq9.RetryLater(delay_s, text)
    if abrupt:
        return SystemExit(text)
    return mq9.TaskFailed(text, state=state) if state else ValueError(text)


async def linger(request: dict[str, Any], run: str, requests: asyncio.Queue[dict[str, Any]]) -> Any:
    """The function ignores that it is stopped, and returns with the next request."""
    emit(id=request["id"], ok=None)
    while True:
        try:
            last = await requests.get()
        except asyncio.CancelledError:
            emit(event="stopped", on=run)
        else:
            emit(id=last["id"], ok=None)
            return last["args"][0]


class Runs:
    """Runs of the function of a worker: the suite says what each run does, and each of its branches and steps."""

    def __init__(self, worker: str, *, reads_snapshot: bool) -> None:
        self.worker = worker
        self.reads_snapshot = reads_snapshot
        self.numbers = count(1)
        self.branches: set[asyncio.Task[Any]] = set()

    async def __call__(self, value: Any, task: mq9.RunningTask) -> Any:
        snapshot = task.snapshot if self.reads_snapshot else None
        record = {"value": value, "snapshot": snapshot, "task": task.id, "message": task.message}
        return await self.act(self.announce("run", self.worker, record))

    def announce(self, event: str, on: str, record: dict[str, Any]) -> str:
        """Tell the suite that code has begun which it controls."""
        actor = f"{self.worker}.{next(self.numbers)}"
        objects[actor] = asyncio.Queue()
        emit(event=event, on=on, id=actor, ok={"$record": record})
        return actor

    async def try_step(self, label: str) -> Any:
        """A try of a step of `FormPrograms`."""
        record = {"name": label, "key": mq9.current_task().step_key}
        return await self.act(self.announce("try", self.worker, record))

    async def act(self, actor: str) -> Any:
        """Execute the requests for a run, a branch or a try of a step."""
        requests: asyncio.Queue[dict[str, Any]] = objects[actor]
        last: BaseException = AssertionError("no call of this run has failed")
        try:
            while True:
                request = await requests.get()
                if request["call"] == "linger":
                    return await linger(request, actor, requests)
                if request["call"] in ("finish", "fail", "rethrow"):
                    emit(id=request["id"], ok=None)
                    return outcome(request, last)
                try:
                    await self.call(request, actor)
                except Exception as failure:  # noqa: BLE001  # the suite gets it
                    last = failure
                    emit(id=request["id"], error=error(failure))
                except BaseException:
                    emit(id=request["id"], ok=None)  # a question or a wait ends the run
                    raise
        except asyncio.CancelledError:
            emit(event="stopped", on=actor)
            raise

    async def act_as_branch(self, names: list[str]) -> Any:
        """`names` has the actor, and then the scope if the branch has one."""
        actor, *scope = names
        with mq9.current_task().branch(*scope) if scope else nullcontext():
            return await self.act(actor)

    async def call(self, request: dict[str, Any], actor: str) -> None:
        task, name, arguments, options = (
            mq9.current_task(),
            request["id"],
            request["args"],
            request["options"],
        )
        if request["call"] == "block":
            block_for(arguments[0])  # the mistake that the suite tests
            emit(id=name, ok=None)
        elif request["call"] == "branch":
            objects[name] = asyncio.Queue()
            self.branches.add(branch := asyncio.create_task(self.act_as_branch([name, *arguments])))
            branch.add_done_callback(self.branches.remove)
            emit(id=name, ok={"$record": {}})
        elif request["call"] in ("step", "on_abort"):
            # in a list, because a captured text is an argument of the step
            event = ["try", actor] if request["call"] == "step" else ["cleanup", self.worker]

            async def try_once(*_: Any) -> Any:
                return await self.act(
                    self.announce(event[0], event[1], {"name": arguments[0], "key": task.step_key})
                )

            try_once.__qualname__ = arguments[0]  # steps with other names have other functions
            if "type" in options:
                options["type"] = int
            inputs = [options.pop("input")] if "input" in options else []
            emit(
                id=name,
                ok=await getattr(task, request["call"])(arguments[0], try_once, *inputs, **options),
            )
        elif request["call"] == "ask" and options.get("type") == "booking":
            booking = await task.ask(*arguments, **{**options, "type": Booking})
            emit(id=name, ok=asdict(booking))
        elif request["call"] == "race":
            emit(id=name, ok=await race(task, arguments))
        elif request["call"] in ("wait", "relay"):
            child = objects[arguments[0]]
            emit(
                id=name,
                ok=await (child.result() if request["call"] == "wait" else task.relay(child)),
            )
        else:
            await answer(request, task)


async def race(task: mq9.RunningTask, signals: list[str]) -> str:
    """The name of the signal that arrives first."""
    waits = {asyncio.ensure_future(task.wait_for(name)): name for name in signals}
    done, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    for loser in pending:
        loser.cancel()
    return next(name for wait, name in waits.items() if wait in done)


class ReplayCheck:
    """A replay check whose runs the suite controls."""

    def __init__(self, client: mq9.Client, address: str, runs: Runs) -> None:
        self._checking = asyncio.ensure_future(client.check_replay(address, runs))

    async def wait(self) -> list[dict[str, str]]:
        return [
            {"task": each.task, "problem": each.problem}
            for each in await self._checking
            if each.problem
        ]


def outcome(request: dict[str, Any], last: BaseException) -> Any:
    """Return or raise what `finish`, `fail` or `rethrow` says."""
    if request["call"] == "finish":
        return request["args"][0]
    is_grouped = request["options"].pop("grouped", False)
    failure = (
        last if request["call"] == "rethrow" else failure_of(*request["args"], **request["options"])
    )
    raise BaseExceptionGroup("branches", [failure]) if is_grouped else failure


def start_runs(request: dict[str, Any], target: Any) -> Any:
    """A worker, or a replay check."""
    runs = Runs(request["id"], reads_snapshot=request["options"].pop("reads_snapshot", True))
    if request["call"] == "replay_check":
        return ReplayCheck(target, request["args"][0], runs)
    function = FormPrograms(runs.try_step) if request["options"].pop("forms", False) else runs
    worker = target.work(*request["args"], function, **request["options"])
    worker.start()
    return worker


async def bulk_with_progress(
    client: mq9.Client, arguments: list[Any], options: dict[str, Any]
) -> Any:
    progress: list[int] = []
    value = to_json(
        await client.task_bulk(
            *arguments, on_progress=lambda each: progress.append(each.done), **options
        )
    )
    value["$record"]["progress"] = progress
    return value


async def answer(request: dict[str, Any], target: Any) -> None:
    """Execute a request on an object, and write the result."""
    name, call, arguments, options = (
        request["id"],
        request["call"],
        request["args"],
        request["options"],
    )
    if call == "next":
        value = await anext(loops.setdefault(request["on"], aiter(target)), None)
    elif call == "leave":
        value = await loops[request["on"]].aclose()  # type: ignore[attr-defined]  # these loops are generators
    elif call in ("read", "read_result"):
        value = await (target.open() if call == "read" else await target.open_result()).aread()
    elif call == "save" and isinstance(target, mq9.Message):
        value = None
        await target.save(*arguments)
    elif call == "file":
        value = target.message.file
    elif call in ("work", "replay_check"):
        value = start_runs(request, target)
    elif call == "task_bulk" and options.pop("on_progress", False):
        value = await bulk_with_progress(target, arguments, options)
    elif call == "agent":
        value = await target.agent(*arguments, **options).__aenter__()
    elif call == "close" and isinstance(target, Agent):
        value = None
        await target.__aexit__()
    else:
        value = getattr(target, call)  # also `value` of a message, which is a property
        if callable(value):
            value = value(*arguments, **options)
        if inspect.iscoroutine(value):
            value = await value
    objects[name] = value
    emit(id=name, ok=result(value))


async def execute(request: dict[str, Any]) -> None:
    """Execute a request, and write the result or the error."""
    target = objects[request["on"]] if request["on"] else Functions()
    if isinstance(target, asyncio.Queue):
        target.put_nowait(request)
        return
    try:
        await answer(request, target)
    except (Exception, asyncio.CancelledError) as failure:  # noqa: BLE001  # the suite gets it
        emit(id=request["id"], error=error(failure))
    finally:
        calls.pop(request["id"], None)


async def main() -> None:
    """Read requests until the input ends."""
    reader = asyncio.StreamReader(limit=1 << 26)
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    while line := await reader.readline():
        request = json.loads(line, object_hook=argument)
        if "cancel" in request:
            if request["cancel"] in calls:
                calls[request["cancel"]].cancel()
        else:
            calls[request["id"]] = asyncio.create_task(execute(request))


if __name__ == "__main__":
    logging.basicConfig()
    asyncio.run(main())
