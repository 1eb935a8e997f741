"""`mq9 peers`: the links to other clusters, and the messages that wait for them."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from mq9.cli import output
from mq9.cli.command import Session, command

if TYPE_CHECKING:
    from mq9.peer_status import PeerStatus

app = click.Group()


@command(app, "peers")
async def peers(session: Session) -> None:
    """Show the links to peer clusters, and their outbox backlogs."""
    import msgspec  # noqa: PLC0415  # --help does not need it, nor the next one

    from mq9.peer_status import PeerStatus  # noqa: PLC0415

    async with session.client() as client:
        reply = await client.command("PEER.STATUS", fields={})
    if session.json:
        output.json_line({"cluster": reply["cluster"], "peers": reply["peers"]})
    elif reply["peers"]:
        print_peers(msgspec.convert(reply["peers"], list[PeerStatus]))
    else:
        output.note("this cluster has no peers: see --cluster-name and --peers of `mq9 server`")


def print_peers(statuses: list[PeerStatus]) -> None:
    """A table with one row for each peer."""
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
