"""Attacks with JetStream streams: their subjects, sources, batches and schedules."""

import json
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from typing import Final

from bench.attacks.target import Attack, Target
from mq9.common.config.limits import (
    DIRECT_SUBJECTS_MAX,
    STREAM_BATCH_MESSAGES_MAX,
    STREAM_SOURCES_MAX,
    STREAM_SUBJECTS_MAX,
)
from tests.support.raw import header_block, publication

Requests = Iterable[bytes]


def _api(call: str, **body: object) -> bytes:
    return publication(
        f"$JS.API.{call}".encode(), json.dumps(body, separators=(",", ":")).encode(), b"r.x"
    )


def _put(subject: str, headers: dict[str, str] | None = None) -> bytes:
    return publication(subject.encode(), b"x", b"r.x", header_block(headers) if headers else b"")


def _attack(rounds: Callable[[], Iterator[Requests]]) -> Attack:
    """Send the requests of each round, and read as many replies. The first round only prepares, and must succeed."""

    def attack(target: Target) -> Iterator[None]:
        client = target.login(timeout_s=120)
        client.sub(b"r.*")
        for number, requests in enumerate(map(list, rounds())):
            client.send(b"".join(requests))
            for _ in requests:
                reply = client.next_frame().payload
                assert number or b'"error":' not in reply[:100], reply
            yield

    return attack


def _full_directory() -> Iterator[Requests]:
    def create(name: int, start: str) -> bytes:
        return _api(
            f"STREAM.CREATE.S{name}",
            subjects=[f"{start}.{each}.n{name}" for each in range(STREAM_SUBJECTS_MAX)],
        )

    yield (create(name, f"s.{name}") for name in range(190))
    for name in count(190):
        yield create(name, "s.*"), _api("STREAM.NAMES", subject="s.*.*.x"), _api("STREAM.LIST")


def _lists() -> Iterator[Requests]:
    yield (_api(f"STREAM.CREATE.S{name}") for name in range(9000))
    while True:
        yield map(_api, ("INFO", "STREAM.NAMES", "STREAM.LIST", "STREAM.CREATE.MORE") * 3)


def _sources() -> Iterator[Requests]:
    sources = [
        {"name": "O", "filter_subject": f"o.{number}"} for number in range(STREAM_SOURCES_MAX)
    ]
    yield (_api(f"STREAM.CREATE.S{name}", sources=sources) for name in range(100))
    while True:
        yield [_api("STREAM.CREATE.O", subjects=["o.*"])]
        yield (_put(f"o.{number}") for number in range(100))
        yield [_api("STREAM.CREATE.ALL", sources=[{"name": f"S{name}"} for name in range(100)])]
        yield [_api("STREAM.DELETE.O")]


def _chain() -> Iterator[Requests]:
    yield (
        _api(f"STREAM.CREATE.S{name}", republish={"src": f"S{name}", "dest": f"S{name + 1}"})
        for name in range(9)
    )
    while True:
        yield [_put("S0")] * 1000


def _old_messages() -> Iterator[Requests]:
    yield (_api(f"STREAM.CREATE.S{name}", max_age=500_000_000) for name in range(50))
    while True:
        yield (_put(f"S{name}") for name in range(50) for _ in range(1000))


def _schedules() -> Iterator[Requests]:
    yield [_api("STREAM.CREATE.S", subjects=["s.*"], allow_msg_schedules=True)]
    while True:
        yield (
            _put(f"s.{each}", {"Nats-Schedule": "* * * * * *", "Nats-Schedule-Target": "s.to"})
            for each in range(10_000)
        )


def _batches() -> Iterator[Requests]:
    yield [_api("STREAM.CREATE.S", subjects=["s.*"], allow_atomic=True, max_msgs_per_subject=1)]
    headers = [
        {"Nats-Batch-Id": "b", "Nats-Batch-Sequence": str(number + 1)}
        for number in range(STREAM_BATCH_MESSAGES_MAX)
    ]
    headers[-1]["Nats-Batch-Commit"] = "1"
    while True:
        yield (_put(f"s.{number}", each) for number, each in enumerate(headers))


def _open_batches() -> Iterator[Requests]:
    while True:
        yield [_api("STREAM.CREATE.S", allow_batched=True)]
        unanswered = b"".join(
            publication(b"S", b"x", b"_INBOX.x.%d.10.ok.1.0.$FI" % number)
            for number in range(20_000)
        )
        yield [unanswered + _api("STREAM.DELETE.S")]


def _keys() -> Iterator[Requests]:
    yield [_api("STREAM.CREATE.S", subjects=["s.*"], allow_direct=True)]
    yield (_put(f"s.{number}") for number in range(10_000))
    get = _api("DIRECT.GET.S", multi_last=[f"s.{number}" for number in range(DIRECT_SUBJECTS_MAX)])
    while True:
        # each key has a reply
        yield [_api("STREAM.INFO.S", subjects_filter=">"), get, *[b""] * DIRECT_SUBJECTS_MAX]


ATTACKS: Final[dict[str, Attack]] = {
    "streams: a full directory": _attack(_full_directory),
    "streams: lists of 9,000": _attack(_lists),
    "streams: 12,800 sources": _attack(_sources),
    "streams: a chain of republishing": _attack(_chain),
    "streams: old messages in 50": _attack(_old_messages),
    "streams: 10,000 schedules at once": _attack(_schedules),
    "streams: the largest atomic batches": _attack(_batches),
    "streams: 20,000 open batches": _attack(_open_batches),
    "streams: INFO and gets of many keys": _attack(_keys),
}
