"""Moves the state of a graph between threads and checkpointers. Each task of a conversation has a thread of its own."""

from __future__ import annotations

from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver, Checkpoint, CheckpointMetadata
from langgraph.pregel import Pregel
from langgraph.types import StateSnapshot

from mq9.integrations.langgraph.checkpoints import Encoded, decode, encode


async def history_of(graph: Pregel[Any, Any, Any, Any], state: StateSnapshot) -> Encoded:
    """The last checkpoint of a task. Some channels store only their changes, so it gets the complete values."""
    saver = _saver_of(graph)
    checkpoint = await saver.aget(state.config)
    assert checkpoint is not None, "the state was read from it"
    values = {name: value for name, value in state.values.items() if name in checkpoint["channel_versions"]}
    return encode(saver.serde, {**checkpoint, "channel_values": checkpoint["channel_values"] | values})


async def begin_thread(graph: Pregel[Any, Any, Any, Any], config: RunnableConfig, history: Encoded | None) -> str | None:
    """Give a new thread the result of `history_of`. Returns the id of this checkpoint, behind which the task begins."""
    if history is None:
        return None
    saver = _saver_of(graph)
    checkpoint: Checkpoint = decode(saver.serde, history)
    if await saver.aget_tuple(config) is None:
        await _put_whole(saver, config, checkpoint, {"source": "fork", "step": -1, "parents": {}})
    return checkpoint["id"]


async def take_over_newer(saver: BaseCheckpointSaver[Any], mirror: BaseCheckpointSaver[Any], config: RunnableConfig) -> None:
    """The program may have called `update_state` on its own checkpointer while the task has waited."""
    stored, mirrored = await saver.aget_tuple(config), await mirror.aget_tuple(config)
    if mirrored is not None and (stored is None or mirrored.checkpoint["id"] > stored.checkpoint["id"]):
        await _put_whole(saver, mirrored.parent_config or config, mirrored.checkpoint, mirrored.metadata)


async def _put_whole(
    saver: BaseCheckpointSaver[Any], parent: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata
) -> None:
    config: RunnableConfig = {"configurable": {"checkpoint_ns": "", **parent["configurable"]}}
    await saver.aput(config, checkpoint, metadata, checkpoint["channel_versions"])


def _saver_of(graph: Pregel[Any, Any, Any, Any]) -> BaseCheckpointSaver[Any]:
    assert isinstance(graph.checkpointer, BaseCheckpointSaver), "the worker gives each graph one"
    return graph.checkpointer
