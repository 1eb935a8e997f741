"""Attacks with the consumers of a stream."""

import json
from collections.abc import Callable, Iterable, Iterator
from itertools import count, islice, product
from typing import Any, Final

from bench.attacks.target import Attack, Target
from mq9.common.config.limits import CONSUMER_WAITING_MAX, STREAM_CONSUMERS_MAX
from tests.support.raw import RawClient, publication

Frames = Callable[[], Iterable[bytes]]
AT_ONCE: Final = 500  # requests
# all of them include a.a.a.a.a.a.a.a.a.a
MIXED: Final = [".".join(tokens) for tokens in product("a*", repeat=10)]


def api(call: str, **body: Any) -> bytes:
    return publication(f"$JS.API.{call}".encode(), json.dumps(body).encode(), b"r.x")


def stream(retention: str = "limits") -> bytes:
    return api("STREAM.CREATE.S", name="S", subjects=["s.>"], retention=retention)


def consumer(name: object, *filters: str, **config: Any) -> bytes:
    config |= {"durable_name": f"c{name}", "ack_policy": "explicit", "filter_subjects": filters}
    return api(f"CONSUMER.CREATE.S.c{name}", stream_name="S", config=config)


def messages(form: str, total: int = AT_ONCE) -> list[bytes]:
    return [publication(form.format(number).encode(), b"x", b"r.x") for number in range(total)]


def exchange(client: RawClient, frames: Iterable[bytes]) -> int:
    """Send requests, and wait for their replies. Returns how many have failed."""
    failed, rest = 0, iter(frames)
    while part := list(islice(rest, AT_ONCE)):
        client.send(b"".join(part))
        replies = (frame for frame in iter(client.next_frame, None) if frame.subject == b"r.x")
        failed += sum(b'"err_code"' in frame.payload for frame in islice(replies, len(part)))
    return failed


def log_in(target: Target, user: int = 0) -> RawClient:
    client = target.login(user, timeout_s=60)
    for subject in (b"r.*", b"out"):
        client.sub(subject)
    return client


def with_stream(retention: str, prepare: Frames, *repeated: Frames) -> Attack:
    """No request may fail."""

    def attack(target: Target) -> Iterator[None]:
        client = log_in(target)
        failed = exchange(client, [stream(retention)]) + exchange(client, prepare())
        while not failed:
            yield
            failed = sum(exchange(client, frames()) for frames in repeated)
        raise RuntimeError(f"{failed} requests have failed")

    return attack


def all_consumers(target: Target) -> Iterator[None]:
    """Take every place for consumers, and delete the stream."""
    client, other = log_in(target), log_in(target, 1)
    while True:
        yield
        exchange(client, [stream()])
        exchange(client, map(consumer, range(STREAM_CONSUMERS_MAX)))
        if exchange(other, [consumer("other"), api("CONSUMER.LIST.S")]):
            raise RuntimeError("another user gets no consumer")
        exchange(client, [api("STREAM.DELETE.S")])


def all_requests(target: Target) -> Iterator[None]:
    """Take every place for pull requests, and disconnect."""
    other, subject = log_in(target, 1), b"$JS.API.CONSUMER.MSG.NEXT.S.c0"
    exchange(other, [stream()])
    exchange(other, [consumer(0, max_waiting=CONSUMER_WAITING_MAX)])
    for repeat in count():
        yield
        client = log_in(target)
        client.sub(b"_INBOX.%d.*" % repeat)
        client.send(
            b"".join(
                publication(subject, b"", b"_INBOX.%d.%d" % (repeat, each))
                for each in range(CONSUMER_WAITING_MAX)
            )
        )
        client.flush()
        if b" 408 " not in other.request(subject, b'{"expires":1000000}').header:
            raise RuntimeError("the request of another user cannot wait")
        client.close()


ATTACKS: Final[dict[str, Attack]] = {
    "100 consumers with 256 filters": with_stream(
        "limits",
        lambda: (consumer(n, *(f"s.*.{n}-{k}" for k in range(256))) for n in range(100)),
        lambda: messages("s.{}.new"),
    ),
    "1,024 filters that all match": with_stream(
        "limits",
        lambda: (consumer(n, f"s.{each}.*") for n, each in enumerate(MIXED)),
        lambda: messages(f"s.{MIXED[0]}.{{}}"),
    ),
    "5,000 push consumers, and purges": with_stream(
        "limits",
        lambda: (consumer(n, deliver_subject="out") for n in range(5000)),
        lambda: messages("s.{}"),
        lambda: [api("STREAM.PURGE.S")],
    ),
    "interest stream with 2,000 consumers": with_stream(
        "interest",
        lambda: [*(consumer(n, f"s.{n}") for n in range(2000)), *messages("s.{}", 2000)],
        lambda: [consumer("more")],
        lambda: [api("CONSUMER.DELETE.S.cmore")],
    ),
    "work queue with 2,000 consumers": with_stream(
        "workqueue",
        lambda: (consumer(n, f"s.{n}.x") for n in range(2000)),
        lambda: [consumer("more", *(f"s.*.{k}" for k in range(256)))],
    ),
    "all consumers of a stream": all_consumers,
    "all pull requests of a consumer": all_requests,
}
