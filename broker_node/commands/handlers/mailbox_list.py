"""MAILBOX.LIST.{address}: list the messages of a mailbox without payloads, in the v1 dialect."""

from typing import Any, Final

import msgspec

from broker_node.base.dialect import PRIORITY_NAMES, Dialect
from broker_node.base.scans import Scan
from broker_node.commands.request import Request
from broker_node.mailbox.reading.snapshots import Snapshot
from mq9.common.base.clock import shown_ms
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import LISTED_MESSAGES_MAX, SCAN_ROW_BYTES
from mq9.errors import NotLoaded
from mq9.protocol.priority import NAMES

# The scan reads this many rows before other requests run.
_CHUNK: Final = internal_bound("commands.mailbox_list.chunk", 128)


def handle(request: Request) -> None:
    """Reply: `{mail_id, messages: [{msg_id, priority, ts, ts_ms, size}], more?}`, in id order.

    `msg_id` is a string, and `ts` is in seconds since 1970. The reply contains at most
    LISTED_MESSAGES_MAX messages, and `more` says that the mailbox has further ones.
    """
    partition = request.partition
    mailbox = request.mailbox()
    names = PRIORITY_NAMES if request.client.dialect is Dialect.V1 else NAMES

    def scan() -> Scan:
        snapshot = partition.reader.snapshots.open(mailbox)
        try:
            yield from list_messages(snapshot)
        finally:
            partition.reader.snapshots.close(snapshot)

    def list_messages(snapshot: Snapshot) -> Scan:
        messages: list[dict[str, Any]] = []
        body: dict[str, Any] = {"mail_id": request.address, "messages": messages}
        rows = 0
        for msg_id, tier, message, size in partition.reader.by_id(mailbox, 0, snapshot):
            rows += 1 + size // SCAN_ROW_BYTES
            if rows >= _CHUNK:
                yield rows
                rows = 0
            if isinstance(message, NotLoaded):
                yield message
                continue
            if message is None:
                continue
            if len(messages) == LISTED_MESSAGES_MAX:
                body["more"] = True
                break
            create_ms = shown_ms(partition.clock, message.create_ms)
            messages.append(
                {
                    "msg_id": str(msg_id),
                    "priority": names[tier],
                    "ts": create_ms // 1000,
                    "ts_ms": create_ms,
                    "size": len(message.payload),
                }
            )
        snapshot.check()
        request.respond(msgspec.json.encode(body))

    partition.run_scan(request, mailbox, scan())
