"""Random grants decide like the model. `make fuzz` runs many more examples."""

from collections.abc import Iterable
from itertools import product
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker_node.access.rules.grants import Decision, Grants, parse_grant
from broker_node.access.rules.principal import Principal
from mq9.errors import RequestError
from tests.access.model import MATCHED, NETWORKS, PATTERNS, SUBJECTS, Client, Line, Sent, Subscriber


def rows(*columns: Iterable[Any]) -> st.SearchStrategy[tuple[Any, ...]]:
    """A tuple with one value of each column. One choice for all columns is much faster than one for each."""
    return st.sampled_from(list(product(*columns)))


PRINCIPALS = (
    Principal("p", frozenset({"g", "h"})),
    Principal("q"),
    Principal("r", frozenset({"g"})),
)
CLIENTS = [
    Client(principal, address)
    for principal in PRINCIPALS
    for address in ("10.0.0.1", "10.0.0.2", "fd00::1")
]
WHO = ("anyone", "anyone", "p", "q", "group:g", "group:h")
EFFECTS = ("may", "may", "never")
UNTIL_S = (None, None, None, 1, 2)
FROM = (None, None, None, *NETWORKS)
SUBSCRIBE = rows(("subscribe",), WHO, EFFECTS, PATTERNS, UNTIL_S, FROM).map(lambda row: Line(*row))

# Messages have few senders and addresses, so that many messages have the same ones.
# KiB, priority, rate
LIMITS = ((None, None, 1, 2), (None, None, "low", "normal"), (None, None, 1, 2))
SEND = rows(("send",), WHO, EFFECTS, (b"a", b"a.b", b"*", b">"), UNTIL_S, (None,), *LIMITS).map(
    lambda row: Line(*row)
)
# the last one: a pause
MESSAGES = rows(CLIENTS[:4], (b"a", b"a.b"), (0, 1025, 2049), ("low", "normal"), (0, 0, 500, 1000))


def read(lines: list[Line]) -> Grants:
    return Grants(parse_grant(line.text) for line in lines)


@pytest.mark.slow
@pytest.mark.fuzz
@given(st.lists(SUBSCRIBE, max_size=5), rows(CLIENTS, PATTERNS), st.sampled_from(SUBJECTS))
def test_subscriptions_are_decided_like_the_model(
    lines: list[Line], request: tuple[Client, bytes], subject: bytes
) -> None:
    client, pattern = request
    grants = read(lines)

    def decide(where: bytes) -> Decision:
        return grants.decide(client.principal, "subscribe", where, address=client.address, now_ms=0)

    model = Subscriber(lines, client, now_ms=0)
    decision = decide(pattern)
    assert decision.is_permitted == model.is_permitted(pattern)
    assert decide(subject).is_permitted == (subject in model.subjects)
    if decision.is_permitted:
        assert {line.where for line in decision.exceptions} == model.exceptions(pattern)
        assert decision.is_conditional or MATCHED[pattern] <= model.subjects
    for now_ms in (999, 1000, 1999, 2000):
        if now_ms < decision.valid_until_ms:
            assert decision.is_permitted == Subscriber(lines, client, now_ms).is_permitted(pattern)


@pytest.mark.slow
@pytest.mark.fuzz
@given(st.lists(SEND, max_size=5), st.lists(MESSAGES, max_size=8))
def test_messages_are_decided_like_the_model(
    lines: list[Line], messages: list[tuple[Client, bytes, int, str, int]]
) -> None:
    """The test keeps decisions while they are valid, as sessions do."""
    grants, sent = read(lines), Sent(lines)
    decisions: dict[tuple[Client, bytes], Decision] = {}
    now_ms = 0
    for client, address, size, priority, pause_ms in messages:
        now_ms += pause_ms
        decision = decisions.get((client, address))
        if decision is None or now_ms >= decision.valid_until_ms:
            decision = grants.decide(
                client.principal, "send", address, address=client.address, now_ms=now_ms
            )
            decisions[client, address] = decision
        is_permitted = decision.is_permitted and (
            not decision.is_conditional or decision.is_message_permitted(size, now_ms, priority)
        )
        assert is_permitted == sent.is_permitted(client, address, size, priority, now_ms)


@pytest.mark.slow
@pytest.mark.fuzz
@given(st.lists(SUBSCRIBE, max_size=5), st.sampled_from(CLIENTS))
def test_addresses_with_one_shape_have_one_decision(lines: list[Line], client: Client) -> None:
    grants, grantees = read(lines), client.principal.grantees
    by_shape: dict[object, object] = {}
    for where in (
        *PATTERNS,
        *SUBJECTS[:65],
        b"y",
        b"*y",
        b">y",
        b"a.y",
        b"y.*",
        b"a.y.>",
        b"a.*y",
        b"$y.a",
    ):
        found = grants.decide(
            client.principal, "subscribe", where, address=client.address, now_ms=0
        )
        decision = (
            found.is_permitted,
            found.line,
            found.valid_until_ms,
            found.is_conditional,
            found.exceptions,
        )
        assert by_shape.setdefault(grants.shape(grantees, where), decision) == decision


def test_mailboxes_under_one_pattern_have_one_shape() -> None:
    grants = Grants(
        map(
            parse_grant,
            ("anyone may send orders.>", "anna never send orders.7", "bert never send orders.8"),
        )
    )
    shapes = [grants.shape(("anyone", "anna"), b"orders.%d" % number) for number in (6, 7, 8, 9)]
    assert shapes[0] == shapes[2] == shapes[3] != shapes[1]


@pytest.mark.fuzz
@given(
    st.tuples(st.sampled_from(["a may send ", "a never subscribe ", ""]), st.text(max_size=30)).map(
        "".join
    )
)
def test_any_text_is_a_grant_or_an_invalid_request(text: str) -> None:
    try:
        grant = parse_grant(text)
    except RequestError:
        return
    assert parse_grant(str(grant)) == grant
