"""The task model on a cluster, whose slots change their leader: the replies must still be those of the oracle."""

from typing import Any

import pytest
from hypothesis import settings

from mq9.testing.broker import InProcessClient
from tests.cluster.in_process_cluster import SLOTS
from tests.cluster.several_brokers import SeveralBrokers
from tests.mailbox.tasks.task_machine import TaskMachine


class RestartingBrokers(SeveralBrokers):
    """All connections end while the slots have no leader, as the oracle expects of a restart."""

    def __init__(self) -> None:
        super().__init__()
        self._clients: list[InProcessClient] = []

    def client(self) -> InProcessClient:
        self._clients.append(super().client())
        return self._clients[-1]

    def restart(self) -> None:
        for slot in range(SLOTS):
            self.cluster.remove_leader(slot)
        for client in self._clients:
            if client.presence.is_connected:
                client.close()
        for slot in range(SLOTS):
            self.cluster.elect(slot, next(self._moves))
        self.cluster.run()


class ClusterTaskMachine(TaskMachine):
    """The three mailboxes are in different slots."""

    def make_broker(self) -> Any:
        return RestartingBrokers()


# tests/mailbox/tasks/test_task_model.py tests the same rules
TestTasksOnACluster = pytest.mark.slow(ClusterTaskMachine.TestCase)
TestTasksOnACluster.settings = settings(stateful_step_count=30, max_examples=15)
