"""A broker has one report for an election in flight, so that no retry overtakes a newer report."""

from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.features import FEATURE_LEVEL
from tests.cluster.single_replicator import SLOT, SingleReplicator


def test_election_report_waits_for_the_previous_reply():
    broker = SingleReplicator()
    broker.session.config = meta.ClusterConfig(slots=SLOT + 1, feature_level=FEATURE_LEVEL)
    broker.session.slots[SLOT].primary = ""
    broker.start()
    broker.tick(100)
    [reply] = broker.session.unanswered_reports

    reply(False)
    broker.tick(100)
    assert len(broker.session.unanswered_reports) == 2
