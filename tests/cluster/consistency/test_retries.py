"""A task whose input is in a commit has not lost it."""

from mq9.testing.broker import InProcessBroker


def test_correction_right_behind_a_retry_can_be_repeated(broker: InProcessBroker) -> None:
    client = broker.client()
    task = f"box.{client.send('box', b'job', task='new')['task']}"
    for verb in ("CANCEL", "RETRY", "CANCEL"):
        client.publish(f"TASK.{verb}.{task}")
    assert client.command(f"TASK.CORRECT.{task}", b"new")["code"] == "UNAVAILABLE"
    assert client.command(f"TASK.CORRECT.{task}", b"new")["state"] == "submitted"
