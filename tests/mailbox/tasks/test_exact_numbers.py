"""The broker passes on the numbers of questions, answers and results as they are written."""

import msgspec
import pytest

from broker_node.mailbox.state.questions import as_json
from mq9.testing.broker import InProcessBroker
from tests.mailbox.tasks.commands import fetch, send, update

NUMBERS = [b"19.90", b"98765432109876543.21", b"123456789012345678901234567890"]


@pytest.mark.parametrize("number", NUMBERS)
@pytest.mark.parametrize("is_answered", [True, False], ids=["answer", "default"])
def test_answer_keeps_its_digits(broker: InProcessBroker, number: bytes, is_answered: bool) -> None:
    client, raw = broker.client(), msgspec.Raw(number)
    task = send(client)["task"]
    ask = {"type": "number", "choices": [raw], "default": raw, "timeout_ms": 1000}
    assert not update(client, fetch(client)[0], state="input-required", event="?", ask=ask)["error"]
    command = f"TASK.ANSWER.box.{task}"
    assert number.decode() in client.command(command, {"answer": 1})["error"]

    if is_answered:
        assert not client.command(command, {"answer": raw})["error"]
    else:
        broker.advance(2000)

    assert fetch(client)[0]["payload"] == number.decode()


def test_result_of_a_plain_reply_keeps_its_digits() -> None:
    assert as_json("", b"[%b]" % b", ".join(NUMBERS)) == b"[%b]" % b",".join(NUMBERS)
    assert as_json("", b"[1e400]") == b'"[1e400]"'  # No client could decode this number.
