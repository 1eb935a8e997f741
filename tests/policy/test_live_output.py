"""Readers of live output get no part of what the policy refuses, and all of the rest."""

import json
import textwrap

import pytest

from mq9.common.config.limits import OUTPUT_HELD_PARTS_MAX
from tests.mailbox.mailbox_with_users import good
from tests.policy.policy_mailboxes import PolicyMailboxes, desk  # noqa: F401  # a fixture
from tests.policy.samples import AWS_KEY, CARD, IBAN, PRIVATE_KEY

# ruff: noqa: F811  # the tests use the fixture

PATTERN = "pattern staff EMP-[0-9]{3,}"


@pytest.mark.parametrize(
    ("kind", "value", "visible"),
    [
        ("card", "4539 1488 0343 6467", "453"),
        (
            "card",
            "".join(chr(0x660 + int(each)) for each in "4539148803436467"),
            "\u0664\u0665\u0663",
        ),
        ("iban", IBAN, "DE8"),
        ("secret", AWS_KEY, "AKI"),
        ("email", "anna.berg@example.org", ""),
        ("ssn", "125-17-4954", ""),
        ("staff", "EMP-123456789", ""),
    ],
)
def test_streamed_value_does_not_reach_the_reader(
    desk: PolicyMailboxes, kind: str, value: str, visible: str
) -> None:
    desk.use(f"{kind}=reject", PATTERN)
    run = desk.start()
    tokens = ["Here it is:\n", *textwrap.wrap(value, 3, drop_whitespace=False), "\n", "Bye"]
    codes = {desk.emit(run, token).get("code") for token in tokens}
    good(desk.update(run, "completed"))
    assert codes == {None, "POLICY_VIOLATION"}
    assert desk.shown(run).replace("\n", "") == f"Here it is:{visible}Bye"


def test_rest_of_a_private_key_is_dropped(desk: PolicyMailboxes) -> None:
    desk.use("secret=reject")
    run = desk.start()
    for start in range(0, len(PRIVATE_KEY), 5):
        desk.emit(run, PRIVATE_KEY[start : start + 5])
    good(desk.update(run, "completed"))
    assert PRIVATE_KEY.splitlines()[-1].endswith(desk.shown(run).removeprefix("-----"))


@pytest.mark.parametrize("state", ["completed", "failed", "input-required"])
def test_harmless_number_waits_only_until_it_ends(desk: PolicyMailboxes, state: str) -> None:
    desk.use("card=reject")
    run = desk.start()
    good(desk.emit(run, "In 2026"))
    assert desk.shown(run) == "In 2026"
    good(desk.emit(run, ", order ", "41111"))
    assert desk.shown(run) == "In 2026, order "
    good(desk.emit(run, " cost ", "12500"))
    assert desk.shown(run) == "In 2026, order 41111 cost "
    good(desk.update(run, state))
    assert desk.shown(run) == "In 2026, order 41111 cost 12500"


def test_repeated_request_is_not_held_twice(desk: PolicyMailboxes) -> None:
    desk.use("card=reject")
    run = desk.start()
    good(desk.emit(dict(run), "41111111"))
    good(desk.emit(run, "41111111"))
    good(desk.call("CANCEL", run))
    assert desk.shown(run) == "41111111"


def test_tag_and_a_removed_line_hold_nothing(desk: PolicyMailboxes) -> None:
    desk.use("card=reject")
    run = desk.start()
    good(desk.emit(run, CARD[:8]))
    desk.grant("eve may send box")
    good(desk.emit(run, CARD[8:12]))
    assert desk.shown(run) == CARD[:12]
    desk.use("card=tag")
    good(desk.emit(run, CARD[12:]))
    assert (desk.shown(run), desk.tags(run)) == (CARD, ["policy:card"])


def test_withdrawn_parts_are_not_released(desk: PolicyMailboxes) -> None:
    desk.use("card=reject")
    run = desk.start()
    good(desk.emit(run, CARD[:8]))
    good(desk.emit(run, CARD[8:], " euros", first=2))
    assert desk.shown(run) == f"{CARD[8:]} euros"


def test_silent_source_does_not_stop_the_others(desk: PolicyMailboxes) -> None:
    desk.use("card=reject")
    run, count = desk.start(), OUTPUT_HELD_PARTS_MAX
    good(desk.emit(run, "41111", labels=[{"source": "a"}]))
    good(desk.emit(run, "x", labels=[{"source": "b"}]))
    assert desk.shown(run) == ""
    good(desk.emit(run, *"x" * count, labels=[{"source": "b"}] * count))
    good(desk.emit(run, "x", labels=[{"source": "b"}]))
    assert desk.shown(run) == "41111" + "x" * (count + 2)


KEY_LINE = "QyNTUxOQAAACDk7Tq2mWcP9xLr4VhB8sYd1NfJ0aGz"
LONG_KEY = PRIVATE_KEY.replace(KEY_LINE, "\n".join([KEY_LINE] * 40))


@pytest.mark.parametrize(
    ("written", "size"),
    [
        (PRIVATE_KEY.replace("\n", "\n    "), 7),
        (PRIVATE_KEY.replace("\n", "\n> "), 7),
        (PRIVATE_KEY.replace("\n", " "), 7),
        (json.dumps(PRIVATE_KEY), 7),
        (LONG_KEY, 1200),
    ],
    ids=["indented", "quoted", "one line", "JSON", "long request"],
)
def test_private_key_is_dropped_in_any_layout(
    desk: PolicyMailboxes, written: str, size: int
) -> None:
    desk.use("secret=reject")
    run = desk.start()
    for start in range(0, len(written), size):
        desk.emit(run, written[start : start + size])
    good(desk.emit(run, " Bye"))
    good(desk.update(run, "completed"))
    shown = desk.shown(run)
    assert not any(piece in shown for piece in ("b3Bl", "AAAA", "Tq2m", "NfJ0"))
    assert shown.endswith(" Bye")


def test_quoted_header_of_a_key_is_shown(desk: PolicyMailboxes) -> None:
    desk.use("secret=reject")
    run, header = desk.start(), PRIVATE_KEY.partition("\n")[0]
    good(desk.emit(run, header, " is its first line. ", "Look"))
    assert desk.shown(run) == f"{header} is its first line. Look"


@pytest.mark.parametrize(
    "value", ["5555 5555 5555 4444", AWS_KEY, PRIVATE_KEY], ids=["card", "key", "private key"]
)
@pytest.mark.parametrize("cut", [2, 4, 12])
def test_second_value_that_begins_in_a_refused_part(
    desk: PolicyMailboxes, value: str, cut: int
) -> None:
    desk.use("card=reject secret=reject")
    run = desk.start()
    assert desk.emit(run, f"{CARD} and {value[:cut]}")["code"] == "POLICY_VIOLATION"
    for character in value[cut:]:
        desk.emit(run, character)
    good(desk.emit(run, " Bye"))
    good(desk.update(run, "completed"))
    assert desk.shown(run).strip().removeprefix("OPENSSH PRIVATE KEY-----").strip() == "Bye"
