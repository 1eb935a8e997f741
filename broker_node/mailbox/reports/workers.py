"""The workers of a mailbox: the connections that wait for messages of a group, or hold some.

Nothing is recorded for this list, so it lacks a worker between two requests.
"""

from itertools import islice
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.delivery import NO_CONNECTION
from mq9.common.base.clock import Clock

_EXAMINED_MAX: Final = 2000  # Waiting requests, and leases: one step of the event loop reads them.


class WorkerSummary(msgspec.Struct):
    """One worker of one group, as MAILBOX.INFO shows it."""

    name: str
    group: str
    version: str
    working: int = 0  # The messages that it holds.
    fetching: bool = False  # It waits for more, and is not silent.
    connected: bool = False
    last_contact_ms: int = 0  # When it has last begun or renewed a lease; 0 if it has none.


def worker_fields(mailbox: Mailbox, clock: Clock) -> dict[str, object]:
    """Return `workers`, and `workers_capped` if that list can be incomplete."""
    found: dict[tuple[str | int, str, str], WorkerSummary] = {}

    def summary(name: str, owner: int, group: str, version: str) -> WorkerSummary:
        # A worker with a name can use several connections.
        key = (name or owner, group, version)
        worker = found.setdefault(key, WorkerSummary(name, group, version))
        worker.connected |= owner != NO_CONNECTION
        return worker

    polls = list(islice(mailbox.waiters.long_polls, _EXAMINED_MAX))
    for poll in polls:
        if (params := poll.params).group:
            worker = summary(poll.worker, params.owner, params.group, params.release.version)
            worker.fetching |= not params.presence.is_silent

    all_leases = (
        (group, lease)
        for group in mailbox.groups.values()
        for of_connection in group.leases.values()
        for lease in of_connection
    )
    leases = list(islice(all_leases, _EXAMINED_MAX))
    for group, lease in leases:
        if not lease.held:
            continue
        worker = summary(lease.worker, lease.owner, group.name, lease.release.version)
        worker.working += lease.held
        if lease.length_ms and lease.owner != NO_CONNECTION:
            left_ms = round(1000 * (lease.deadline_s - clock.monotonic_s()))
            renewed_ms = clock.real_ms() - max(lease.length_ms - left_ms, 0)
            worker.last_contact_ms = max(worker.last_contact_ms, renewed_ms)

    fields: dict[str, object] = {"workers": msgspec.to_builtins(list(found.values()))}
    if _EXAMINED_MAX in (len(polls), len(leases)):
        fields["workers_capped"] = True
    return fields
