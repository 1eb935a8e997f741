"""Gives leaders to the slots whose newest data is lost, for `mq9 cluster elect all`.

The replicas of a slot without a leader report how far their logs reach. Unless the operator names a
broker, the one with the newest log is elected, because it loses the least.
"""

from collections import Counter
from typing import Final

from broker_node.cli.clusters.cluster_status import slot_fields
from meta_service.api.client import MetaClient
from meta_service.api.shards import shard_of, shards_in
from meta_service.api.v1 import meta_pb2 as meta
from mq9.cli.common import output
from mq9.errors import error

_ROUNDS: Final = 3  # A report of a replica can change a slot between the view and the election.


async def elect_all(client: MetaClient, node: str | None, *, as_json: bool) -> None:
    """Elect `node`, or else the newest replica, in every slot without a leader.

    Raises UNAVAILABLE if one still has none.
    """
    elected, waiting = await _elect(client, node)
    if elected:
        counts = Counter(each.primary for each in elected)
        leaders = ", ".join(f"{name} leads {count}" for name, count in sorted(counts.items()))
        text = f"{len(elected)} slots have a new leader: {leaders}"
        output.result({"slots": [slot_fields(each) for each in elected]}, text, as_json=as_json)
    elif not waiting:
        output.result({"slots": []}, "all slots have a leader", as_json=as_json)
    if waiting:
        cause = "no running broker has a complete copy of them"
        if node:
            cause = f"{node} is no replica of them"
        raise error(
            "UNAVAILABLE",
            reason=f"{len(waiting)} slots still have no leader, {waiting[0]} among them: {cause}",
        )


async def _elect(client: MetaClient, node: str | None) -> tuple[list[meta.Slot], list[int]]:
    """Run the elections. Return the slots with new leaders, and the numbers of those with none."""
    elected: set[int] = set()
    for _ in range(_ROUNDS):
        view = await client.view()
        running = _running_brokers(view, node)
        for slot in shards_in(_without_leader(view, running)):
            leader = node or _newest(slot, running)
            if leader not in slot.replicas:
                continue
            election = meta.UncleanElect(slot=slot.slot, epoch=slot.epoch, ver=slot.ver, to=leader)
            reply = await client.admin(meta.AdminRequest(unclean_elect=election))
            if reply.result.outcome == meta.OK:
                elected.update(shard_of(slot))
    view = await client.view()
    waiting = _without_leader(view, _running_brokers(view, node))
    return [slot for slot in view.slots if slot.slot in elected], [slot.slot for slot in waiting]


def _running_brokers(view: meta.Delta, node: str | None) -> dict[str, int]:
    """Return the incarnation of each running broker. Raises INVALID_REQUEST if `node` is down."""
    running = {each.id: each.incarnation for each in view.brokers if each.state != meta.FENCED}
    if node is not None and node not in running:
        raise error("INVALID_REQUEST", reason=f"no broker with the name {node} is running")
    return running


def _without_leader(view: meta.Delta, running: dict[str, int]) -> list[meta.Slot]:
    return [slot for slot in view.slots if slot.replicas and slot.primary not in running]


def _newest(slot: meta.Slot, running: dict[str, int]) -> str:
    """Return the running replica that has reported the newest complete log, or an empty name.

    A report counts only if it comes from the broker's present incarnation, which `running` has.
    """
    if len(slot.replicas) == 1 and not slot.adding:  # There is nothing to compare.
        return slot.replicas[0] if slot.replicas[0] in running else ""
    reports = [
        (each.position.epoch, each.position.offset, each.node)
        for each in slot.reports
        if each.HasField("position")
        and each.node in slot.replicas
        and running.get(each.node) == each.incarnation
    ]
    if not reports:
        return ""
    _, _, newest = max(reports)
    return newest
