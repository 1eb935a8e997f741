"""Lets a model test that was written for one broker run on a cluster."""

import itertools

from mq9.testing.broker import InProcessClient
from mq9.testing.clock import ManualClock
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster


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
