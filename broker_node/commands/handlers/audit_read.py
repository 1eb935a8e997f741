"""AUDIT.READ.{partition}: read the audit log. This command is not in the published protocol."""

from typing import Final

import msgspec

from broker_node.base.scans import Scan
from broker_node.commands.request import Request
from broker_node.mailbox.audit_log import AuditRecord, SlotAudit
from mq9.common.config.limits import AUDIT_EVENTS_PER_ROW, FETCH_BYTES_MAX
from mq9.errors import error
from mq9.protocol.replies import success
from mq9.protocol.requests import bounded, decode

_OFFSET_MAX: Final = 1 << 62
_ROWS_PER_EVENT: Final = 4  # Formatting an event takes as long as reading this many messages.


class AuditRead(msgspec.Struct, forbid_unknown_fields=True):
    """The body of AUDIT.READ."""

    offset: int | None = None  # The first event. By default, `since_ms` decides.
    since_ms: int | None = None  # The time of the first event. By default, it is the oldest one.
    limit: int | None = None


_decoder: Final = msgspec.json.Decoder(AuditRead)


def handle(request: Request) -> None:
    """Reply: `{error, partitions, events, next}`; pass `next` as `offset` to continue."""
    if request.owner_hash is not None:  # No grant has permitted the request: see gate.py.
        raise error(
            "FORBIDDEN",
            reason="the audit log can be read only with access control, or with the operator key",
        )
    audit, body = request.partition.audit, decode(_decoder, request.payload)
    if audit is None:
        raise error(
            "INVALID_REQUEST", reason="there is no audit log; --audit-retention-s turns it on"
        )
    audit_log = audit.logs[0 if request.partition.shard is None else request.slot]
    limit = bounded("limit", body.limit, AUDIT_EVENTS_PER_ROW, 1, AUDIT_EVENTS_PER_ROW)
    if body.offset is not None:
        # Only the first page is logged. Otherwise `mq9 audit --follow` would never reach the end.
        request.event = None
        offset = max(audit_log.first_offset, bounded("offset", body.offset, 0, 0, _OFFSET_MAX))
    else:
        offset = audit_log.offset_at(bounded("since_ms", body.since_ms, 0, 0, _OFFSET_MAX))
    scan = _read(request, audit_log, offset, limit)
    scans = request.partition.mailboxes.scans
    scans.run(request.client.id, scan, request.fail, request.account.name)


def _read(request: Request, audit_log: SlotAudit, offset: int, limit: int) -> Scan:
    """Read the events in steps, and reply with them."""
    records: list[AuditRecord] = []
    for record in audit_log.events(offset, limit, FETCH_BYTES_MAX // 4):
        records.append(record)
        yield _ROWS_PER_EVENT
        request.partition.check_open()
    # Each record is a JSON object, which gets its offset as the first field without being parsed.
    events = [
        msgspec.Raw(b'{"offset":%d,%b' % (record.offset, record.value[1:])) for record in records
    ]
    partitions = 1 if request.partition.shard is None else request.partition.mailboxes.slots
    next_offset = records[-1].offset + 1 if records else offset
    request.respond(success(partitions=partitions, events=events, next=next_offset))
