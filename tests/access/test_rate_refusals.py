"""A refusal has a time to retry exactly if a retry can succeed."""

import pytest

import mq9
from broker_node.access.rules.principal import Identity, Principal
from mq9.testing.broker import InProcessBroker


@pytest.fixture
def broker(tmp_path):
    (path := tmp_path / "access").write_text("")
    running = InProcessBroker(access_file=str(path), embedding="none")
    running.client().command("MAILBOX.CREATE", {"name": "box"})
    running.broker.access.load("planner may send box rate=2/s max-bytes=1KiB")
    yield running
    running.close()


@pytest.fixture
def planner(broker):
    client = broker.client()
    identity = Identity(Principal("planner"), "none", "")
    client.access = broker.broker.access.access_of(identity, "192.0.2.1")
    return client


def test_send_succeeds_after_the_time_to_retry(broker, planner):
    broker.advance(0.3)
    *_, refused = (planner.send("box", b"x") for _ in range(3))
    assert refused["code"] == "FORBIDDEN"
    broker.advance((refused["retry_after_ms"] - 5) / 1000)
    assert 0 < planner.send("box", b"x")["retry_after_ms"] <= 6
    broker.advance(0.01)
    assert planner.send("box", b"x")["msg_id"] == 3


@pytest.mark.parametrize(("address", "payload"), [("box", b"x" * 2000), ("other", b"x")])
def test_other_refusals_have_no_time_to_retry(planner, address, payload):
    for _ in range(2):
        planner.send("box", b"x")
    refused = planner.send(address, payload)
    assert (refused["code"], refused.get("retry_after_ms")) == ("FORBIDDEN", None)


@pytest.mark.anyio
@pytest.mark.slow
async def test_routed_send_has_a_time_to_retry(start_server, tmp_path):
    places = (">", "$mailboxes", "$agents", "$agents.>")
    lines = [f"anyone may send, receive, manage {where}" for where in places]
    (path := tmp_path / "access").write_text(
        "\n".join([*lines, "anyone never send payer rate=1/s"])
    )
    server = start_server(embedding="none", access_file=str(path))
    async with mq9.connect(server.url) as client, client.agent("payer", "Pays invoices"):
        with pytest.raises(mq9.RateLimited) as caught:  # a new second can begin at any time
            for _ in range(20):
                await client.send(mq9.Capability("Pays invoices"), "x")
    assert 0 < caught.value.retry_after_s <= 1
