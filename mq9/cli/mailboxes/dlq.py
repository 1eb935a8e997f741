"""`mq9 dlq`: shows messages that failed too often, and returns them to their mailboxes.

A *dead letter* is a message whose header `mq9-dead-letter-from` names its *origin*. The commands
select letters with QUERY, which changes nothing. `redrive.py` returns the selected ones.
"""

import asyncio
import json
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final

import click

from mq9.cli.common import output
from mq9.cli.common.bulk import Bulk
from mq9.cli.common.command import MailboxSession, command
from mq9.cli.common.mailbox_search import mailboxes_having
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.cli.mailboxes.letter_outcomes import LetterOutcome, message_with_id, outcomes_of
from mq9.common.config.limits import RECONNECT_S, UNACKED_PER_GROUP_MAX
from mq9.errors import Forbidden, NotFound, RequestError
from mq9.errors import error as make_error  # `error` is an option
from mq9.protocol.address import own_letters_address

if TYPE_CHECKING:
    from mq9.cli.mailboxes.redrive import Redrive
    from mq9.client.client import Client
    from mq9.client.data.message import Message

app = Verbs(help="Inspect dead letters, and redrive them to their mailboxes.")

PREFIX: Final = "mq9-dead-letter-"
_BLOCKED: Final = (
    f"a redrive can skip {UNACKED_PER_GROUP_MAX} other dead letters; redrive or delete older ones"
)
_TAKEN: Final = "another redrive has taken it"
_LEASE_WAIT_S: Final = RECONNECT_S + 3  # for the leases of a redrive that has crashed
_RETRY_S: Final = 1.0

Address = Annotated[str, argument("Mailbox, dead-letter mailbox or agent.")]
Source = Annotated[
    str | None, option("--from", metavar="ADDRESS", help="Only messages from this mailbox.")
]
Error = Annotated[
    str | None,
    option("--error", metavar="TEXT", help="Only messages whose last error contains this text."),
]


async def _origins(session: MailboxSession, client: Client, source: str | None) -> set[str] | None:
    """Return the addresses by which a dead letter can name the mailbox `source` as its origin.

    In a tenant without `prefix=always`, the header contains the full address.
    """
    if source is None:
        return None
    address = source.partition("~")[0]
    if not session.tenant:
        return {address}
    full_address = f"{session.tenant}.{address}"
    with suppress(NotFound):
        resolved = await client.command("AGENT.RESOLVE", fields={"name": full_address})
        # Within the tenant, this text is the address of another mailbox.
        if resolved["mail_address"] == full_address:
            return {address}
    return {address, full_address}


async def _letters(
    client: Client, address: str, msg_ids: Collection[int] = ()
) -> AsyncIterator[Message]:
    """Yield the dead letters that exist now: those with these ids, or else all."""
    named = (await message_with_id(client, address, each) for each in sorted(msg_ids))
    messages = named if msg_ids else client.query_all(address)
    async for message in messages:
        if message is not None and PREFIX + "from" in message.headers:
            yield message


async def count_own_letters(client: Client, address: str) -> int:
    """Return how many dead letters the mailbox with this complete address keeps itself."""
    try:
        return (await client.mailbox_info(own_letters_address(address))).messages
    except NotFound, Forbidden:  # A broker of release 0.11 has no grant for such an address.
        return 0


def _matches(letter: Message, origins: set[str] | None, text: str | None) -> bool:
    """Return whether a letter passes the filters --from and --error."""
    is_from_source = origins is None or letter.headers[PREFIX + "from"] in origins
    return is_from_source and (text or "") in letter.headers.get(PREFIX + "error", "")


class _Listing:
    """Prints dead letters. Each JSON line waits for the next, so that the last can be marked."""

    def __init__(self, *, as_json: bool, names_mailboxes: bool) -> None:
        self._as_json = as_json
        self._names_mailboxes = names_mailboxes
        self._rows: list[tuple[object, ...]] = []
        self._last: tuple[Message, dict[str, str]] | None = None
        self._is_partial = False

    async def add_oldest(
        self, letters: AsyncIterator[Message], limit: int | None, mailbox: str
    ) -> None:
        """Add up to `limit` letters, and say so if another one follows."""
        where = {"mail_address": mailbox} if self._names_mailboxes else {}
        count = 0
        async for letter in letters:
            if count == limit:
                self.note_gap(
                    f"stopped after the oldest {limit} dead letters of {mailbox.partition('~')[0]}; "
                    "raise --limit to see the newer ones, or use --from or --error"
                )
                return
            count += 1
            if self._as_json:
                self._print_last(is_partial=False)
                self._last = letter, where
            else:
                self._rows.append((*where.values(), *_row(letter)))

    def note_gap(self, text: str) -> None:
        self._is_partial = True
        output.note(text)

    def finish(self) -> None:
        if self._as_json:
            self._print_last(is_partial=self._is_partial)
            return
        titles = ("ID", "TIME", "FROM", "DELIVERIES", "ERROR")
        output.table(("MAILBOX", *titles) if self._names_mailboxes else titles, self._rows)

    def _print_last(self, *, is_partial: bool) -> None:
        if self._last is not None:
            letter, where = self._last
            output.message_json(letter, **where, **output.partial(is_partial))


@command(app, "ls")
async def ls(
    session: MailboxSession,
    address: Annotated[
        str | None, argument("Mailbox, dead-letter mailbox or agent; default: all mailboxes.")
    ] = None,
    from_: Source = None,
    error: Error = None,
    limit: Annotated[
        int | None,
        option("--limit", "-n", type=click.IntRange(1), help="Dead letters to list per mailbox."),
    ] = None,
) -> None:
    """List the dead letters of a mailbox or of all mailboxes, with their origins and reasons."""
    listing = _Listing(as_json=session.json, names_mailboxes=not address)
    async with session.open(address, dead_letters=True) as client:
        origins = await _origins(session, client, from_)
        mailboxes = await mailboxes_having(client, "dead_letters") if address is None else [address]
        for mailbox in mailboxes:
            selected = (
                each async for each in _letters(client, mailbox) if _matches(each, origins, error)
            )
            try:
                await listing.add_oldest(selected, limit, mailbox)
            except (Forbidden, NotFound) as failure:
                if address:
                    raise
                listing.note_gap(f"{mailbox} is left out: {failure.text}")
    listing.finish()


def _row(message: Message) -> tuple[object, ...]:
    return (
        message.msg_id,
        output.time_text(message.create_time),
        message.headers[PREFIX + "from"],
        message.headers.get(PREFIX + "deliveries", ""),
        message.headers.get(PREFIX + "error") or message.headers.get(PREFIX + "reason", ""),
    )


@command(app, "show")
async def show(
    session: MailboxSession, address: Address, msg_id: Annotated[int, argument("Dead letter id.")]
) -> None:
    """Print one dead letter, with the error of each attempt."""
    async with session.open(address, dead_letters=True) as client:
        message = await message_with_id(client, address, msg_id)
    if message is None:
        raise make_error("MESSAGE_NOT_FOUND")
    if session.json:
        output.message_json(message)
        return
    history = json.loads(message.headers.pop(PREFIX + "history", "[]"))
    output.message(message, as_json=False, raw=False)
    for attempt in history:
        output.line(f"{output.time_text(attempt['time_ms'] / 1000)}  {attempt['reason']}")


@command(app, "redrive")
async def redrive(
    session: MailboxSession,
    address: Address,
    msg_id: Annotated[tuple[int, ...], argument("Dead letter ids.")] = (),
    all_: Annotated[bool, option("--all", "-a", help="All dead letters.")] = False,
    from_: Source = None,
    error: Error = None,
    allow_new: Annotated[
        bool, option(help="If a task cannot be resumed, start a new one. It repeats all steps.")
    ] = False,
    fallback_group: Annotated[
        str | None,
        option(metavar="GROUP", help="Gets the letters whose own group is gone or unknown."),
    ] = None,
) -> None:
    """Return dead letters to their mailboxes, exactly once, and print how many.
    Only the group that gave a message up gets it again. A task resumes after its finished steps.
    """
    if not (msg_id or all_ or from_ or error):
        raise click.UsageError("name one or more ids, or use --all, --from or --error")
    bulk = Bulk(as_json=session.json)
    missing = set(msg_id)
    async with session.open(address, dead_letters=True) as client:
        from mq9.cli.mailboxes.redrive import Redrive  # noqa: PLC0415  # --help does not need it

        # `address` may stand for the dead letters of an agent or a mailbox. As the origin of a
        # letter, it must mean the mailbox itself again.
        source = client.own_mailboxes.pop(address, address)
        origins = await _origins(session, client, from_)
        # The set is fixed before the first letter returns, because it may fail again at once.
        wanted: set[int] = set()
        async for letter in _letters(client, source, set(msg_id)):
            missing.discard(letter.msg_id)
            if _matches(letter, origins, error):
                wanted.add(letter.msg_id)
        letters = Redrive(client, source, allows_new=allow_new, fallback_group=fallback_group)
        await _return_all(client, source, letters, wanted, bulk)
        # `wanted` has kept the letters that this redrive could not lease.
        others = await outcomes_of(client, source, wanted)
        others += await _outcomes_of_missing(client, source, missing)
    if msg_id:
        for each in others:
            is_taken = each.stored and each.msg_id in wanted
            bulk.fail(each.msg_id, each.as_error(_TAKEN if is_taken else ""))
    else:
        causes = Counter(each.as_error(_TAKEN if each.stored else "").text for each in others)
        for cause, count in causes.items():
            output.note(f"skipped {count} dead letters: {cause}")
    bulk.finish({"redriven": len(bulk.done)}, str(len(bulk.done)))


async def _outcomes_of_missing(
    client: Client, source: str, msg_ids: set[int]
) -> list[LetterOutcome]:
    """Return what has become of letters that were gone before the redrive began."""
    outcomes = await outcomes_of(client, source, msg_ids)
    if not any(each.text for each in outcomes):
        # An address stands for the own dead letters of its mailbox only while there are some.
        with suppress(Forbidden, NotFound, RequestError):
            return await outcomes_of(client, own_letters_address(source), msg_ids)
    return outcomes


async def _return_all(
    client: Client, source: str, letters: Redrive, wanted: set[int], bulk: Bulk
) -> None:
    """Return the letters with these ids. Those that others hold or have removed stay `wanted`."""
    end_s = time.monotonic() + _LEASE_WAIT_S
    while True:
        async for letter in letters.read(wanted):
            with bulk.item(letter.msg_id):
                await letters.send_back(letter)
        is_blocked = letters.is_blocked
        await letters.release_rest()

        leased_ids = []
        for outcome in await outcomes_of(client, source, wanted):
            if outcome.is_left_over:
                wanted.remove(outcome.msg_id)
                with bulk.item(outcome.msg_id):
                    await letters.remove(outcome.msg_id)
            elif outcome.stored and is_blocked:
                wanted.remove(outcome.msg_id)
                bulk.fail(outcome.msg_id, make_error("LIMIT_EXCEEDED", reason=_BLOCKED))
            elif outcome.stored:
                leased_ids.append(outcome.msg_id)
        if not leased_ids or time.monotonic() > end_s:
            return
        await asyncio.sleep(_RETRY_S)
