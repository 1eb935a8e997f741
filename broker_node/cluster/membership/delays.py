"""Remembers why a split, a merge or a hand-over of a shard has not happened yet.

The reasons go to the meta service. The times decide when the broker stops waiting for clients.
See docs/design/cluster.md#hand-over.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import HAND_OVER_WAIT_S_MAX

# A job without another attempt in this time is not wanted any more, because the meta service
# repeats a wanted one within a minute.
FORGET_S: Final = 90.0


@dataclass(slots=True)
class _Delay:
    job: meta.Job
    tried_s: float  # the last attempt
    clients_since_s: float | None = None  # when clients first delayed the job


class DelayedJobs:
    """The jobs whose last attempt has failed."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._delays: dict[tuple[int, int, str], _Delay] = {}

    def add(self, job: meta.Job, *, by_clients: bool = False) -> None:
        """Record that an attempt has failed, for the reason that the job contains."""
        now_s = self._now_s()
        delay = self._delays.setdefault(_key(job), _Delay(job, now_s))
        delay.job, delay.tried_s = job, now_s
        if by_clients and delay.clients_since_s is None:
            delay.clients_since_s = now_s

    def is_overdue(self, job: meta.Job) -> bool:
        """Return whether clients have delayed this job for so long that it must go ahead."""
        delay = self._delays.get(_key(job))
        if delay is None or delay.clients_since_s is None:
            return False
        return self._now_s() >= delay.clients_since_s + HAND_OVER_WAIT_S_MAX

    def remove(self, job: meta.Job) -> None:
        """Forget a job whose shard closes. If it still fails, clients get the whole time again."""
        self._delays.pop(_key(job), None)

    def jobs(self) -> list[meta.Job]:
        """Return the delayed jobs for the meta service, and forget those that are not wanted."""
        self._delays = {
            key: each
            for key, each in self._delays.items()
            if self._now_s() < each.tried_s + FORGET_S
        }
        return [each.job for each in self._delays.values()]


def _key(job: meta.Job) -> tuple[int, int, str]:
    return job.slot, job.last_slot, job.kind
