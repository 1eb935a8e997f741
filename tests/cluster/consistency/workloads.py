"""All workloads, the changes that they leave out, and the steps of a whole run."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from tests.cluster.consistency import access, agents, mailboxes, tasks
from tests.cluster.consistency.history import violations
from tests.cluster.consistency.recorder import Recorder

WORKLOADS: Final = (*mailboxes.WORKLOADS, *tasks.WORKLOADS, *agents.WORKLOADS)

# The commands that are not plain reads and have no workload, each with its reason.
NOT_CHECKED: Final = {
    "AGENT.KEEPALIVE": "it renews a lease in memory, whose end depends on time and not on order",
    "AGENT.ROUTE": "the choice depends on estimates of load, so any fitting agent is right",
    "AGENT.SEND": "it is AGENT.ROUTE followed by MSG.SEND",
    "MSG.DONE": "a fault ends its window; tests/mailbox/reading/confirmed checks its outcomes",
    "PEER.DATA": "it needs a second cluster: see tests/features/federation",
    "PEER.HELLO": "it changes only its connection",
    "PEER.PURGE": "it needs a second cluster, and is not atomic",
    "PEER.STATUS": "it changes nothing",
    "TASK.EMIT": "live output is in memory, and a failover may lose it",
    "TASK.STREAM": "it reads live output",
    "TASK.TOKEN": "only the HTTP port can observe the key that it creates",
    "TASK.USAGE": "it claims a running total, which the worker claims again after a failover",
    "TENANT.STATE": "it is not atomic: its caller repeats it until nothing is left",
    "WAIT.END": "it ends a wait of its own connection, and stores nothing",
}


async def run_scripts(recorder: Recorder) -> None:
    """Run each script in its order, without faults."""
    await access.begin(recorder)
    await recorder.record("access", access.change(0, 0))
    await asyncio.gather(*map(recorder.run_in_order, WORKLOADS))


async def run_races(recorder: Recorder, faults: Callable[[], Awaitable[None]]) -> None:
    await run_scripts(recorder)
    await recorder.race_during(faults(), WORKLOADS, access.grant_and_revoke(recorder))
    await recorder.read_all()


def check(recorder: Recorder) -> None:
    """Fail if the history violates the table, or has too few replies to show anything."""
    history = recorder.history
    problems = [*recorder.unexpected, *violations(history).values()]
    assert not problems, "\n".join(problems)
    unknown = sum(each.end_s is None for each in history)
    summary = f"{len(history)} operations, {unknown} of them with an unknown outcome"
    assert unknown < len(history) / 2, summary
    print(f"no violation in {len({each.key for each in history})} objects: {summary}")  # noqa: T201
