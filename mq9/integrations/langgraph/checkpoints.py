"""A checkpointer that stores each change as a row of the running task.

A later run reads the rows, and has the same state.

{"put": PLACE, "parent", "checkpoint", "metadata", "values": [[channel, version, VALUE]]}
{"writes": PLACE, "task", "path", "values": [[index, channel, VALUE]]}
{"delete": thread}

PLACE is the thread, the namespace and the id of a checkpoint. A list, such as the messages, grows
from one checkpoint to the next. So its VALUE has only the new items, and the number of those that
it keeps from the previous version. In each list, a reference of earlier_items.py stands for items
of the conversation.
"""

import asyncio
import base64
import copy
import secrets
from collections.abc import AsyncIterator, Coroutine, Iterator, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple, Self

from langchain_core.messages import BaseMessage
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_id,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.base import SerializerProtocol

from mq9 import RunningTask
from mq9.adapters import GRAPH, KeyedSteps, running_loop
from mq9.common.files import exact_json
from mq9.errors import error
from mq9.integrations.langgraph.earlier_items import EarlierItems

TASK_PREFIX: Final = "mq9 "  # of the task of LangGraph in which a tool runs

Change = dict[str, Any]
Encoded = str  # the name of a format, and then a space and base64, or a newline and escaped text


class _Place(NamedTuple):
    thread: str
    namespace: str
    id: str

    @classmethod
    def of(cls, config: RunnableConfig, checkpoint_id: str | None = None) -> Self:
        fields = config["configurable"]
        return cls(
            str(fields["thread_id"]),
            fields.get("checkpoint_ns", ""),
            checkpoint_id or get_checkpoint_id(config) or "",
        )

    @property
    def config(self) -> RunnableConfig:
        return {
            "configurable": {
                "thread_id": self.thread,
                "checkpoint_ns": self.namespace,
                "checkpoint_id": self.id,
            }
        }


class _Write(NamedTuple):
    """A pending write. LangGraph applies writes in the order of the first three fields."""

    path: str
    task: str
    position: int
    channel: str
    value: Any


class _Thread:
    """The checkpoints of one thread and namespace."""

    def __init__(self) -> None:
        self.checkpoints: dict[str, Change] = {}  # by id
        self.values: dict[tuple[str, Any], Encoded | list[Encoded]] = {}  # by channel and version
        self.lists: dict[str, list[Encoded]] = {}  # by channel: the one that was stored last
        # by id, and then by task and index
        self.writes: dict[str, dict[tuple[str, int], _Write]] = {}


class TaskSaver(BaseCheckpointSaver[str]):
    """A checkpointer that stores its checkpoints in a task, with which they are deleted.

    Create it with `await TaskSaver.open(task)`.

    `mirror` also gets each checkpoint, so that a program can read it there.
    """

    def __init__(self, steps: KeyedSteps, mirror: BaseCheckpointSaver[Any] | None = None) -> None:
        super().__init__(serde=mirror.serde if mirror is not None else None)
        self.earlier = EarlierItems()
        self.has_text = False  # for messages and versions, instead of base64
        self._steps, self._mirror = steps, mirror
        self._threads: dict[tuple[str, str], _Thread] = {}
        self._messages: dict[str, tuple[Any, Encoded]] = {}  # by id, with a copy of the fields
        self._lock = asyncio.Lock()  # the rows must have the order of the changes

    @classmethod
    async def open(
        cls,
        task: RunningTask,
        mirror: BaseCheckpointSaver[Any] | None = None,
        *,
        owners: tuple[str, ...] = ("",),
    ) -> Self:
        """Read the checkpoints of earlier runs. `owners` keep the graphs of a task apart."""
        saver = cls(KeyedSteps(task), mirror)
        saver._steps.owners = owners
        for change in await saver._steps.checkpoints(GRAPH):
            saver._apply(change)
        return saver

    # --- Changes ----------------------------------------------------------------------------------

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        place, values = _Place.of(config, checkpoint["id"]), checkpoint["channel_values"]
        change: Change = {
            "put": list(place),
            "parent": get_checkpoint_id(config),
            "checkpoint": encode(
                self.serde, {**checkpoint, "channel_values": {}}, as_text=self.has_text
            ),
            "metadata": self._encode(get_checkpoint_metadata(config, metadata)),
        }
        encoded = {
            channel: self._encode_value(values[channel])
            for channel in new_versions
            if channel in values
        }
        async with self._lock:
            lists = self._thread(place).lists
            change["values"] = [
                [name, new_versions[name], _difference(lists.get(name, []), each)]
                for name, each in encoded.items()
            ]
            await self._store(change)
        if self._mirror is not None:
            await self._mirror.aput(config, checkpoint, metadata, new_versions)
        return place.config

    async def aput_writes(
        self,
        config: RunnableConfig,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str = "",
    ) -> None:
        values = [
            [WRITES_IDX_MAP.get(name, index), name, self._encode_value(value)]
            for index, (name, value) in enumerate(writes)
        ]
        async with self._lock:
            await self._store(
                {
                    "writes": list(_Place.of(config)),
                    "task": task_id,
                    "path": task_path,
                    "values": values,
                }
            )
        if self._mirror is not None:
            await self._mirror.aput_writes(config, writes, task_id, task_path)

    async def adelete_thread(self, thread_id: str) -> None:
        async with self._lock:
            await self._store({"delete": str(thread_id)})

    async def _store(self, change: Change) -> None:
        """Apply a change, and store it as a row.

        The change applies first, because its row is also stored if the caller is cancelled.
        """
        self._apply(change)
        await self._steps.add_checkpoint(GRAPH, change)

    def _apply(self, change: Change) -> None:
        if "put" in change:
            place = _Place(*change["put"])
            thread = self._thread(place)
            thread.checkpoints[place.id] = change
            for channel, version, value in change["values"]:
                if is_list := isinstance(value, dict) and "keep" in value:
                    thread.lists[channel] = (
                        thread.lists.get(channel, [])[: value["keep"]] + value["add"]
                    )
                thread.values[channel, version] = thread.lists[channel] if is_list else value
        elif "writes" in change:
            place = _Place(*change["writes"])
            writes = self._thread(place).writes.setdefault(place.id, {})
            for index, channel, value in change["values"]:
                # only errors, interrupts and answers are replaced
                if index < 0 or (change["task"], index) not in writes:
                    writes[change["task"], index] = _Write(
                        change["path"], change["task"], index, channel, value
                    )
        else:
            for key in [key for key in self._threads if key[0] == change["delete"]]:
                del self._threads[key]

    def _thread(self, place: _Place) -> _Thread:
        namespace = place.namespace
        # a subagent with `checkpointer=True` keeps its state from one call of its tool to the next
        if ":" not in namespace:
            namespace = "|".join(
                each for each in namespace.split("|") if not each.startswith(TASK_PREFIX)
            )
        return self._threads.setdefault((place.thread, namespace), _Thread())

    def lasting_namespaces(self) -> Sequence[str]:
        """Return the namespaces that do not belong to a single run of a node."""
        return [namespace for _, namespace in self._threads if ":" not in namespace]

    # --- Reading ----------------------------------------------------------------------------------

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        place = _Place.of(config)
        checkpoints = self._thread(place).checkpoints
        place = place._replace(id=place.id or max(checkpoints, default=""))
        return self._read(place) if place.id in checkpoints else None

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,  # noqa: A002  # the interface of LangGraph
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        fields = config["configurable"] if config else {}
        wanted = (fields.get("thread_id"), fields.get("checkpoint_ns"), fields.get("checkpoint_id"))
        before_id = get_checkpoint_id(before) if before else None
        places = [
            _Place(*key, each)
            for key, thread in self._threads.items()
            for each in thread.checkpoints
        ]
        places = [
            place
            for place in places
            if all(each in (None, own) for each, own in zip(wanted, place, strict=True))
        ]
        places.sort(key=lambda place: place.id, reverse=True)
        found = (self._read(place) for place in places if before_id is None or place.id < before_id)
        return islice((each for each in found if _has_fields(each.metadata, filter or {})), limit)

    def _read(self, place: _Place) -> CheckpointTuple:
        thread = self._thread(place)
        stored = thread.checkpoints[place.id]
        checkpoint = self._decode(stored["checkpoint"])
        versions = [
            each for each in checkpoint["channel_versions"].items() if each in thread.values
        ]
        checkpoint["channel_values"] = {
            channel: self._decode_value(thread.values[channel, version])
            for channel, version in versions
        }
        writes = sorted(thread.writes.get(place.id, {}).values())
        return CheckpointTuple(
            config=place.config,
            checkpoint=checkpoint,
            metadata=self._decode(stored["metadata"]),
            parent_config=place._replace(id=stored["parent"]).config if stored["parent"] else None,
            pending_writes=[
                (each.task, each.channel, self._decode_value(each.value)) for each in writes
            ],
        )

    def get_next_version(self, current: str | float | None, channel: None) -> str:
        """Return the next channel version. A random suffix keeps two branches of a thread apart."""
        return f"{int(str(current or 0).partition('.')[0]) + 1:032}.{secrets.token_hex(4)}"

    # --- The same for other callers ---------------------------------------------------------------

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return self.get_tuple(config)

    async def alist(
        self, config: RunnableConfig | None, **filters: Any
    ) -> AsyncIterator[CheckpointTuple]:
        for each in self.list(config, **filters):
            yield each

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        return self._wait(self.aput(config, checkpoint, metadata, new_versions))

    def put_writes(
        self,
        config: RunnableConfig,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str = "",
    ) -> None:
        self._wait(self.aput_writes(config, writes, task_id, task_path))

    def delete_thread(self, thread_id: str) -> None:
        self._wait(self.adelete_thread(thread_id))

    def _wait[Result](self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine on the worker's loop and block, for a subgraph that a sync node calls."""
        if running_loop() is self._steps.loop:
            work.close()
            raise error(
                "INVALID_REQUEST",
                reason="a function with `async` must call its graph with `ainvoke`",
            )
        return asyncio.run_coroutine_threadsafe(work, self._steps.loop).result()

    # --- Values -----------------------------------------------------------------------------------

    def _encode(self, value: Any) -> Encoded:
        """Encode a value, reusing the encoding of an unchanged message.

        Each checkpoint contains all messages. Comparing one with a copy is far cheaper than
        encoding it, and also detects a change in place.
        """
        # `isinstance` and `getattr` would run Python code of Pydantic
        if BaseMessage not in type(value).__mro__:
            return encode(self.serde, value)
        own, extra = value.__dict__, value.__pydantic_extra__
        if (
            not own.get("id")
            or own.get("artifact") is not None
            or (extra and extra.get("artifact") is not None)
        ):
            return encode(self.serde, value)
        fields = (type(value), own, extra)
        if (known := self._messages.get(own["id"])) is None or known[0] != fields:
            known = self._messages[own["id"]] = (
                copy.deepcopy(fields),
                encode(self.serde, value, as_text=self.has_text),
            )
        return known[1]

    def _decode(self, text: Encoded) -> Any:
        return decode(self.serde, text)

    def _encode_value(self, value: Any) -> Any:
        if type(value) is list:
            return self.earlier.shortened(list(map(self._encode, value)))
        if self.earlier and type(value) is dict and "messages" in value:  # the input of a subgraph
            return {
                "fields": [
                    [self._encode(name), self._encode_value(each)] for name, each in value.items()
                ]
            }
        return self._encode(value)

    def _decode_value(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {self._decode(name): self._decode_value(each) for name, each in value["fields"]}
        return (
            self._decode(value)
            if isinstance(value, str)
            else [self._decode(item) for item in self.earlier.expanded(value)]
        )


def is_plain_message(value: Any) -> bool:
    """Whether a saver with `has_text` stores the value as text.

    Such a message has an id, and only what a model can read.
    """
    return (
        isinstance(value, BaseMessage)
        and bool(value.id)
        and getattr(value, "artifact", None) is None
    )


def encode(serde: SerializerProtocol, value: Any, *, as_text: bool = False) -> Encoded:
    """Any value of a graph as a string.

    `as_text` keeps its texts as they are, so the broker can pack their repetitions.
    """
    kind, data = serde.dumps_typed(exact_json.with_plain_floats(value))
    if as_text:
        text = data.replace(b"\\", b"\\\\").decode("utf-8", "backslashreplace")
        if len(text) < 2 * len(data):  # otherwise it is binary or encrypted
            return f"{kind}\n{text}"
    return f"{kind} {base64.b64encode(data).decode()}"


def decode(serde: SerializerProtocol, text: Encoded) -> Any:
    """Decode a value of a graph: the inverse of `encode`."""
    kind, is_text, escaped = text.partition("\n")
    if is_text:
        return serde.loads_typed(
            (kind, escaped.encode().decode("unicode_escape").encode("latin-1"))
        )
    kind, _, data = text.rpartition(" ")
    return serde.loads_typed((kind, base64.b64decode(data)))


def _difference(previous: list[Encoded], value: Any) -> Any:
    if not isinstance(value, list):
        return value
    if value[: len(previous)] == previous:
        return {"keep": len(previous), "add": value[len(previous) :]}
    pairs = enumerate(zip(previous, value, strict=False))
    keep = next(
        (index for index, (old, new) in pairs if old != new), min(len(previous), len(value))
    )
    return {"keep": keep, "add": value[keep:]}


def _has_fields(metadata: CheckpointMetadata, fields: dict[str, Any]) -> bool:
    return all(metadata.get(name) == value for name, value in fields.items())
