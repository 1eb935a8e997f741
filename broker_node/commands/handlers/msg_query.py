"""MSG.QUERY.{address}: read messages without a lease and without changing a group."""

from collections.abc import Generator

from broker_node.base.scans import Scan
from broker_node.commands.letter_outcomes import reply_with_outcomes
from broker_node.commands.message_lists import MessageList
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.reader import Query, has_tags
from broker_node.mailbox.reading.snapshots import Snapshot
from broker_node.partitions.partition import Partition
from mq9.common.base.clock import stored_ms
from mq9.common.config.limits import QUERY_MESSAGES_DEFAULT, QUERY_MESSAGES_MAX
from mq9.errors import NotLoaded
from mq9.protocol.message import Fetched
from mq9.protocol.replies import query_encoding, success
from mq9.protocol.requests import (
    QueryRequest,
    bounded,
    decode,
    milliseconds_since,
    none_if_unset,
    query_decoder,
    tag_list,
)


def handle(request: Request) -> None:
    """Reply: `{error, messages, next?, last_msg_id?, end_id?}` in id order. All filters match.

    `next` is the `from_id` of the next page, if the search has stopped before the mailbox's end.
    """
    body = decode(query_decoder, request.payload)
    partition = request.partition
    mailbox = request.mailbox()
    if isinstance(body.outcomes_of, list):
        partition.run_scan(request, mailbox, reply_with_outcomes(request, body.outcomes_of))
        return
    encoding = query_encoding(
        body, request.payload, request.client.name, partition.settings.encoding
    )
    partition.mailboxes.counters.queries += 1

    end_id = bounded("end_id", none_if_unset(body.end_id), 0, 0, 1 << 63)
    snapshots = partition.reader.snapshots

    def scan() -> Scan:
        messages: list[Fetched] = []
        last_id = mailbox.visible_id
        snapshot = snapshots.resume(mailbox, end_id) if end_id else snapshots.open(mailbox)
        has_next = False
        try:
            read_id = yield from _find(partition, mailbox, body, snapshot, messages)
            has_next = read_id < snapshot.end_id
        finally:
            if has_next and body.paged is True:
                snapshots.park(mailbox, snapshot)
            else:
                snapshots.close(snapshot)
        if request.event is not None:
            request.event.set_messages(messages)
        listed = MessageList(partition.clock, encoding)
        yield from listed.encode(messages)
        fields: dict[str, object] = {"messages": listed.parts}
        if has_next:
            fields["next"] = read_id + 1
        if body.paged is True:
            fields["last_msg_id"] = last_id
        if end_id:
            fields["end_id"] = snapshot.end_id
        request.respond(success(**fields))

    partition.run_scan(request, mailbox, scan())


def _find(
    partition: Partition,
    mailbox: Mailbox,
    body: QueryRequest,
    snapshot: Snapshot,
    messages: list[Fetched],
) -> Generator[int | NotLoaded, None, int]:
    """Append the matching messages to `messages`. Returns the last id that was searched."""
    tags = tag_list(none_if_unset(body.tags))
    limit = bounded(
        "limit", none_if_unset(body.limit), QUERY_MESSAGES_DEFAULT, 1, QUERY_MESSAGES_MAX
    )
    since = none_if_unset(body.since)
    since_ms = stored_ms(partition.clock, milliseconds_since(since)) if since is not None else 0
    from_id = bounded("from_id", none_if_unset(body.from_id), 1, 0, 1 << 63)
    key = none_if_unset(body.key)
    if not key:
        first_id = partition.reader.first_id_at(mailbox, since_ms) if since_ms else 1
        first_id = snapshot.first_id_at(since_ms, from_id - 1, first_id)
        query = Query(tags, max(from_id, first_id) - 1, limit)
        return (yield from partition.reader.query_in(mailbox, snapshot, query, messages))

    # A mailbox has at most one message for each key, so this needs no search.
    newest = partition.writer.committed_for_key(mailbox, key.encode())
    if newest is None:
        return mailbox.visible_id
    row = newest.row
    message = partition.reader.read_committed(
        mailbox, row.tier, row.msg_id, partition.clock.wall_ms()
    )
    if message is None:
        return mailbox.visible_id
    is_in_range = row.msg_id >= from_id and message.create_ms >= since_ms
    if is_in_range and has_tags(message, tags):
        messages.append(Fetched(row.tier, row.msg_id, message, 0))
    return mailbox.visible_id
