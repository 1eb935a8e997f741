"""Tells a repeated submit from one that reuses a msg_id for another input.

The second one must not get the first task, because its caller would take that result for its own.
The digest of the first input is in the row of the msg_id (labels.py), so it outlasts the input, a
corrected input and the task itself. See docs/design/tasks.md#input-digests.
"""

from broker_node.mailbox.tasks.labels import Identity, is_chosen
from mq9.common.config.features import INPUT_DIGESTS
from mq9.errors import Mq9Error, error
from mq9.protocol.headers import values
from mq9.protocol.input_digest import (
    DIGEST_BYTES,
    DIGEST_HEADER,
    are_different,
    input_digest,
    read_digests,
)
from mq9.protocol.options import SendOptions


def digests_of(idempotency_id: bytes, header: bytes, payload: bytes, feature_level: int) -> bytes:
    """Return the joined digests of a new task's input; empty if it is not compared.

    The digests of the sender come first. Only the sender can read a sealed input, and only a
    gateway knows which parts of its payload differ between two tries.
    """
    if feature_level < INPUT_DIGESTS or not is_chosen(idempotency_id):
        return b""
    found = values(header, DIGEST_HEADER, "mq9-type", "mq9-sealed", "mq9-object", "mq9-files")
    try:
        given = read_digests(found.get(DIGEST_HEADER.encode(), b""))
    except ValueError:  # An earlier release has admitted the message, and not checked this header.
        given = b""
    if given or b"mq9-sealed" in found:
        return given
    kind = found.get(b"mq9-type", b"").decode(errors="replace")
    has_references = b"mq9-object" in found or b"mq9-files" in found
    return input_digest(payload, kind, has_references=has_references)[:DIGEST_BYTES]


def refusal_of_reuse(holder: Identity, options: SendOptions) -> Mq9Error | None:
    """Return MSG_ID_REUSED if a SEND has the id of this task, but another input.

    A SEND with a signal wants the task that exists, and its input is only for a new one.
    """
    wants_existing = options.uses_existing or options.signal
    if wants_existing or not are_different(holder.input_digests, options.input_digests):
        return None
    return reuse_error("task", holder.task)


def reuse_error(field: str, first_id: bytes) -> Mq9Error:
    """Return MSG_ID_REUSED. `field` is `task` or `group`, and has this id in the reply."""
    noun = "task" if field == "task" else "task group"
    failure = error("MSG_ID_REUSED", what=f"{noun} {first_id.decode()}")
    failure.fields[field] = first_id.decode()
    return failure
