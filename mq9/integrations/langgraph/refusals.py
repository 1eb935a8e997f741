"""Makes refusals false again after a checkpoint. No IO.

A node gets the answer "no" as a text that is false in a condition. A checkpointer stores only the
text, so a later node, or the same node after its next `interrupt`, would take it for a yes. The
checkpointer can belong to the application, so its contents get no marks. Instead, a value that is
read from it becomes false if it equals a refusal that this task has given to the graph.
"""

from typing import Any

from langgraph.checkpoint.base import CheckpointTuple

from mq9.adapters import false_if_refusal


def with_refusals(saved: CheckpointTuple, refusals: list[Any]) -> CheckpointTuple:
    """A copy of the checkpoint in whose state and pending writes these refusals are false."""
    checkpoint = saved.checkpoint.copy()
    checkpoint["channel_values"] = {
        channel: _restored(value, refusals)
        for channel, value in checkpoint["channel_values"].items()
    }
    writes = [
        (task_id, channel, _restored(value, refusals))
        for task_id, channel, value in saved.pending_writes or ()
    ]
    return saved._replace(checkpoint=checkpoint, pending_writes=writes)


def _restored(value: Any, refusals: list[Any]) -> Any:
    if type(value) in (str, dict) and value in refusals:
        return false_if_refusal(value)
    if type(value) is list:
        return [_restored(each, refusals) for each in value]
    if type(value) is dict:
        return {key: _restored(each, refusals) for key, each in value.items()}
    return value
