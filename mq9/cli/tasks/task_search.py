"""The filters that the commands of `mq9 task` share, and `mq9 task count`."""

import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import click

from mq9.cli.common import arguments, output
from mq9.cli.common.command import MailboxSession, command
from mq9.cli.common.mailbox_search import AddressOrAll, find_mailboxes
from mq9.cli.common.parameters import option
from mq9.protocol.task_states import OUTCOMES

if TYPE_CHECKING:
    from mq9.client.client import Client

app = click.Group()


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchSession(MailboxSession):
    """The options of a command that selects tasks."""

    state: Annotated[
        tuple[str, ...],
        option(help="Only tasks in this state, such as failed or open; can be repeated."),
    ] = ()
    msg_id: Annotated[tuple[str, ...], option(help="Only tasks submitted with this id.")] = ()
    tag: Annotated[
        tuple[str, ...], option("--tag", "-t", help="Only tasks with this tag; can be repeated.")
    ] = ()
    waiting: Annotated[
        tuple[str, ...],
        option(
            metavar="CODE", help="Only tasks with this waiting reason, such as signal or paused."
        ),
    ] = ()
    error: Annotated[
        tuple[str, ...], option(help="Only tasks whose error contains this text.")
    ] = ()
    error_group: Annotated[
        tuple[str, ...], option(help="Only tasks in this error group from `mq9 task count`.")
    ] = ()
    warnings: Annotated[bool, option(help="Only tasks with replay warnings.")] = False
    since: Annotated[
        float | None,
        option(
            type=arguments.time, help="Only tasks last changed after this time, such as 15m (ago)."
        ),
    ] = None
    until: Annotated[
        float | None, option(type=arguments.time, help="Only tasks last changed before this time.")
    ] = None
    fair_key: Annotated[
        str | None, option("--fair-key", "--key", help="Only tasks with this fair key.")
    ] = None

    def filters(self) -> dict[str, Any]:
        """Return the filters that the user has set, as keyword arguments for the client."""
        filters = {
            "state": list(self.state) or None,
            "msg_id": _single("--msg-id", self.msg_id),
            "tags": [each for tags in self.tag for each in tags.split(",")] or None,
            "waiting": _single("--waiting", self.waiting),
            "error": _single("--error", self.error),
            "error_group": _single("--error-group", self.error_group),
            "warnings": self.warnings or None,
            "since": self.since,
            "until": self.until,
            "key": self.fair_key,
        }
        return {name: value for name, value in filters.items() if value is not None}


def _single(name: str, values: tuple[str, ...]) -> str | None:
    """Return the only value of an option, if any, and reject a repeated option.

    By itself, click would use the last value and ignore the others.
    """
    if len(values) > 1:
        raise click.UsageError(f"{name} cannot be repeated; run the command once for each value")
    return next(iter(values), None)


async def addresses_of(
    client: Client, address: str | None, states: Sequence[str], agent: str = ""
) -> AsyncIterator[str]:
    """Yield `address` or, if it is None, all mailboxes that have tasks in one of these states.

    No states means any state. `agent` is a text that the name or address of the agent must contain.
    """
    if address is not None:
        yield address
        return
    async for mailbox in find_mailboxes(client, all=True, task_state=states or ["open", *OUTCOMES]):
        names = (mailbox.get("agent", ""), mailbox["mail_address"])
        if any(agent.casefold() in name.casefold() for name in names):
            yield mailbox["mail_address"]


@command(app, "count")
async def count(session: SearchSession, address: AddressOrAll = None) -> None:
    """Count tasks by state, and failed ones by error."""
    states: Counter[str] = Counter()
    errors: Counter[str] = Counter()
    is_partial = False
    async with session.open(address) as client:
        async for each in addresses_of(client, address, session.state):
            found = await client.task_count(each, **session.filters())
            states.update(found.states)
            is_partial |= found.is_partial
            errors.update({group.group: group.count for group in found.errors})
    if is_partial:
        # Each mailbox reports only its largest groups, so these tasks can belong to any group.
        ungrouped = states["failed"] - errors.total()
        output.note(
            f"each error group has at least its count: {ungrouped} failed tasks are not grouped. "
            "--error-group gives the exact count of one group"
        )
    if session.json:
        groups = [{"group": group, "count": number} for group, number in errors.most_common()]
        counts = {"total": states.total(), "states": dict(states), "errors": groups}
        output.json_line({**counts, **output.partial(is_partial)})
        return
    output.fields({"total": states.total(), **dict(states.most_common())})
    if errors:
        prefix = "at least " if is_partial and sys.stdout.isatty() else ""  # A pipe gets numbers.
        rows = [(f"{prefix}{number}", group) for group, number in errors.most_common()]
        output.line("")
        output.table(("FAILED", "ERROR GROUP"), rows)
