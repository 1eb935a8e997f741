"""Describes unfinished work on shards to operators (docs/design/cluster.md#jobs)."""

from collections.abc import Iterable
from typing import Final

from meta_service.api.shards import describe_shard
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import JOB_STALLED_S

COPY: Final = "copy"
MOVE: Final = "move"
SPLIT: Final = "split"
MERGE: Final = "merge"
HAND_OVER: Final = "hand-over"
DELETION: Final = "deletion"


def new_job(
    shard: range, kind: str, node: str = "", reason: str = "", *, is_expected: bool = False
) -> meta.Job:
    """Return a job for a shard. An expected job waits by design, and never counts as stalled."""
    return meta.Job(
        slot=shard.start,
        last_slot=shard[-1],
        kind=kind,
        node=node,
        reason=reason,
        is_expected=is_expected,
    )


def stalled(jobs: Iterable[meta.Job]) -> list[meta.Job]:
    """Return the jobs that need an operator, the longest idle first."""
    late = (job for job in jobs if job.idle_s >= JOB_STALLED_S and not job.is_expected)
    return sorted(late, key=lambda job: -job.idle_s)


def stalled_text(jobs: Iterable[meta.Job]) -> str:
    """Return one sentence about the stalled jobs; empty if there are none."""
    found = stalled(jobs)
    if not found:
        return ""
    job, *others = found
    more = f" (and {len(others)} more jobs)" if others else ""
    what = f"the {job.kind} of {describe_shard(range(job.slot, job.last_slot + 1))}"
    return (
        f"{what} has waited for {job.idle_s} s{more}: {job.reason or 'see the log of its leader'}"
    )
