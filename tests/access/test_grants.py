"""Who may do what: the examples of docs/run/access.md, conditions, and errors in a line."""

import re
from datetime import UTC, datetime
from pathlib import Path

import pytest

from broker_node.access.rules.grants import PRIORITIES, Decision, Grants, parse_grant
from broker_node.access.rules.principal import Principal
from mq9.common.config.limits import GRANT_CHARS_MAX, GRANTS_MAX
from mq9.errors import Mq9Error
from mq9.protocol import priority

PLANNER = Principal("planner")
WORKER = Principal("w1", frozenset({"workers"}))
BILLING = Principal("billing", frozenset({"workers"}))


def read(*lines: str) -> Grants:
    return Grants(parse_grant(line) for line in lines)


def decide(
    grants: Grants,
    operation: str,
    where: str,
    client: Principal = PLANNER,
    address: str = "10.0.0.1",
    now_ms: int = 0,
) -> Decision:
    return grants.decide(client, operation, where.encode(), address=address, now_ms=now_ms)


PAGES = "".join(
    (Path(__file__).parents[2] / "docs" / part / "access.md").read_text()
    for part in ("run", "reference")
)
BLOCKS = [
    re.findall(r"^\w.*", block, re.MULTILINE)
    for block in re.findall(r"```conf\n(.*?)```", PAGES, re.DOTALL)
]
GRANTS, LIMITS, SUBSCRIPTIONS = (read(*lines) for lines in BLOCKS[:3])


@pytest.mark.parametrize(
    ("client", "operation", "where", "line"),
    [
        (PLANNER, "send", "orders.eu", "planner may send, receive orders.>"),
        (PLANNER, "receive", "orders.eu.de", "planner may send, receive orders.>"),
        (PLANNER, "manage", "orders.eu", None),
        (PLANNER, "send", "orders", None),
        (PLANNER, "receive", "jobs.a", None),
        (WORKER, "receive", "jobs.a", "group:workers may receive jobs.*"),
        (WORKER, "receive", "jobs.a.b", None),
        (WORKER, "send", "public.a", "anyone may send public.> max-bytes=64KiB until=2027-01-31"),
        (WORKER, "send", "hr.in", "anyone may send hr.in"),
        (BILLING, "send", "hr.in", "billing never send hr.>"),
    ],
)
def test_decision_names_the_line(
    client: Principal, operation: str, where: str, line: str | None
) -> None:
    decision = decide(GRANTS, operation, where, client)
    assert decision.is_permitted == (line is not None and " may " in line)
    assert (str(decision.line) if decision.line else None) == line


def test_wildcard_does_not_match_a_first_token_with_dollar() -> None:
    grants = read("planner may manage >", "planner may manage $agents.*", "planner may manage *.eu")
    assert decide(grants, "manage", "orders").is_permitted
    assert not decide(grants, "manage", "$grants").is_permitted
    assert not decide(grants, "manage", "$mailboxes.eu").is_permitted
    assert decide(grants, "manage", "$agents.writer").is_permitted


def test_empty_address_is_decided_like_any_other() -> None:
    """A command for a task has one if its subject lacks the mailbox."""
    assert not decide(read("planner may receive orders"), "receive", "").is_permitted


def test_permission_ends_after_its_last_day() -> None:
    end_ms = int(datetime(2027, 2, 1, tzinfo=UTC).timestamp() * 1000)
    assert decide(GRANTS, "send", "public.a").valid_until_ms == end_ms
    assert decide(GRANTS, "send", "public.a", now_ms=end_ms - 1).is_permitted
    assert not decide(GRANTS, "send", "public.a", now_ms=end_ms).is_permitted


def test_decision_is_valid_until_one_of_its_lines_ends() -> None:
    grants = read(
        "anyone may send a",
        "planner never send a until=1970-01-01T00:00:01",
        "anyone never send a priority=low until=1970-01-02",
    )
    rejected, permitted = decide(grants, "send", "a"), decide(grants, "send", "a", WORKER)
    assert not rejected.is_permitted
    assert (rejected.valid_until_ms, permitted.valid_until_ms) == (1000, 2 * 86_400_000)


@pytest.mark.parametrize(
    "until", ["2027-01-31T18:00", "2027-01-31T18:00Z", "2027-01-31T19:00+01:00"]
)
def test_time_is_utc_unless_it_names_an_offset(until: str) -> None:
    assert parse_grant(f"planner may send a until={until}").until_ms == 1_801_418_400_000


@pytest.mark.parametrize(
    ("address", "is_permitted"),
    [("10.1.2.3", True), ("::ffff:10.1.2.3", True), ("11.0.0.1", False), ("fd00::1", False)],
)
def test_line_applies_to_clients_in_its_network(address: str, is_permitted: bool) -> None:
    grants = read("anyone may send > from=10.0.0.0/8")
    assert decide(grants, "send", "a", address=address).is_permitted == is_permitted


def test_decision_without_conditions_needs_no_check_of_messages() -> None:
    grants = read(
        "planner may send orders.>",
        "planner may send > max-bytes=1KiB",
        "billing never send > priority=low",
    )
    assert not decide(grants, "send", "orders.eu").is_conditional
    assert decide(grants, "send", "jobs").is_conditional


# --- Conditions on messages -----------------------------------------------------------------------------------------


def test_may_with_a_limit_permits_what_is_within_it() -> None:
    decision = decide(read("planner may send a max-bytes=64KiB priority=normal,low"), "send", "a")
    assert decision.is_message_permitted(64 * 1024, 0, "low")
    assert not decision.is_message_permitted(64 * 1024 + 1, 0, "low")
    assert not decision.is_message_permitted(1, 0, "urgent")


def test_never_with_a_limit_forbids_what_exceeds_it() -> None:
    assert not decide(LIMITS, "send", "a").is_permitted
    decision = decide(
        read("planner may send >", "anyone never send > max-bytes=1MiB rate=2/s"), "send", "a"
    )
    assert [str(line) for line in decision.exceptions] == [
        "anyone never send > max-bytes=1MiB rate=2/s"
    ]
    assert not decision.is_message_permitted((1 << 20) + 1, 0)
    assert [decision.is_message_permitted(1 << 20, 0) for _ in range(3)] == [True, True, False]


def test_never_with_a_priority_forbids_only_this_priority() -> None:
    decision = decide(
        read("planner may send >", "planner never send > priority=critical,urgent"), "send", "a"
    )
    assert not decision.is_message_permitted(1, 0, "critical")
    assert decision.is_message_permitted(1, 0, "normal")


def test_rate_counts_all_addresses_of_a_client_in_one_second() -> None:
    grants = read("anyone may send > rate=2/s")
    first, second = decide(grants, "send", "a"), decide(grants, "send", "b")
    other = decide(grants, "send", "a", WORKER)
    assert first.is_message_permitted(1, 999)
    assert second.is_message_permitted(1, 999)
    assert not first.is_message_permitted(1, 999)
    assert other.is_message_permitted(1, 999)
    assert first.is_message_permitted(1, 1000)


def test_priorities_are_those_of_the_protocol() -> None:
    assert frozenset(priority.NAMES) == PRIORITIES


# --- Subscriptions --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("where", "is_permitted", "exceptions"),
    [
        ("jobs.eu", True, []),
        ("jobs.*", True, []),
        (">", False, []),
        ("jobs.hr.*", False, []),
        ("jobs.hr.in", False, []),
        ("jobs.>", True, [b"jobs.hr.*"]),
        ("jobs.*.in", True, [b"jobs.hr.*"]),
    ],
)
def test_never_can_forbid_a_part_of_a_subscription(
    where: str, is_permitted: bool, exceptions: list[bytes]
) -> None:
    decision = decide(SUBSCRIPTIONS, "subscribe", where)
    assert (decision.is_permitted, [line.where for line in decision.exceptions]) == (
        is_permitted,
        exceptions,
    )
    assert decision.is_conditional == bool(exceptions)


def test_subscription_needs_one_line_for_all_its_subjects() -> None:
    grants = read("planner may subscribe a.*", "planner may subscribe a.*.>")
    assert decide(grants, "subscribe", "a.b").is_permitted
    assert decide(grants, "subscribe", "a.b.>").is_permitted
    assert not decide(grants, "subscribe", "a.>").is_permitted


# --- Errors ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("", "WHO may WHAT WHERE"),
        ("planner may send", "WHO may WHAT WHERE"),
        ("planner can send a", "WHO may WHAT WHERE"),
        ("# planner may send a", "WHO may WHAT WHERE"),
        ("#planner may send a", "#planner: write the name of a client, group:NAME, or anyone"),
        ("group: may send a", "group:: write the name of a client"),
        (
            "planner may sned, receive a",
            "the operations are send, receive, manage, publish, subscribe",
        ),
        ("planner may send orders.*x", "* is one whole token"),
        ("planner may send orders.>.x", "> is one or more at the end"),
        ("planner may send orders, jobs", "write one address or pattern"),
        ("planner may send a..b", "write one address or pattern"),
        (
            "planner may send a speed=1",
            "the conditions are max-bytes=, priority=, rate=, until=, from=",
        ),
        ("planner may send a max-bytes", "for example max-bytes=64KiB"),
        ("planner may send a max-bytes=64KB", "for example max-bytes=64KiB"),
        ("planner may send a max-bytes=0KiB", "for example max-bytes=64KiB"),
        ("planner may send a rate=100", "for example rate=100/s"),
        ("planner may send a priority=high", "for example priority=critical,urgent"),
        ("planner may send a until=tomorrow", "for example until=2027-01-31"),
        ("planner may send a from=10.0.0.1/8", "for example from=10.0.0.0/8"),
        ("planner may send a rate=1/s rate=2/s", "rate= is there twice"),
        (
            "planner may send, receive a max-bytes=1KiB",
            "max-bytes= is possible only for send and publish",
        ),
        ("planner never publish a priority=low", "priority= is possible only for send"),
        ("planner may send a\x1b", "no control characters"),
        (f"planner may send {'a' * GRANT_CHARS_MAX}", "at most 2048 characters"),
    ],
)
def test_error_says_what_is_possible(line: str, text: str) -> None:
    with pytest.raises(Mq9Error) as caught:
        parse_grant(line)
    assert caught.value.code == "INVALID_REQUEST"
    assert text in caught.value.text


def test_number_of_lines_is_limited() -> None:
    line = parse_grant("planner may send a")
    Grants([line] * GRANTS_MAX)
    with pytest.raises(Mq9Error, match="at most 10000 grants"):
        Grants([line] * (GRANTS_MAX + 1))
