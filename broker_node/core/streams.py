"""What the core exports only to JetStream.

JetStream writes and reads the rows of its messages itself, with the loops in C.
"""

from broker_node.base.loops import (
    PLAIN_RECORD_BYTES,
    Parts,
    delivery_parts,
    pack_stream_rows,
    pack_summaries,
    read_acks,
    read_messages,
    read_summaries,
    settle_messages,
    stage_messages,
    stream_messages,
)
from broker_node.base.subjects import JS_API_PREFIX, JS_FLOW_PREFIX, JS_REQUESTS
from broker_node.mailbox.idempotency import NewIds
from broker_node.mailbox.model import HIDDEN_STREAM, MessageRef
from broker_node.mailbox.reading.reader import MessageReader
from broker_node.mailbox.writing.writer import ROWS_MAX
from broker_node.partitions.disk_move import DiskMove
from broker_node.storage.commit import Commit
from broker_node.storage.layout import mailbox_key, purged_key
from broker_node.storage.purged import PURGED, read_purged
from broker_node.storage.records import pack_message

__all__ = [  # noqa: RUF022  # several in a line
    "Commit", "JS_API_PREFIX", "JS_FLOW_PREFIX", "JS_REQUESTS", "MessageReader", "MessageRef",
    "NewIds", "PLAIN_RECORD_BYTES", "PURGED", "Parts", "HIDDEN_STREAM", "ROWS_MAX",
    "delivery_parts", "mailbox_key", "pack_summaries", "pack_message", "pack_stream_rows", "purged_key",
    "read_acks", "read_summaries", "read_messages", "read_purged", "settle_messages", "stage_messages",
    "stream_messages", "DiskMove",
]  # fmt: skip
