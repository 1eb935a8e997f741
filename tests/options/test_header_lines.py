"""`value`, `has`, `without` and `with_values` follow the rule of the parser of a SEND, for each option and spelling."""

from typing import Final

import pytest

from mq9.protocol.headers import (
    HIDDEN_HEADERS,
    has,
    parse_send_headers,
    value,
    values,
    with_values,
    without,
)
from mq9.protocol.options import NO_OPTIONS, OPTIONS, Option

READ: Final = (b"%b: %b", b"%b:%b", b"%b \t:\t %b \t")
IGNORED: Final = (
    b" %b: %b",
    b"%b\x0b: %b",
    b"x-%b: %b",
    b"%b-x: %b",
    b"a: b\n%b: %b",
    b"a: %b: %b",
)
# The broker reads these in more spellings, because some clients do.
WIDER: Final = ("mq9-context", "mq9-object")


def block(*lines: bytes) -> bytes:
    return b"\r\n".join((b"NATS/1.0", *lines, b"", b""))


@pytest.mark.parametrize("option", OPTIONS, ids=lambda option: option.header)
def test_functions_find_the_lines_that_the_parser_reads(option: Option) -> None:
    others = [": ".join(option.needs).encode()] if option.needs else []
    field, example = option.fields.split()[0], option.example.encode()
    absent = getattr(parse_send_headers(block(*others)), field)
    for name in (option.header, option.header.upper(), option.header.title()):
        for form in READ:
            sent = block(form % (name.encode(), example), *others)
            assert getattr(parse_send_headers(sent), field) != absent
            assert has(sent, option.header)
            assert value(sent, option.header) == example
            assert without(sent, option.header) == block(*others)
        for form in IGNORED:
            sent = block(form % (name.encode(), example), *others)
            assert option.header in WIDER or getattr(parse_send_headers(sent), field) == absent
            assert not has(sent, option.header)
            assert value(sent, option.header) == b""


def test_first_line_counts_and_all_are_removed() -> None:
    sent = block(b"mq9-key:", b"a: b", b"MQ9-KEY: second", b"mq9-tags: t")
    assert parse_send_headers(sent).key == value(sent, "mq9-key") == b""
    assert has(sent, "mq9-ttl", "mq9-key")
    assert values(sent, "mq9-key", "mq9-tags", "mq9-ttl") == {b"mq9-key": b"", b"mq9-tags": b"t"}
    assert without(sent, "mq9-key", "mq9-tags") == block(b"a: b")


def test_star_stands_for_the_rest_of_a_name() -> None:
    sent = block(b"Mq9-Dead-Letter-From: a", b"mq9-dead: b", b"mq9-dead-letter-reason : c")
    assert without(sent, "mq9-dead-letter-*") == block(b"mq9-dead: b")


def test_removed_line_does_not_join_two_half_line_ends() -> None:
    sent = block(b"a: b\r", b"mq9-key: k\nmq9-priority: critical")
    assert parse_send_headers(without(sent, "mq9-key")) == NO_OPTIONS


def test_changed_value_keeps_all_other_bytes() -> None:
    sent = block(b"MQ9-Session \t:  chat \t", b"a: chat", b"mq9-session:x")
    changed = with_values(sent, ("mq9-session",), lambda name, text: b"%b/%b" % (name, text))
    assert changed == block(
        b"MQ9-Session \t:  mq9-session/chat \t", b"a: chat", b"mq9-session:mq9-session/x"
    )


def test_clients_keep_showing_the_other_headers() -> None:
    assert HIDDEN_HEADERS.isdisjoint(
        {"mq9-session", "mq9-fair-key", "mq9-type", "mq9-storage", "mq9-files"}
    )
    assert {"mq9-key", "mq9-task-group", "mq9-attempt", "mq9-fence"} <= HIDDEN_HEADERS
