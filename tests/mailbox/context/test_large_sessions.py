"""The index of a large session: its limits, and that building it delays nobody else."""

import json

import numpy as np
import pytest

from broker_node.registry.jobs import TextVectors
from broker_node.registry.passage import Passage
from broker_node.registry.passage_index import PassageIndex
from broker_node.registry.relevance import words_of
from mq9.common.config.limits import (
    CONTEXT_INDEX_BYTES_MAX,
    CONTEXT_INDEXING_S,
    CONTEXT_VECTOR_BYTES_MAX,
)
from mq9.testing.broker import InProcessBroker, header_block
from tests.mailbox.context.talks import Talk, on_broker

FACT = "The key is under the mat."


@pytest.fixture
def broker():
    broker = InProcessBroker(sync=False, embedding="none")
    yield broker
    broker.close()


def long_talk(broker, count) -> Talk:
    talk = on_broker(broker)
    talk.say(FACT)
    broker.client().send_run("talk", [(b"", b"Report %d." % number) for number in range(count)])
    return talk


def begin_request(client, session):
    """Request a context, and do not run the loop."""
    return client.publish("MSG.SEND.reader", b"key", header_block(session=session, context=1024))


def first_context(talk):
    query = {"from_id": 2, "limit": 1}
    [message] = talk.command("MSG.QUERY.reader", query)["messages"]
    return json.loads(message["headers"]["mq9-context"])


def test_first_context_of_a_large_session_delays_no_other(broker):
    long_talk(broker, 700)
    broker.client().command("MAILBOX.CREATE", {"name": "small"})
    large, small = broker.client(), broker.client()
    large_reply, small_reply = begin_request(large, "talk"), begin_request(small, "small")
    broker.loop.run()
    assert small.decode(small_reply)["msg_id"] < large.decode(large_reply)["msg_id"]


def test_slow_indexing_ends_in_the_background(broker):
    talk, client = long_talk(broker, 700), broker.client()
    begin_request(client, "talk")
    broker.clock.advance(CONTEXT_INDEXING_S)
    broker.loop.run()
    context = first_context(talk)
    texts = [each["text"] for each in context["messages"]]
    assert (FACT in texts, texts[-1]) == (False, "Report 699.")
    assert context["omitted"] + len(texts) == 701

    begin_request(client, "talk")
    broker.clock.advance(CONTEXT_INDEXING_S)
    broker.loop.run()
    assert FACT in talk.command("MSG.QUERY.reader")["messages"][-1]["headers"]["mq9-context"]


def test_message_deleted_during_the_indexing_is_not_quoted(broker):
    talk = long_talk(broker, 700)
    begin_request(broker.client(), "talk")
    for _ in range(3):
        broker.loop.turn()
    talk.command("MSG.DELETE.talk.701")
    assert first_context(talk)["messages"][-1]["text"] == "Report 698."


def test_libraries_are_imported_on_another_thread(broker):
    broker.broker.registry.background.imports_on_thread = True
    talk, client = long_talk(broker, 1), broker.client()
    begin_request(client, "talk")
    broker.loop.run_until(lambda: bool(client.received))
    assert [each["text"] for each in first_context(talk)["messages"]] == [FACT, "Report 0."]


@pytest.mark.long
def test_full_index_drops_the_oldest_until_there_is_space(broker):
    talk = long_talk(broker, 1)
    words = b" ".join(b"%d" % (number % 900 + 100) for number in range(250_000))
    for _ in range(10):
        talk.command("MSG.SEND.talk", words)
    assert FACT not in talk.texts("Where is the mat?")
    assert broker.broker.partition.contexts.histories.memory.used < CONTEXT_INDEX_BYTES_MAX + 4096
    for msg_id in range(3, 13):
        talk.command(f"MSG.DELETE.talk.{msg_id}")
    assert FACT in talk.texts("Where is the mat?")


def add_message(index, msg_id, text="report"):
    words = words_of(text)
    passage = Passage(msg_id, 0, 0, 0, len(text), len(text), 70, False, msg_id, len(words))
    index.add([passage], words.tobytes())


def test_index_keeps_words_with_their_passages():
    index = PassageIndex()
    for msg_id, text in ((5, "red apple pie"), (1, "old barn"), (9, "tall ship"), (3, "blue sky")):
        add_message(index, msg_id, text)
    assert index.remove_oldest(index.keyword_bytes - 1) == 1
    index.remove(5)
    for query, msg_id in (("sky", 3), ("ship", 9)):
        ranking = index.rank(query, None)
        assert (len(ranking), ranking[ranking.best()].msg_id) == (2, msg_id)


@pytest.mark.slow
def test_only_the_newest_passages_keep_their_vectors():
    def vector(axis):
        return np.eye(1, CONTEXT_VECTOR_BYTES_MAX // 4, axis, "<f2").tobytes()  # four of them fit

    index = PassageIndex()
    for msg_id in range(1, 8):
        add_message(index, msg_id)
        assert [each.msg_id for each in index.without_vector(16)] == [msg_id]
        index.set_vectors([msg_id], TextVectors("model", b"", [vector(msg_id)]))
    assert index.size_bytes < CONTEXT_VECTOR_BYTES_MAX + 1024
    for msg_id in range(4, 8):
        ranking = index.rank("", TextVectors("model", vector(msg_id), []))
        assert ranking[ranking.best()].msg_id == msg_id
