"""`mq9 peers`: the links to other clusters, and the messages that wait for them."""

import sys
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import option

if TYPE_CHECKING:
    from mq9.common.config.peer_status import PeerStatus

app = click.Group()

_NAMED_MAX: Final = 3  # One row names at most so many blocked mailboxes.
_PURGE_WAIT_S: Final = 300.0  # A full outbox needs thousands of commits.


@command(app, "peers")
async def peers(
    session: Session,
    purge: Annotated[
        str | None,
        option(metavar="MAILBOX@CLUSTER", help="Delete the messages that wait for this mailbox."),
    ] = None,
    yes: Annotated[bool, option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Show the links to peer clusters, and their outbox backlogs."""
    import msgspec  # noqa: PLC0415  # --help does not need it, nor the next one

    from mq9.common.config.peer_status import PeerStatus  # noqa: PLC0415

    if purge is not None:
        await _purge(session, purge, is_confirmed=yes)
        return
    async with session.client() as client:
        reply = await client.command("PEER.STATUS", fields={})
    if session.json:
        output.json_line({"cluster": reply["cluster"], "peers": reply["peers"]})
    elif reply["peers"]:
        statuses = [peer | {"problem": _problem(peer)} for peer in reply["peers"]]
        print_peers(msgspec.convert(statuses, list[PeerStatus]))
    else:
        output.note("this cluster has no peers: see --cluster-name and --peers of `mq9 server`")


def _problem(peer: dict[str, Any]) -> str:
    """Return the problem of a peer, followed by its largest blocked mailboxes."""
    blocked = peer.get("blocked", [])
    texts = [peer["problem"]] if peer["problem"] else []
    texts += [
        f"{each['mail_address']}: {each['waiting_messages']} waiting ({each['problem']})"
        for each in blocked[:_NAMED_MAX]
    ]
    if len(blocked) > _NAMED_MAX:
        texts.append("--json lists more")
    return "; ".join(texts)


async def _purge(session: Session, address: str, *, is_confirmed: bool) -> None:
    if not is_confirmed and sys.stdin.isatty() and sys.stdout.isatty():
        click.confirm(f"Delete all messages that wait for {address}?", abort=True)
    async with session.client() as client:
        fields = {"mail_address": address}
        reply = await client.command("PEER.PURGE", fields=fields, wait_s=_PURGE_WAIT_S)
    removed = reply["removed"]
    output.result({"removed": removed}, f"removed {removed} messages", as_json=session.json)


def print_peers(statuses: list[PeerStatus]) -> None:
    """Print a table with one row for each peer."""
    rows = [
        (
            each.name,
            "connected" if each.connected else output.Problem("no link"),
            each.waiting_messages,
            output.size_text(each.waiting_bytes),
            output.duration_text(each.oldest_s) if each.waiting_messages else "-",
            each.sent,
            each.refused,
            each.received,
            each.problem or "-",
        )
        for each in statuses
    ]
    output.table(
        ("CLUSTER", "STATE", "WAITING", "SIZE", "OLDEST", "SENT", "REFUSED", "RECEIVED", "PROBLEM"),
        rows,
    )
