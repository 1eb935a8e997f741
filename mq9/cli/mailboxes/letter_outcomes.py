"""Finds out what has become of dead letters and quarantined messages, and who has acted on them."""

from collections.abc import Iterable
from itertools import batched
from typing import TYPE_CHECKING, Final

import msgspec

from mq9.errors import Mq9Error, NotFound, error

if TYPE_CHECKING:
    from mq9.client.client import Client
    from mq9.client.data.message import Message

_IDS_MAX: Final = 1000  # in one request


class LetterOutcome(msgspec.Struct, frozen=True):
    """An item of the reply to MSG.QUERY with `outcomes_of`."""

    msg_id: int
    stored: bool
    action: str = ""
    user: str = ""
    text: str = ""  # who has done what; empty if the broker does not know

    @property
    def may_be_by_parent(self) -> bool:
        """Whether the retry of a parent may have resumed the task of this letter, which is gone."""
        return self.action in ("", "returned") and not self.user

    @property
    def is_left_over(self) -> bool:
        """Whether a redrive has sent the letter back, and has ended before it could delete it."""
        return self.stored and bool(self.action)

    def as_error(self, cause: str = "") -> Mq9Error:
        """Return the error for an action that has not found this letter."""
        failure = error("MESSAGE_NOT_FOUND")
        if cause := cause or self.text:
            failure.text = f"{cause}, so this had no effect"
        return failure


async def outcomes_of(client: Client, address: str, msg_ids: Iterable[int]) -> list[LetterOutcome]:
    """Return the outcome of each of these letters, in the order of the ids."""
    outcomes: list[LetterOutcome] = []
    for batch in batched(sorted(msg_ids), _IDS_MAX, strict=False):
        # A leader of release 0.11 ignores `outcomes_of`, and replies with `limit` messages.
        fields = {"outcomes_of": batch, "limit": 1}
        reply = await client.command("MSG.QUERY", address, fields=fields)
        if "outcomes" in reply:
            outcomes += msgspec.convert(reply["outcomes"], list[LetterOutcome])
            continue
        for each in batch:
            is_stored = await message_with_id(client, address, each) is not None
            outcomes.append(LetterOutcome(each, is_stored))
    return outcomes


async def delete_or_explain(client: Client, address: str, msg_id: int) -> None:
    """Delete a message. If somebody has removed it first, the error says who has done what."""
    try:
        await client.delete(address, msg_id)
    except NotFound as failure:
        if failure.code != "MESSAGE_NOT_FOUND":
            raise
        [outcome] = await outcomes_of(client, address, [msg_id])
        raise outcome.as_error() from None


async def message_with_id(client: Client, address: str, msg_id: int) -> Message | None:
    """Return one stored message, or None. The broker seeks to its id."""
    if msg_id < 1:
        return None
    found = await client.query(address, from_id=msg_id, limit=1)
    return found[0] if found and found[0].msg_id == msg_id else None
