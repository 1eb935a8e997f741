"""A request that was stored succeeds when it is repeated, whatever its session permits by then."""

import pytest

from mq9.testing.broker import InProcessBroker, header_block
from tests.mailbox.writing.sends import fetch, stored

CAPACITY = 8  # messages in a mailbox
GENERATED_ID = "1%030x"  # as a client library makes it


@pytest.fixture
def client():
    broker = InProcessBroker(embedding="none", max_mailbox_messages=CAPACITY)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "in"})
    client.command("MAILBOX.CREATE", {"name": "talk", "retention": "forever"})
    yield client
    broker.close()


def fill_session(client):
    for _ in range(CAPACITY):
        client.send("talk", b"filler")


def remove_session(client):
    client.command("MAILBOX.REMOVE.talk")


@pytest.mark.parametrize(
    ("obstruct", "code"), [(fill_session, "MAILBOX_FULL"), (remove_session, "MAILBOX_NOT_FOUND")]
)
@pytest.mark.parametrize("options", [{}, {"task": "new"}], ids=["message", "task"])
def test_repeated_send_needs_no_capacity_in_its_session(client, options, obstruct, code):
    def send(number):
        return client.send("in", b"job", session="talk", msg_id=GENERATED_ID % number, **options)

    first = send(0)
    assert first["error"] == ""
    obstruct(client)
    assert send(0) == {**first, "duplicate": True}
    assert send(1)["code"] == code
    assert len(stored(client, "in")) == 1


@pytest.mark.slow
def test_repeated_entry_needs_no_capacity_in_its_session(client):
    task = client.send("in", b"job", session="talk", task="new", context=1024)["task"]
    body = {"fence": fetch(client)["fence"], "append": "an entry"}

    def append(request_id):
        return client.command(f"TASK.HISTORY.in.{task}", body, header_block(msg_id=request_id))

    first = append("first")
    assert first == {"error": "", "session": "talk"}
    # An open task may use the overdraft of the session.
    codes = (append(f"filler{number}").get("code") for number in range(10_000))
    assert next(filter(None, codes)) == "MAILBOX_FULL"
    assert append("first") == first
