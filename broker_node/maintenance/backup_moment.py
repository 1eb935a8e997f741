"""Finds one moment for the backup of a whole cluster (docs/design/storage.md#backups).

A part is the data directory of one broker or meta node. The disks of all parts at one moment are
what a power failure leaves, so every promise that survives a crash also survives a restore. The
steps, each for all parts at the same time:

1. The brokers pause their commits, and their data is held.
2. The data of the meta nodes is held.
3. The brokers continue. If one has committed something since step 1, everything is repeated.
4. The brokers, and the meta node with the newest log, copy the data that is held.
5. The brokers note that the backup is complete, for their metrics.

A part that does not start is left out, as a disk that the power failure has destroyed. The others
must then have a majority of the meta nodes, and all committed entries of each slot.

A part on another machine is a process `mq9 backup --part`. It gets each step as a line of JSON, and
replies with one.
"""

import json
import secrets
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import compress
from typing import Any, Final

from mq9.errors import Mq9Error, error

ATTEMPTS: Final = 10
REST_S: Final = 1.0  # The time between two attempts, in which clients can work.
REPLY: Final = "mq9-part "  # Each reply begins with this, as a login shell can print other lines.

# A part is called with the name of a method of `LocalPart` and its arguments, and returns its
# result.
Part = Callable[..., Any]


def remote_part(
    name: str, write: Callable[[bytes], object], read_line: Callable[[], bytes]
) -> Part:
    """Return the part for a process `mq9 backup --part` with this input and output.

    `read_line` returns nothing at the end.
    """

    def call(*step: object) -> Any:
        try:
            write(json.dumps(step).encode() + b"\n")
            while line := read_line().decode(errors="replace"):
                if line.startswith(REPLY):
                    return json.loads(line.removeprefix(REPLY))
        except OSError as failure:
            raise error(
                "UNAVAILABLE", reason=f"{name} has ended before the backup was complete: {failure}"
            ) from failure
        raise error("UNAVAILABLE", reason=f"{name} has ended before the backup was complete")

    return call


def back_up_parts(
    parts: Sequence[Part], rest_s: float = REST_S, warn: Callable[[str], None] = lambda _: None
) -> list[Any]:
    """Let the parts copy their data of one moment, and return the result of each.

    It is None for a meta node that is not needed, and for a part that does not start. `warn` gets
    a line for each of the latter.

    Raises INVALID_REQUEST if the parts are not a cluster, UNAVAILABLE if there is no such moment,
    and what the parts raise.
    """
    with ThreadPoolExecutor(max(len(parts), 1)) as threads:

        def run(some: Sequence[Part], *step: object) -> list[Any]:
            return list(threads.map(lambda part: part(*step), some))

        kinds = dict(zip(parts, threads.map(_kind_of, parts), strict=True))
        brokers = [part for part in parts if kinds[part] is True]
        metas = [part for part in parts if kinds[part] is False]
        failures = [kind for kind in kinds.values() if isinstance(kind, Mq9Error)]
        if failures and not metas:
            raise failures[-1]
        if not metas:
            raise error(
                "INVALID_REQUEST",
                reason="the backup of a cluster needs the directories of its meta nodes too",
            )
        for _ in range(ATTEMPTS):
            run(brokers, "pause")
            logs = run(metas, "hold_log")
            if all(run(brokers, "resume")):
                break
            time.sleep(rest_s)
        else:
            reason = "the brokers did not pause together: they are overloaded"
            raise error("UNAVAILABLE", reason=reason)
        if not any(logs):
            raise error("UNAVAILABLE", reason="no meta node has the data of the cluster")
        newest = metas[logs.index(max(logs))]
        for failure in failures:
            warn(f"warning: the backup lacks a part: {failure.text}")
        if failures:
            disk_ids = run(brokers, "disk_id")
            meta_count = sum(map(bool, logs))  # A node that is joining has no log yet.
            if gap := newest("find_gap", disk_ids, meta_count):
                raise error("UNAVAILABLE", reason=f"the backup needs the missing parts: {gap}")
        needed = [*brokers, newest]
        moment = secrets.token_hex(8)
        results = dict(zip(needed, run(needed, "store", moment), strict=True))
        return [results.get(part) for part in parts]


def finish_parts(parts: Sequence[Part], results: Sequence[Any]) -> None:
    """Tell the parts that have stored something that the whole backup is complete."""
    for part in compress(parts, results):
        with suppress(Mq9Error):  # The backup is complete, also if a part has ended meanwhile.
            part("finish")


def _kind_of(part: Part) -> bool | Mq9Error:
    """Return whether a part is a broker, or why it has not started."""
    try:
        return bool(part("is_broker"))
    except Mq9Error as failure:
        return failure
