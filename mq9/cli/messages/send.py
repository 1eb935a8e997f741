"""`mq9 send`: sends messages to a mailbox. `mq9 task` and `mq9 schedule` share its options."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import click

from mq9.cli.common import output
from mq9.cli.common.arguments import Type, duration, header, read_value
from mq9.cli.common.capability import (
    AgentTags,
    IsCapability,
    MinConfidence,
    Owner,
    RoutingOptions,
    Verified,
    WaitForOffline,
)
from mq9.cli.common.command import Session, command
from mq9.cli.common.files import File, file_errors, file_payload
from mq9.cli.common.line_values import LineValues
from mq9.cli.common.parameters import argument, option
from mq9.cli.common.pipeline import WINDOW, pipelined
from mq9.cli.common.standard_input import StandardInput

if TYPE_CHECKING:
    from mq9.client.client import Client
    from mq9.client.data.message import Receipt
    from mq9.client.data.wire import SendOptions

app = click.Group()

PRIORITIES = ("critical", "urgent", "normal", "low")
STORAGES = ("memory", "disk", "archive")

Priority = Annotated[
    str,
    option(
        "--priority",
        "-p",
        type=click.Choice(PRIORITIES, case_sensitive=False),
        help="Message priority.",
    ),
]
Headers = Annotated[
    tuple[tuple[str, str], ...],
    option("--header", "-H", type=header, metavar="'NAME: VALUE'", help="Header; can be repeated."),
]
Storage = Annotated[
    str | None,
    option(type=click.Choice(STORAGES), help="memory: may be lost; archive: is kept for years."),
]
SealFor = Annotated[
    str | None, option(metavar="NAME", help="Encrypt for this agent, listed in --agents-file.")
]
SessionAddress = Annotated[
    str | None,
    option("--session", metavar="ADDRESS", help="Conversation mailbox that gets a copy."),
]
ContextBytes = Annotated[
    int | None,
    option(
        type=click.IntRange(1), help="Attach up to this many bytes of earlier --session messages."
    ),
]
FairKey = Annotated[
    str | None, option(help="Whose work this is, such as a customer. Keys are served round-robin.")
]
AttemptTimeout = Annotated[float, option(type=duration, help="Timeout of each attempt.")]
MaxDeliver = Annotated[
    int | None, option(type=click.IntRange(1), help="Maximum number of attempts.")
]
Debounce = Annotated[
    str | None, option(metavar="KEY", help="With --delay: cancel the delayed one with this key.")
]
RetryDelay = Annotated[
    tuple[float, ...],
    option(type=duration, help="Backoff before the 2nd, 3rd ... attempt; can be repeated."),
]


def work_options(
    fair_key: str | None,
    timeout_s: float,
    max_deliver: int | None,
    retry_delay_s: tuple[float, ...],
) -> SendOptions:
    """Return the options that say how workers get a message or a task."""
    return {
        "fair_key": fair_key,
        "attempt_timeout_s": timeout_s or None,
        "max_deliver": max_deliver,
        "retry_delay_s": retry_delay_s or None,
    }


@command(app, "send")
async def send(
    session: Session,
    address: Annotated[str, argument("Mailbox address.")],
    payload: Annotated[str | None, argument("Payload; standard input if missing or '-'.")] = None,
    priority: Priority = "normal",
    key: Annotated[
        str | None, option(help="The mailbox keeps only the newest message per key.")
    ] = None,
    delay: Annotated[float, option(type=duration, help="Deliver the message after this time.")] = 0,
    debounce: Debounce = None,
    ttl: Annotated[float, option(type=duration, help="Time to live; 0: the mailbox's.")] = 0,
    tag: Annotated[tuple[str, ...], option("--tag", "-t", help="Tag; can be repeated.")] = (),
    header_: Headers = (),
    msg_id: Annotated[
        str | None, option(help="Idempotency key: repeated sends with it store one message.")
    ] = None,
    storage: Storage = None,
    session_: SessionAddress = None,
    context_bytes: ContextBytes = None,
    seal_for: SealFor = None,
    fair_key: FairKey = None,
    attempt_timeout: AttemptTimeout = 0,
    max_deliver: MaxDeliver = None,
    retry_delay: RetryDelay = (),
    lines: Annotated[bool, option(help="Send each line of standard input as a message.")] = False,
    type_: Type = None,
    file: File = None,
    capability: IsCapability = False,
    agent_tag: AgentTags = (),
    owner: Owner = None,
    verified: Verified = False,
    min_confidence: MinConfidence = None,
    wait_for_offline: WaitForOffline = False,
) -> None:
    """Send a message and print its id once it is durable.
    A delayed message prints -1, followed by its id for `mq9 delayed`. A quarantined one also prints
    -1.
    """
    if lines and (payload is not None or msg_id is not None):
        raise click.UsageError("--lines reads standard input and excludes a payload and --msg-id")
    choice = RoutingOptions(
        tags=agent_tag,
        owner=owner,
        verified=verified,
        min_confidence=min_confidence,
        wait_for_offline=wait_for_offline,
    )
    address = choice.recipient(address, is_capability=capability)
    options: SendOptions = {
        "priority": priority,
        "key": key,
        "delay_s": delay,
        "debounce": debounce,
        "ttl_s": ttl,
        "tags": tag,
        "headers": dict(header_),
        "msg_id": msg_id,
        "storage": storage,
        "session": session_,
        "context": context_bytes,
        "seal_for": seal_for,
    }
    options |= work_options(fair_key, attempt_timeout, max_deliver, retry_delay)
    sender = _Sender(session, address, options, is_routed=capability)
    if file is not None:
        await sender.send_value(file_payload(file, payload, type_, lines))
    elif lines:
        await sender.send_lines(type_)
    else:
        await sender.send_value(read_value(payload, type_))


@dataclass(frozen=True, slots=True)
class _Sender:
    """Sends messages with the same recipient and options, and prints their receipts."""

    session: Session
    address: str
    options: SendOptions
    is_routed: bool  # whether `address` is a capability

    async def send_value(self, value: object) -> None:
        async with self.session.client() as client:
            await self._send(client, value)

    async def send_lines(self, kind: str | None) -> None:
        """Send each line of standard input as it arrives. `kind` is the value of --type."""
        lines = _InputLines(kind)
        async with self.session.client() as client:

            async def send_line(line: tuple[object]) -> None:
                await self._send(client, *line)

            await pipelined(lines.read(), send_line, WINDOW)
        if lines.refusal is not None:
            raise lines.refusal

    async def _send(self, client: Client, value: object) -> None:
        with file_errors():
            receipt = await client.send(self.address, value, **self.options)
        _print_receipt(self.session, receipt, is_routed=self.is_routed)


class _InputLines:
    """The payloads on standard input. All lines that arrive together are checked before any goes.

    A refusal waits until the earlier messages are stored, so that it can name their number.
    """

    def __init__(self, kind: str | None) -> None:
        self.refusal: click.UsageError | None = None
        self._values = LineValues("standard input", kind)

    async def read(self) -> AsyncIterator[tuple[object]]:
        """Yield each payload in a tuple, because the value null would end `pipelined`."""
        count = 0
        async for block in StandardInput().blocks():
            try:
                values = self._values.convert(block)
            except click.UsageError as failure:
                sent = f"The first {count} messages were sent" if count else "Nothing was sent"
                self.refusal = click.UsageError(f"{failure.message}. {sent}")
                return
            count += len(values)
            for value in values:
                yield (value,)


def _print_receipt(session: Session, receipt: Receipt, *, is_routed: bool) -> None:
    text = f"{int(receipt)} duplicate" if receipt.duplicate else f"{int(receipt)}"
    fields: dict[str, object] = {"msg_id": receipt, "duplicate": receipt.duplicate}
    if receipt.delay_id:
        fields["delay_id"] = receipt.delay_id
        if not session.json:
            # This is a note, because scripts read the standard output.
            output.note(f"to cancel or move it with `mq9 delayed`, use the id {receipt.delay_id}")
    if receipt.quarantined:
        fields["quarantined"] = True
        text += " quarantined"
        output.note(
            "the content policy holds the message back: the recipient gets it only after a review"
        )
    if is_routed:
        fields["mail_address"] = receipt.mail_address
        text += f" {receipt.mail_address}"
    output.result(fields, text, as_json=session.json)
