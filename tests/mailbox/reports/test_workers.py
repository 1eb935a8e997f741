"""The workers in MAILBOX.INFO."""

from mq9.testing.broker import InProcessBroker


def test_worker_has_its_load_and_its_last_contact(broker: InProcessBroker) -> None:
    client, worker = broker.client(), broker.client()
    client.command("MAILBOX.CREATE", {"name": "jobs"})
    for _ in range(3):
        client.send("jobs", b"job")
    config = {"fence": True, "worker": "host:7", "version": "2.4", "num_msgs": 2}
    worker.command("MSG.FETCH.jobs", {"group_name": "g", "deliver": "earliest", "config": config})
    fetched_ms = broker.clock.real_ms()
    broker.advance(5)
    (found,) = client.command("MAILBOX.INFO.jobs", {"workers": True})["workers"]
    assert (found["name"], found["version"], found["working"]) == ("host:7", "2.4", 2)
    assert found["last_contact_ms"] == fetched_ms
    assert "workers" not in client.command("MAILBOX.INFO.jobs")
