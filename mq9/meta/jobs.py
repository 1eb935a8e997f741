"""The work on shards that has not ended, for people: pure functions of `Job` messages (docs/design/cluster.md#jobs)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from mq9.limits import JOB_STALLED_S
from mq9.meta.shards import describe_shard
from mq9.v1 import meta_pb2 as meta

COPY: Final = "copy"
MOVE: Final = "move"
SPLIT: Final = "split"
MERGE: Final = "merge"
HAND_OVER: Final = "hand-over"
DELETION: Final = "deletion"


def new_job(
    shard: range, kind: str, node: str = "", reason: str = "", *, is_expected: bool = False
) -> meta.Job:
    """`is_expected`: it waits by design."""
    return meta.Job(
        slot=shard.start,
        last_slot=shard[-1],
        kind=kind,
        node=node,
        reason=reason,
        is_expected=is_expected,
    )


def stalled(jobs: Iterable[meta.Job]) -> list[meta.Job]:
    """The jobs that need an operator, the oldest first."""
    late = (job for job in jobs if job.idle_s >= JOB_STALLED_S and not job.is_expected)
    return sorted(late, key=lambda job: -job.idle_s)


def stalled_text(jobs: Iterable[meta.Job]) -> str:
    """One sentence about these jobs; empty if there are none."""
    if not (found := stalled(jobs)):
        return ""
    job, more = found[0], f" (and {len(found) - 1} more jobs)" if len(found) > 1 else ""
    what = f"the {job.kind} of {describe_shard(range(job.slot, job.last_slot + 1))}"
    return (
        f"{what} has waited for {job.idle_s} s{more}: {job.reason or 'see the log of its leader'}"
    )
