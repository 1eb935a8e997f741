"""The task model on a cluster, whose slots change their leader: the replies must still be those of the oracle."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from hypothesis import settings

from mq9.testing.broker import InProcessClient
from mq9.testing.clock import ManualClock
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.mailbox.tasks.test_task_model import TaskMachine


class SeveralBrokers:
    """The cluster, with the interface of an InProcessBroker. Each client connects to the next broker."""

    def __init__(self) -> None:
        self.cluster = InProcessCluster("abc")
        self.loop = self.cluster.loop
        self._names = itertools.cycle("abc")
        self._moves = itertools.cycle("bca")

    @property
    def clock(self) -> ManualClock:
        return self.cluster.clock

    def client(self) -> InProcessClient:
        return self.cluster[next(self._names)].client()

    def advance(self, seconds: float) -> None:
        self.cluster.advance(seconds)

    def restart(self) -> None:
        """Every slot gets another leader."""
        for slot in range(SLOTS):
            self.cluster.move(slot, next(self._moves))
        self.cluster.run()

    def close(self) -> None:
        self.cluster.close()


class ClusterTaskMachine(TaskMachine):
    """The three mailboxes are in different slots."""

    def make_broker(self) -> Any:
        return SeveralBrokers()


# tests/mailbox/tasks/test_task_model.py tests the same rules
TestTasksOnACluster = pytest.mark.slow(ClusterTaskMachine.TestCase)
TestTasksOnACluster.settings = settings(stateful_step_count=30, max_examples=15)
