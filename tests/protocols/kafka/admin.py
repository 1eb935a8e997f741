"""The requests of an admin client, and those that give a group members and offsets."""

from broker_node.protocols.kafka import messages as kafka
from broker_node.protocols.kafka.codec import encode
from tests.protocols.kafka.raw import RawKafka

SESSION_MS = 60_000


def create(
    client: RawKafka, topic: kafka.NewTopic, version: int = 4, *, only_validates: bool = False
) -> kafka.CreatedTopic:
    request = kafka.CreateTopicsRequest([topic], 10_000, only_validates)
    return client.call(request, version, kafka.CreateTopicsResponse).topics[0]


def metadata(client: RawKafka, topic: str, *, may_create: bool = False) -> kafka.TopicMetadata:
    request = kafka.MetadataRequest([topic], may_create)
    return client.call(request, 7, kafka.MetadataResponse).topics[0]


def configs(client: RawKafka, topic: str, *keys: str, version: int = 2) -> kafka.ResourceConfigs:
    resource = kafka.ConfigResource(kafka.TOPIC_RESOURCE, topic, list(keys) or None)
    request = kafka.DescribeConfigsRequest([resource])
    return client.call(request, version, kafka.DescribeConfigsResponse).resources[0]


def listed(client: RawKafka, *states: str, version: int = 4) -> list[str]:
    reply = client.call(kafka.ListGroupsRequest(list(states)), version, kafka.ListGroupsResponse)
    assert not reply.error, reply
    return sorted(group.name for group in reply.groups)


def described(client: RawKafka, *groups: str, version: int = 5) -> list[kafka.DescribedGroup]:
    request = kafka.DescribeGroupsRequest(list(groups))
    return client.call(request, version, kafka.DescribeGroupsResponse).groups


def commit(client: RawKafka, group: str, topic: str) -> int:
    """Commit an offset without being a member, and return the error."""
    offsets = [kafka.CommittedTopic(topic, [kafka.CommittedPartition(0, 1, -1, "")])]
    request = kafka.OffsetCommitRequest(group, -1, "", None, -1, offsets)
    return client.call(request, 7, kafka.OffsetCommitResponse).topics[0].partitions[0].error


def join(client: RawKafka, group: str, topic: str) -> kafka.JoinGroupResponse:
    """Join as the instance `one`."""
    no_user_data = b"\xff" * 4
    protocol = kafka.GroupProtocol(
        "range", encode(kafka.Subscription(0, [topic]), 0) + no_user_data
    )
    request = kafka.JoinGroupRequest(
        group, SESSION_MS, SESSION_MS, "", "one", "consumer", [protocol]
    )
    return client.call(request, 5, kafka.JoinGroupResponse)


def log_in(client: RawKafka, key: str) -> None:
    client.call(kafka.SaslHandshakeRequest("PLAIN"), 1, kafka.SaslHandshakeResponse)
    request = kafka.SaslAuthenticateRequest(f"\0token\0{key}".encode())
    reply = client.call(request, 1, kafka.SaslAuthenticateResponse)
    assert not reply.error, reply
