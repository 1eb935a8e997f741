"""Creates topics, reads settings, and follows a group through its states, in each version.

The result has a line for each reply. It omits texts, ids, and the settings that only Kafka has.
"""

import time
from collections.abc import Callable, Iterator

from broker_node.protocols.kafka import messages as kafka
from broker_node.protocols.kafka.messages import NewConfig, NewTopic
from tests.protocols.kafka.admin import commit, configs, create, described, join, listed, metadata
from tests.protocols.kafka.raw import RawKafka

GROUP = "reported"
READY_S = 60


def administer(client: RawKafka, topic: str) -> list[str]:
    """The broker must have this topic, and no groups."""
    return [*_topics(client, topic), *_groups(client, topic)]


def _wait_until(is_ready: Callable[[], bool]) -> None:
    """Kafka applies a change a moment after its reply. Each check waits for another reply."""
    until_s = time.monotonic() + READY_S
    while not is_ready():
        assert time.monotonic() < until_s, "the broker is not ready"


def _topics(client: RawKafka, existing: str) -> Iterator[str]:
    unlimited = [NewConfig("retention.ms", "-1")]
    for version in (2, 3, 4):  # Kafka 4 has dropped the earlier ones.
        name = f"New_topic-{version}"
        for topic in (
            NewTopic(name, 1, 1, configs=unlimited),
            NewTopic(name, 1, 1),
            NewTopic(existing, 1, 1),
            NewTopic("no spaces", 1, 1),
            NewTopic("x" * 250, 1, 1),
            NewTopic("refused", 0, 1),
            NewTopic("refused", 1, 0),
            NewTopic("refused", 1, 3),
            NewTopic("refused", 1, 1, configs=[NewConfig("unknown", "1")]),
            NewTopic("refused", 1, 1, configs=[NewConfig("cleanup.policy", "never")]),
        ):
            yield f"create {version} {topic}: {create(client, topic, version).error}"
    yield f"validate: {create(client, NewTopic('validated'), only_validates=True).error}"
    yield f"defaults: {create(client, NewTopic('defaults')).error}"
    twice = kafka.CreateTopicsRequest([NewTopic("twice")] * 2, 10_000)
    yield f"twice: {[each[:2] for each in client.call(twice, 4, kafka.CreateTopicsResponse).topics]}"
    _wait_until(lambda: not metadata(client, "defaults").error)
    for name in ("New_topic-4", "defaults", "validated", "refused", "twice"):
        found = metadata(client, name)
        yield f"metadata {name}: {found.error} {len(found.partitions)}"
    for version in (1, 2):
        for name in ("New_topic-4", "validated"):
            reply = configs(client, name, "retention.ms", "cleanup.policy", "x", version=version)
            yield f"configs {version} {name}: {reply.error} {sorted(c[:2] for c in reply.configs)}"


def _groups(client: RawKafka, topic: str) -> Iterator[str]:
    finding = kafka.FindCoordinatorRequest(GROUP)
    _wait_until(lambda: not client.call(finding, 2, kafka.FindCoordinatorResponse).error)
    _wait_until(lambda: not described(client, GROUP)[0].error)
    yield from _reports(client)
    joined = join(client, GROUP, topic)
    yield from _reports(client)
    assignments = [kafka.Assignment(joined.member, b"partitions")]
    sync = kafka.SyncGroupRequest(GROUP, joined.generation, joined.member, "one", assignments)
    yield f"sync: {client.call(sync, 3, kafka.SyncGroupResponse)}"
    yield from _reports(client)
    members = [kafka.LeavingMember("stranger"), kafka.LeavingMember("", "one")]
    left = client.call(kafka.LeaveGroupRequest(GROUP, members=members), 3, kafka.LeaveGroupResponse)
    yield f"leave: {left.error} {[each.error for each in left.members]}"
    yield f"commit: {commit(client, GROUP, topic)}"
    yield from _reports(client)
    for version in range(1, 8):
        request = kafka.OffsetFetchRequest(GROUP, [kafka.OffsetFetchTopic(topic, [0])])
        yield f"offsets {version}: {client.call(request, version, kafka.OffsetFetchResponse)}"


def _reports(client: RawKafka) -> Iterator[str]:
    for version in range(5):
        yield f"list {version}: {client.call(kafka.ListGroupsRequest(), version, kafka.ListGroupsResponse)}"
    yield f"stable: {listed(client, 'Stable')}"
    for version in range(6):
        (group,) = described(client, GROUP, version=version)
        members = [member._replace(member="") for member in group.members]
        yield f"describe {version}: {group._replace(members=members)}"
