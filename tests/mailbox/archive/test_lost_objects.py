"""An archive moves to a replica of its bucket, or loses objects."""

from contextlib import closing

import pytest

from mq9.common.config.limits import UNUSED_OBJECT_S
from tests.mailbox.archiving_broker import ArchivingBroker
from tests.support.awkward_s3 import awkward_store
from tests.support.s3 import BUCKET

pytestmark = pytest.mark.slow

FIRST, REPLICA = f"{BUCKET}/eu", f"{BUCKET}/us/copy"


@pytest.fixture
def store(tmp_path, monkeypatch):
    """It has three objects, with two messages each."""
    with awkward_store(tmp_path) as (store, variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        with closing(ArchivingBroker(tmp_path / "data", archive=f"s3://{FIRST}")) as host:
            client = host.client()
            client.command("MAILBOX.CREATE", {"name": "box", "storage": "archive"})
            for _ in range(6):
                client.send("box", b"message")
            host.upload()
        yield store


@pytest.fixture(params=[FIRST, REPLICA])
def host(request, store, tmp_path):
    """A broker whose archive has stayed, or has moved."""
    store.objects = {key.replace(FIRST, request.param): data for key, data in store.objects.items()}
    with closing(ArchivingBroker(tmp_path / "data", archive=f"s3://{request.param}")) as host:
        yield host


def consume(host):
    """Return the ids that a group gets, and the code of the error that stops it."""
    client, ids = host.client(), list[int]()
    fetch = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 0}}
    while (reply := host.call(client, "MSG.FETCH.box", fetch)).get("messages"):
        ids += [each["msg_id"] for each in reply["messages"]]
        host.call(client, "MSG.ACK.box", {"group_name": "g", "msg_id": ids[-1]})
    return ids, reply.get("code")


def purge(host, what="missing", after=None):
    """Return the number of removed messages, or the code of an error."""
    client, removed = host.client(), 0
    while after != "":
        reply = host.call(client, "MAILBOX.PURGE.box", {"what": what, "after": after})
        if reply["error"]:
            return reply["code"]
        removed, after = removed + reply["removed"], reply["next"]
    return removed


def test_objects_are_read_and_deleted_where_they_are(store, host):
    assert consume(host) == ([1, 2, 3, 4, 5, 6], None)
    assert not host.broker.archive_problem
    host.client().command("MAILBOX.REMOVE.box")
    host.advance(1)
    host.clock.advance(UNUSED_OBJECT_S)
    host.advance(6)
    host.loop.run_until(lambda: not store.objects and not host.broker.objects.uploads_waiting)


def test_operator_skips_missing_and_corrupt_objects(store, host):
    first, _, last = sorted(store.objects)
    del store.objects[first]
    store.objects[last] = b"something else"
    assert consume(host) == ([], "UNAVAILABLE")
    assert "--what missing" in host.broker.archive_problem
    assert purge(host) == 4
    assert not host.broker.archive_problem
    assert consume(host) == ([3, 4], None)
    host.restart()
    assert host.client().command("MAILBOX.INFO.box")["messages"] == 2


def test_object_that_is_back_ends_the_alarm_and_stays(store, host):
    objects, store.objects = store.objects, {}
    assert consume(host) == ([], "UNAVAILABLE")
    assert host.broker.archive_problem
    store.objects = objects
    host.advance(11)
    host.loop.run_until(lambda: not host.broker.archive_problem)
    assert purge(host) == 0


@pytest.mark.parametrize("what", ["missing", "unreachable"])
def test_outage_is_no_reason_to_skip(store, host, what):
    store.fail("GET", 403, "AccessDenied", times=2)
    assert purge(host, what) == "UNAVAILABLE"
    assert not host.broker.contents.missing.by_key


def test_unconfirmed_loss_needs_its_own_word(store, tmp_path):
    """The replica lacks an object, and the first bucket cannot be read."""
    with closing(ArchivingBroker(tmp_path / "data", archive=f"s3://{REPLICA}")) as host:
        for what, outcome in (("missing", "UNAVAILABLE"), ("unreachable", 2)):
            store.fail("GET", 404, "NoSuchKey")
            store.fail("GET", 404, "NoSuchBucket")
            assert purge(host, what) == outcome
        assert consume(host) == ([3, 4, 5, 6], None)
