"""Carries the state of a graph from one task of a conversation to the next.

Each task has a thread of its own.

The items of the conversation are messages, and the elements of other long lists. Its state has all
other channels. A channel of a subgraph with `checkpointer=True` has the name `NAMESPACE|CHANNEL`.
"""

import hashlib
import heapq
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import msgspec
from langchain_core.messages import (
    AIMessage,
    BaseMessage,
    HumanMessage,
    ToolMessage,
    messages_from_dict,
)
from langchain_core.runnables import RunnableConfig
from langgraph.channels import EphemeralValue, UntrackedValue
from langgraph.checkpoint.base import (
    BaseCheckpointSaver,
    Checkpoint,
    CheckpointMetadata,
    empty_checkpoint,
)
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.types import TASKS
from langgraph.constants import END, START
from langgraph.pregel import Pregel
from langgraph.types import StateSnapshot

from mq9.integrations.durable.agent_run import AgentRun
from mq9.integrations.durable.turns import NO_RESULT, canonical, paired
from mq9.integrations.langgraph.checkpoints import (
    Encoded,
    TaskSaver,
    decode,
    encode,
    is_plain_message,
)
from mq9.integrations.langgraph.earlier_items import EarlierItems

MESSAGES: Final = "messages"  # the conversation in the state of most graphs
_PREFACE_ID: Final = "mq9-summary"
# a shorter list, such as a plan, outlasts the trimming of the turn that has written it
_STATE_LIST_CHARS_MAX: Final = 8000
_START: Final[CheckpointMetadata] = {"source": "fork", "step": -1, "parents": {}}

Item = dict[str, Any]


def item_of(serde: SerializerProtocol, value: Any) -> Item:
    """Convert a value to an item. A message stays readable JSON, unless that would change it."""
    if not isinstance(value, BaseMessage):
        return {"encoded": encode(serde, value)}
    with suppress(TypeError, ValueError):
        item: Item = msgspec.json.decode(
            canonical({name: each for name, each in value if each or name == "content"})
        )
        if _value_in(serde, item) == value:
            return item
    pairing = {
        name: getattr(value, name)
        for name in ("tool_calls", "tool_call_id")
        if hasattr(value, name)
    }
    return {"encoded": encode(serde, value), "type": value.type, **pairing}


def _value_in(serde: SerializerProtocol, item: Item) -> Any:
    if "encoded" in item:
        return decode(serde, item["encoded"])
    return messages_from_dict(
        [{"type": item["type"], "data": {name: item[name] for name in item.keys() - {"channel"}}}]
    )[0]


def upgrade(serde: SerializerProtocol, history: Encoded) -> tuple[list[Item], dict[str, Encoded]]:
    """Convert the history of release 0.6, which is the last checkpoint, to items and state."""
    lists, state = _divided(serde, decode(serde, history)["channel_values"])
    return [item for items in lists for item in items], state


def _divided(
    serde: SerializerProtocol, values: dict[str, Any]
) -> tuple[list[list[Item]], dict[str, Encoded]]:
    """The items of each list, and the state."""
    lists, state = [], {}
    for name, value in values.items():
        if (encoded := _state_form(serde, name, value)) is None:
            label = {} if name == MESSAGES else {"channel": name}
            lists.append(
                [
                    item_of(serde, each) | label
                    for each in value
                    if getattr(each, "id", "") != _PREFACE_ID
                ]
            )
        elif not name.endswith((TASKS, START, END)):
            state[name] = encoded
    return lists, state


def _state_form(serde: SerializerProtocol, name: str, value: Any) -> Encoded | None:
    """Return the encoded value of a channel, or None if it is stored as a list of items."""
    is_list = type(value) is list and not name.endswith("__")
    if is_list and (name == MESSAGES or any(isinstance(each, BaseMessage) for each in value)):
        return None
    encoded = encode(serde, value)
    return None if is_list and len(encoded) > _STATE_LIST_CHARS_MAX else encoded


def _repaired(items: list[Item]) -> list[Item]:
    return paired(
        items,
        lambda item: [
            call["id"]
            for call in (*item.get("tool_calls", ()), *item.get("invalid_tool_calls", ()))
            if call["id"]
        ],
        lambda item: [item["tool_call_id"]] if item.get("tool_call_id") else [],
        lambda item, call_id: {
            "type": "tool",
            "content": NO_RESULT,
            "tool_call_id": call_id,
            "id": f"{item.get('id')} {call_id}",
        },
    )


def _call_ids(item: Item) -> set[str]:
    return {call["id"] for call in item.get("tool_calls", ())}


@dataclass(slots=True)
class _Use:
    """A message with tool calls or a result in the state of the graph."""

    message: BaseMessage
    item: Item


def _is_tool_use(message: Any) -> bool:
    return isinstance(message, ToolMessage) or (
        isinstance(message, AIMessage) and bool(message.tool_calls)
    )


def _with_tool_use(uses: list[_Use], stored: list[Item]) -> list[Item]:
    """Merge the tool calls and results in the graph's state into the items that steps stored.

    The graph's versions replace the stored ones. Stored results that the graph lacks are kept.
    """
    others = _unmatched(uses, stored)
    of_graph = [each.item for each in uses]
    if not any("tool_calls" in item or "tool_call_id" in item for item in others):
        return [*others, *of_graph]
    calls = {each for item in of_graph for each in _call_ids(item)}
    results = {item["tool_call_id"] for item in of_graph if "tool_call_id" in item}
    others = [
        item
        for item in others
        if calls.isdisjoint(_call_ids(item)) and item.get("tool_call_id") not in results
    ]
    older = [item for item in others if item.get("tool_call_id") not in calls]
    newer = [item for item in others if item.get("tool_call_id") in calls]
    return [*older, *of_graph, *newer]


def _unmatched(uses: list[_Use], stored: list[Item]) -> list[Item]:
    """The stored items that the graph lacks.

    A use adopts an equal item, so that later supersteps only compare identities.
    """
    adopted, present = {id(each.item) for each in uses}, set(map(id, stored))
    others = [item for item in stored if id(item) not in adopted]
    by_id = {item.get("id"): item for item in others}
    for use in [each for each in uses if id(each.item) not in present]:
        if (item := by_id.get(use.item.get("id"))) == use.item:
            use.item = item
            adopted.add(id(item))
    return [item for item in others if id(item) not in adopted]


def without_lone_prompt(turn: list[Item]) -> list[Item]:
    """Return the turn if the model has called a tool in it, and otherwise no items.

    A prompt that the model has answered has passed the guardrails.
    """
    return turn if any(map(_call_ids, turn)) else []


class Thread:
    """The LangGraph thread of one task, which begins with the state of the conversation."""

    def __init__(self, run: AgentRun, serde: SerializerProtocol) -> None:
        self.earlier = EarlierItems()
        self._run, self._serde = run, serde
        self._state: dict[str, Encoded] = run.conversation.state or {}
        self._values = {name: decode(serde, each) for name, each in self._state.items()}
        lists: defaultdict[str, list[Item]] = defaultdict(list)
        for item in run.conversation.items:
            lists[item.get("channel", MESSAGES)].append(item)
        for name, stored in lists.items():
            items = _repaired(stored) if name == MESSAGES else stored
            self._values[name] = values = [_value_in(serde, item) for item in items]
            for item, value in zip(items, values, strict=True):
                encoded = encode(
                    serde, value, as_text=run.conversation.has_entries and is_plain_message(value)
                )
                self.earlier.add(name, hashlib.sha256(canonical(item)).hexdigest()[:12], encoded)
        if preface := run.conversation.preface:
            self._values[MESSAGES] = [
                HumanMessage(preface, id=_PREFACE_ID),
                *self._values.get(MESSAGES, ()),
            ]
        self._earlier_ids = {getattr(each, "id", None) for each in self._values.get(MESSAGES, ())}
        self._tool_use: dict[int, _Use] = {}  # by `id` of the message, which this keeps alive

    async def begin(self, saver: BaseCheckpointSaver[Any], config: RunnableConfig) -> None:
        """Give a new thread the state of the conversation.

        The root comes last, because it shows that all are stored.
        """
        if not self._values or await saver.aget_tuple(config) is not None:
            return
        checkpoints: defaultdict[str, Checkpoint] = defaultdict(empty_checkpoint)
        for name, value in self._values.items():
            namespace, _, channel = name.rpartition("|")
            checkpoints[namespace]["channel_values"][channel] = value
            checkpoints[namespace]["channel_versions"][channel] = saver.get_next_version(None, None)
        for namespace in sorted(checkpoints, reverse=True):
            await _put_whole(saver, _within(config, namespace), checkpoints[namespace], _START)

    async def on_values(self, graph: Pregel[Any, Any, Any, Any], values: Any) -> None:
        """Store the prompt, tool use and state after a superstep, to outlast a cancellation."""
        if isinstance(graph.output_channels, str) or not isinstance(values, dict):
            return
        messages = values.get(MESSAGES) if type(values.get(MESSAGES)) is list else None
        new = (messages or [])[len(self._values.get(MESSAGES, ())) :]
        # middleware can still redact it
        if not any(isinstance(each, AIMessage | ToolMessage) for each in new):
            await self._run.conversation.add(
                [item_of(self._serde, each) for each in new], key="prompt"
            )
        await self._keep_tool_use(messages or [])
        forms = {
            name: _state_form(self._serde, name, value)
            for name, value in _lasting(graph, values).items()
        }
        state = self._state | {name: each for name, each in forms.items() if each is not None}
        if state != self._state:
            self._state = state
            await self._run.conversation.set_state(state)

    async def _keep_tool_use(self, messages: list[Any]) -> None:
        """Store the tool calls and results of this turn as the graph's state has them.

        Middleware can hide, redact or reject a call, and a node can run tools without a ToolNode.
        """
        known, self._tool_use = self._tool_use, {}
        if messages:
            known.pop(id(messages[-1]), None)  # middleware edits the last one in place
        for position, message in enumerate(messages):
            if (key := id(message)) in known:
                self._tool_use[key] = known[key]
            elif _is_tool_use(message) and not self._is_earlier(message, position):
                self._tool_use[key] = _Use(message, item_of(self._serde, message))
        if self._tool_use:
            await self._run.conversation.revise(
                partial(_with_tool_use, list(self._tool_use.values()))
            )

    def _is_earlier(self, message: Any, position: int) -> bool:
        message_id = getattr(message, "id", None)
        return (
            message_id in self._earlier_ids
            if message_id
            else position < len(self._values.get(MESSAGES, ()))
        )

    def own_messages(self, messages: list[Any]) -> list[Any]:
        """Return the messages that belong to this turn."""
        return [
            each for position, each in enumerate(messages) if not self._is_earlier(each, position)
        ]

    async def end(
        self, graph: Pregel[Any, Any, Any, Any], config: RunnableConfig, snapshot: StateSnapshot
    ) -> None:
        saver = graph.checkpointer
        assert isinstance(saver, BaseCheckpointSaver), "the worker gives each graph one"
        stateful = [
            name
            for name, each in graph.get_subgraphs(recurse=True)
            if getattr(each, "checkpointer", None) is True
        ]
        values: dict[str, Any] = {}
        for namespace in (
            saver.lasting_namespaces() if isinstance(saver, TaskSaver) else ["", *stateful]
        ):
            checkpoint = await saver.aget(_within(config, namespace)) or empty_checkpoint()
            values |= {
                f"{namespace}|{name}".lstrip("|"): each
                for name, each in checkpoint["channel_values"].items()
            }
        if not isinstance(graph.output_channels, str):
            values |= _lasting(graph, snapshot.values)  # some channels store only their changes
        lists, state = _divided(self._serde, values)
        await self._run.end(lambda: self._merged(lists), state or None)

    def _merged(self, lists: list[list[Item]]) -> list[Item]:
        """Merge lists of items so that earlier items keep their order, and thus their turns."""
        if len(lists) == 1:
            return lists[0]
        earlier = self._run.conversation.items
        places = {canonical(item): index for index, item in reversed(list(enumerate(earlier)))}
        return list(heapq.merge(*lists, key=lambda item: places.get(canonical(item), len(earlier))))


def awaits_input(snapshot: StateSnapshot) -> bool:
    """Whether the thread has nothing but the state of earlier turns."""
    return snapshot.metadata is None or snapshot.metadata.items() >= _START.items()


def _lasting(graph: Pregel[Any, Any, Any, Any], values: dict[str, Any]) -> dict[str, Any]:
    names = values.keys() & graph.channels.keys()
    return {
        name: values[name]
        for name in names
        if not isinstance(graph.channels[name], EphemeralValue | UntrackedValue)
    }


def _within(config: RunnableConfig, namespace: str) -> RunnableConfig:
    return {
        "configurable": {
            "thread_id": config["configurable"]["thread_id"],
            "checkpoint_ns": namespace,
        }
    }


async def take_over_newer(
    saver: BaseCheckpointSaver[Any], mirror: BaseCheckpointSaver[Any], config: RunnableConfig
) -> None:
    """Copy the latest checkpoint of `mirror` to `saver`, if it is newer.

    The program may have called `update_state` on its own checkpointer while the task was waiting.
    """
    stored, mirrored = await saver.aget_tuple(config), await mirror.aget_tuple(config)
    if mirrored is not None and (
        stored is None or mirrored.checkpoint["id"] > stored.checkpoint["id"]
    ):
        await _put_whole(
            saver, mirrored.parent_config or config, mirrored.checkpoint, mirrored.metadata
        )


async def _put_whole(
    saver: BaseCheckpointSaver[Any],
    parent: RunnableConfig,
    checkpoint: Checkpoint,
    metadata: CheckpointMetadata,
) -> None:
    config: RunnableConfig = {"configurable": {"checkpoint_ns": "", **parent["configurable"]}}
    await saver.aput(config, checkpoint, metadata, checkpoint["channel_versions"])
