"""Reads stored messages with QUERY, page after page; see docs/design/clients.md#paging."""

from collections.abc import AsyncIterator, Iterable
from typing import TYPE_CHECKING, Final, NamedTuple, TypedDict

import msgspec

from mq9.client.data.message import Message
from mq9.client.data.wire import check_options, json_body, json_messages, listed_tags
from mq9.client.requests.agent_addresses import finds_agent
from mq9.common.config.limits import QUERY_MESSAGES_DEFAULT, QUERY_MESSAGES_MAX

if TYPE_CHECKING:
    from mq9.client.requests.commands import CommandClient


class QueryOptions(TypedDict, total=False):
    """The filters of a query, and the largest number of its messages."""

    key: str | None
    limit: int | None
    since: float | None
    tags: Iterable[str] | None
    from_id: int | None


class Query(NamedTuple):
    """The fields of a QUERY."""

    key: str | None = None
    limit: int | None = None
    since: float | None = None
    tags: list[str] | None = None
    from_id: int | None = None
    paged: bool | None = None
    end_id: int | None = None

    @classmethod
    def of(cls, options: QueryOptions) -> Query:
        check_options(options, QueryOptions)
        return cls(
            key=options.get("key"),
            limit=options.get("limit"),
            since=options.get("since"),
            tags=listed_tags(options.get("tags")) or None,
            from_id=options.get("from_id"),
        )


class Cursor(msgspec.Struct):
    """Where a page ends."""

    next: int | None = None  # the first id of the next page; None at the end of the mailbox
    last_msg_id: int = 0  # the newest id of the mailbox; only for a `paged` request
    end_id: int | None = None  # that of the request, or a later one if a key would be missing


_cursors: Final = msgspec.json.Decoder(Cursor)


async def first_messages(
    client: CommandClient, mail_address: str, query: Query, timeout_s: float | None
) -> list[Message]:
    """Read pages until the limit of the query is reached, or the mailbox ends."""
    limit = query.limit or QUERY_MESSAGES_DEFAULT
    messages: list[Message] = []
    while True:
        page, cursor = await _read_page(client, mail_address, query, timeout_s=timeout_s)
        messages += page
        if cursor.next is None or len(messages) >= limit:
            return messages
        query = query._replace(from_id=cursor.next, limit=limit - len(messages))


async def all_messages(
    client: CommandClient, mail_address: str, query: Query, timeout_s: float | None
) -> AsyncIterator[Message]:
    """Yield the matching messages, up to the one that is the newest at the first request."""
    pages = QueryPages(client, mail_address, query, timeout_s)
    messages = await pages.read()
    end_id = pages.cursor.last_msg_id
    count = 0
    while True:
        for message in messages:
            if message.msg_id > end_id:
                return
            yield message
            count += 1
            if count == query.limit:
                return
        if pages.cursor.next is None or pages.from_id > end_id:
            return
        messages = await pages.read(end_id)
        end_id = pages.cursor.end_id or end_id


class QueryPages:
    """The pages of a query. All matching messages before `from_id` have been read."""

    def __init__(
        self, client: CommandClient, mail_address: str, query: Query, timeout_s: float | None = None
    ) -> None:
        self._client = client
        self._address = mail_address
        limit = QUERY_MESSAGES_MAX if query.limit is None else query.limit
        self._query = query._replace(limit=limit, paged=True)
        self._timeout_s = timeout_s
        self.from_id = query.from_id or 1
        self.cursor = Cursor()  # of the last page

    async def read(self, end_id: int | None = None) -> list[Message]:
        """Return the next page, which can be empty, and move behind it.

        A loop that stops at `end_id` must pass it, to get the messages replaced since its start.
        """
        query = self._query._replace(from_id=self.from_id, end_id=end_id)
        messages, self.cursor = await _read_page(
            self._client, self._address, query, timeout_s=self._timeout_s
        )
        self.from_id = self.cursor.next or max(self.from_id, self.cursor.last_msg_id + 1)
        return messages


@finds_agent
async def _read_page(
    client: CommandClient, mail_address: str, query: Query, *, timeout_s: float | None
) -> tuple[list[Message], Cursor]:
    channel = client.channel
    messages, cursor = await channel.connection.call(
        channel.attempts(timeout_s),
        channel.subject("MSG.QUERY", mail_address),
        json_body({**query._asdict(), "encoding": "base64"}),
        lambda reply: (json_messages(reply), _cursors.decode(reply)),
    )
    return [channel.opened(mail_address, message) for message in messages], cursor
