"""Gives leaders to the slots whose newest data is lost, for `mq9 cluster elect`."""

from __future__ import annotations

from collections import Counter
from typing import Final

from mq9.cli import output
from mq9.cli.cluster_status import slot_fields
from mq9.errors import error
from mq9.meta.client import MetaClient
from mq9.meta.shards import shard_of, shards_in
from mq9.v1 import meta_pb2 as meta

_ROUNDS: Final = 3  # a report of a replica can change a slot between the view and the election


async def elect_all(client: MetaClient, node: str | None, *, as_json: bool) -> None:
    """Elect `node`, or else the newest replica, in every slot without a leader. Raises UNAVAILABLE if one still has none."""
    elected, waiting = await _elect(client, node)
    leaders = ", ".join(
        f"{name} leads {count}"
        for name, count in sorted(Counter(each.primary for each in elected).items())
    )
    if elected or not waiting:
        text = (
            f"{len(elected)} slots have a new leader: {leaders}"
            if elected
            else "all slots have a leader"
        )
        output.result({"slots": [slot_fields(each) for each in elected]}, text, as_json=as_json)
    if waiting:
        cause = (
            f"{node} is no replica of them"
            if node
            else "no running broker has a complete copy of them"
        )
        raise error(
            "UNAVAILABLE",
            reason=f"{len(waiting)} slots still have no leader, {waiting[0]} among them: {cause}",
        )


async def _elect(client: MetaClient, node: str | None) -> tuple[list[meta.Slot], list[int]]:
    """The slots with their new leaders, and the numbers of those that still have none."""
    elected: set[int] = set()
    waiting: list[meta.Slot] = []
    view = meta.Delta()
    for round_ in range(_ROUNDS + 1):
        view = await client.view()
        running = {
            broker.id: broker.incarnation for broker in view.brokers if broker.state != meta.FENCED
        }
        if node is not None and node not in running:
            raise error("INVALID_REQUEST", reason=f"no broker with the name {node} is running")
        waiting = [slot for slot in view.slots if slot.replicas and slot.primary not in running]
        for slot in shards_in(waiting) if round_ < _ROUNDS else ():
            election = meta.UncleanElect(
                slot=slot.slot, epoch=slot.epoch, ver=slot.ver, to=node or _newest(slot, running)
            )
            if election.to in slot.replicas:
                result = (await client.admin(meta.AdminRequest(unclean_elect=election))).result
                if result.outcome == meta.OK:
                    elected.update(shard_of(slot))
    return [slot for slot in view.slots if slot.slot in elected], [slot.slot for slot in waiting]


def _newest(slot: meta.Slot, running: dict[str, int]) -> str:
    """The running replica that has reported the newest complete log; empty if there is none. `running` has the incarnations."""
    if len(slot.replicas) == 1 and not slot.adding:  # it has nothing to compare
        return slot.replicas[0] if slot.replicas[0] in running else ""
    reports = [
        (each.position.epoch, each.position.offset, each.node)
        for each in slot.reports
        if each.HasField("position")
        and each.node in slot.replicas
        and running.get(each.node) == each.incarnation
    ]
    return max(reports)[2] if reports else ""
