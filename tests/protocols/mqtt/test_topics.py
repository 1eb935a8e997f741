"""Topics as subjects: the mapping is reversible, and a filter matches the same messages in both forms."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from paho.mqtt.client import topic_matches_sub

from broker_node.commands.forwardable import NullClient
from broker_node.protocols.mqtt.wire.packets import MqttError, Reason
from broker_node.protocols.mqtt.wire.topics import (
    is_hidden,
    matches,
    split_share,
    starts_with_wildcard,
    to_subject,
    to_subjects,
    to_topic,
)
from broker_node.pubsub.router import CoreRouter
from broker_node.pubsub.sublist import Subscription
from mq9.common.config.limits import MQTT_SUBJECT_BYTES_MAX
from mq9.nats.subjects import is_valid_publication, is_valid_subscription

LEVELS = st.sampled_from(["", "a", "*", ">", ".", " ", "$x"])


@pytest.mark.parametrize(
    ("topic", "subject"),
    [
        ("home/lamp", b"home.lamp"),
        ("home/v1.2/x/", b"home.v1//2.x./"),
        ("/a//b", b"/.a./.b"),
        ("living room/\t", b"living/_room./09"),
        ("*/>/a*", b"/*./>.a*"),
        ("küche", "küche".encode()),
    ],
)
def test_topic_has_its_subject(topic: str, subject: bytes) -> None:
    assert (to_subject(topic), to_topic(subject)) == (subject, topic)


@settings(max_examples=50)
@given(st.text("a/. _*>09\t\r\n\x7fé", min_size=1, max_size=12))
def test_every_topic_comes_back_from_a_valid_subject(topic: str) -> None:
    subject = to_subject(topic)
    assert is_valid_publication(subject)
    assert to_topic(subject) == topic


@pytest.mark.parametrize(
    "subject", [b"a/b", b"a.+", b"a#", b"\xff", b"/41", b"/00", b"a/*", b"///", b"/"]
)
def test_some_subjects_have_no_topic(subject: bytes) -> None:
    """Otherwise a message could have a topic that its filter does not match, or that of a subject with other grants."""
    assert to_topic(subject) is None


@settings(max_examples=50)
@given(
    st.lists(LEVELS | st.just("+"), max_size=3),
    st.booleans(),
    st.lists(LEVELS, min_size=1, max_size=3),
)
def test_filter_matches_as_in_paho(wanted: list[str], is_open: bool, levels: list[str]) -> None:
    pattern, topic = "/".join([*wanted, "#"] if is_open else wanted) or "a", "/".join(levels) or "a"
    core, subject = CoreRouter(), to_subject(topic)
    for each in to_subjects(pattern):
        assert is_valid_subscription(each)
        core.subscribe(Subscription(NullClient(), each, b"", b""))
    received = (
        0
        if starts_with_wildcard(pattern) and is_hidden(subject)
        else core.publish(subject, b"", b"", b"", None)
    )
    assert received == matches(pattern, topic) == topic_matches_sub(pattern, topic)


def test_first_wildcard_matches_no_replies_of_others() -> None:
    assert [matches(each, "_INBOX/x") for each in ("#", "+/x", "_INBOX/#")] == [False, False, True]
    assert [is_hidden(each) for each in (b"_INBOX.x", b"$SYS.x", b"_INBOXES.x")] == [
        True,
        True,
        False,
    ]


@pytest.mark.parametrize(
    "topic",
    ["", "a/+", "a#", "\0", "." * (MQTT_SUBJECT_BYTES_MAX // 2 + 1)],
    ids=lambda text: repr(text[:5]),
)
def test_invalid_topic_is_refused(topic: str) -> None:
    with pytest.raises(MqttError) as raised:
        to_subject(topic)
    assert raised.value.reason == Reason.TOPIC_NAME_INVALID


@pytest.mark.parametrize(
    "pattern", ["", "a+", "a/#/b", "a/b#", "$share/g", "$share//a", "$share/g+/a", "$share/g/"]
)
def test_invalid_filter_is_refused(pattern: str) -> None:
    with pytest.raises(MqttError) as raised:
        to_subjects(split_share(pattern)[1])
    assert raised.value.reason == Reason.TOPIC_FILTER_INVALID


def test_shared_filter_has_a_group() -> None:
    assert [split_share(each) for each in ("$share/g/a/#", "a/#")] == [("g", "a/#"), ("", "a/#")]
