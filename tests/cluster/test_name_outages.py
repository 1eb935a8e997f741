"""The simulated cluster serves without its name server, and follows hosts that move."""

import pytest

from mq9.common.net.address_book import AddressBook
from tests.cluster import name_outages
from tests.cluster.name_outages import CLUSTER_ID, NameOutageSimulation
from tests.cluster.simulated_broker import InvariantError
from tests.fuzz.seeds import seeds


@pytest.mark.parametrize("seed", seeds(0, slow=3, long=100))
def test_shards_serve_in_every_schedule(seed):
    name_outages.run(seed)


class ForgetfulBook(AddressBook):
    """It has only the result of the latest look-up, as the resolver of the system has."""

    def _store_result(self, name, result):
        name.answer = name.worked = ()
        super()._store_result(name, result)


class StubbornBook(AddressBook):
    """It keeps the first answer for ever."""

    def _store_result(self, name, result):
        if not name.answer:
            super()._store_result(name, result)


class WithoutMemory(NameOutageSimulation):
    def new_book(self, name):
        return ForgetfulBook(self.directory_of(name), self.resolve, lambda: self.now_s)


class WithoutNewAnswers(NameOutageSimulation):
    def new_book(self, name):
        return StubbornBook(self.directory_of(name), self.resolve, lambda: self.now_s)


class WithoutFiles(NameOutageSimulation):
    def directory_of(self, name):
        return None


class WithoutLearnedMembers(NameOutageSimulation):
    def teach_members(self, nodes):
        nodes.learn(CLUSTER_ID, ())


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", [WithoutMemory, WithoutNewAnswers, WithoutFiles, WithoutLearnedMembers]
)
def test_missing_rule_is_detected(kind):
    with pytest.raises(InvariantError, match="are not served"):
        name_outages.run(1, kind=kind)
