"""Creates, fills and reads the streams of a broker in this process."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from mq9.nats.frames import Publish
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.protocols.jetstream.clients import JsClient

CONFIG = {"subjects": ["s.>"], "allow_direct": True, "allow_rollup_hdrs": True}


def create(js: JsClient, name: str, **config: object) -> dict[str, Any]:
    reply = js.api(f"STREAM.CREATE.{name}", config)
    assert "error" not in reply, reply
    return reply


def stored(js: JsClient, name: str) -> list[tuple[int, str]]:
    """The sequences and subjects of a stream."""
    found: list[tuple[int, str]] = []
    while each := js.api(
        f"STREAM.MSG.GET.{name}", {"seq": found[-1][0] + 1 if found else 1, "next_by_subj": ">"}
    ).get("message"):
        found.append((each["seq"], each["subject"]))
    return found


def put(js: JsClient, *subjects: str) -> None:
    for subject in subjects:
        js.post(subject, b"m")
    js.broker.loop.run()


def fill(js: JsClient, subject: str, count: int) -> None:
    """Store `count` messages, at most 250 or a multiple."""
    for _ in range(0, count, 250):
        js.broker.broker.publisher.publish_burst(
            js, [Publish(subject.encode(), b"", b"", b"m")] * min(count, 250), wants_echo=True
        )
        js.broker.loop.run()


def state(js: JsClient, name: str = "S") -> tuple[int, int, dict[str, int]]:
    """The first sequence of a stream, its bytes, and the message count of each subject."""
    found = js.api(f"STREAM.INFO.{name}", {"subjects_filter": ">"})["state"]
    subjects = found.get("subjects", {})
    assert (found["messages"], found.get("num_subjects", 0)) == (
        sum(subjects.values()),
        len(subjects),
    )
    return found["first_seq"], found["bytes"], subjects


@contextmanager
def short_iterations(js: JsClient, calls_max: int = ITERATION_CALLS_MAX) -> Iterator[None]:
    """Assert that no iteration of the event loop does too much work during the block."""
    with WorkCounter(js.broker.loop) as work:
        yield
    assert work.most <= calls_max
