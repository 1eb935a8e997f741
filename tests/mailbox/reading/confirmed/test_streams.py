"""The same for JetStream: a confirmed acknowledgement has the same consequences afterwards."""

from contextlib import closing
from typing import Any, Final

import pytest

from tests.mailbox.reading.confirmed.interruptions import (
    INTERRUPTIONS,
    Deployment,
    Interruption,
    pass_time,
    run_until_reply,
)
from tests.mailbox.reading.confirmed.reports import DONE_REPORTS, PAUSE_S
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.consuming import ack, numbers

SECOND_NS: Final = 10**9
WORDS: Final = [
    *(report.fields for name, report in DONE_REPORTS.items() if name != "result"),
    b"+OK",
    b"-NAK %ds" % PAUSE_S,
]
CONSUMERS: Final[dict[str, dict[str, Any]]] = {
    "explicit": {},
    "all": {"ack_policy": "all"},
    "last attempt": {"max_deliver": 1},
    "backoff": {"max_deliver": 3, "backoff": [30 * SECOND_NS, PAUSE_S * SECOND_NS]},
}
# Seconds after the acknowledgement, which comes 10 s after the delivery. `ack_wait` is 30 s.
MOMENTS_S: Final = (0, 19, 21, 29, 31, PAUSE_S - 1, PAUSE_S + 1, 3 * PAUSE_S)


def play(
    kind: type[Deployment], config: dict[str, Any], word: bytes, interruption: Interruption | None
) -> list[Any]:
    """What a consumer delivers after `word` for the second of three messages."""
    with closing(kind()) as deployment:
        address = deployment.address("$js.S")
        stream, js = address.removeprefix("$js."), JsClient(deployment.host)
        pull = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.C", {"batch": 3, "expires": -1}
        assert "error" not in js.api(f"STREAM.CREATE.{stream}", {"name": stream, "subjects": ["s"]})
        for _ in range(3):
            js.put("s", b"job")
        config = {"durable_name": "C", "ack_policy": "explicit", **config}
        created = js.api(f"CONSUMER.CREATE.{stream}.C", {"stream_name": stream, "config": config})
        assert "error" not in created
        batch = js.request(*pull)
        pass_time(deployment.host, 10)
        replies = js.begin(batch[1].reply, word)
        run_until_reply(deployment.host, lambda: bool(replies))
        assert not replies[0].status
        if interruption is not None:
            interruption.cause(deployment, address)

        js, seen, passed_s = JsClient(deployment.host), [], 0
        for moment_s in MOMENTS_S:
            pass_time(deployment.host, moment_s - passed_s)
            passed_s = moment_s
            for message in [each for each in js.request(*pull) if not each.status]:
                seen.append((moment_s, numbers(message)[:2]))
                assert ack(js, message, b"+WPI")
        return seen


@pytest.mark.slow
@pytest.mark.parametrize("event", INTERRUPTIONS)
@pytest.mark.parametrize("consumer", CONSUMERS)
def test_confirmed_word_has_the_same_consequences(consumer: str, event: str) -> None:
    interruption, config = INTERRUPTIONS[event], CONSUMERS[consumer]
    expected = {word: play(interruption.deployment, config, word, None) for word in WORDS}
    assert any(expected.values()) or consumer == "last attempt"
    assert {
        word: play(interruption.deployment, config, word, interruption) for word in WORDS
    } == expected
