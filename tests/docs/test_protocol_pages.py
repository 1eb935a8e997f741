"""Each command has an example on the pages of the wire protocol, and each example is true."""

from pathlib import Path
from typing import Any

import pytest

from broker_node.installed import COMMANDS
from tests.docs.protocol_examples import OMITTED, PAGES, connect, exchanges, send

# The test clock makes all times repeatable. Only these fields differ between runs.
RANDOM_FIELDS = {
    "task",
    "fence",
    "group",
    "node",
    "token",
    "secret",
    "cursor",
    "delay_id",
    "reply_subject",
}


def as_documented(actual: Any, documented: Any, ids: dict[str, str], field: str = "") -> Any:
    """Return a reply as the page would show it: with its ids, and without the fields it omits.

    `ids` maps each id of the page to that of this run. An id is added when it first appears.
    """
    if isinstance(actual, dict) and isinstance(documented, dict):
        if OMITTED in documented:
            actual = {name: value for name, value in actual.items() if name in documented}
            actual[OMITTED] = True
        return {
            name: as_documented(value, documented.get(name), ids, name)
            for name, value in actual.items()
        }
    if isinstance(actual, list) and isinstance(documented, list) and len(actual) == len(documented):
        return [as_documented(*pair, ids, field) for pair in zip(actual, documented, strict=True)]

    is_id = field in RANDOM_FIELDS and isinstance(documented, str) and documented != ""
    if is_id and ids.setdefault(documented, actual) == actual:
        return documented
    return actual


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_examples_get_the_documented_replies(page: Path, tmp_path: Path) -> None:
    ids: dict[str, str] = {}
    with connect(page.stem, tmp_path) as connection:
        for exchange in exchanges(page):
            request = exchange.request
            for documented_id, actual_id in reversed(ids.items()):
                request = request.replace(documented_id, actual_id)
            reply = send(connection, request)
            assert as_documented(reply, exchange.reply, ids) == exchange.reply, exchange.request


def test_every_command_has_an_example() -> None:
    subjects = [exchange.request.split()[0] for page in PAGES for exchange in exchanges(page)]
    shown = {tuple(subject.encode().split(b".")[:2]) for subject in subjects}
    assert shown == set(COMMANDS)


@pytest.mark.parametrize(
    ("actual", "documented"),
    [
        ({"state": "failed"}, {"state": "completed"}),
        ({"state": "failed", "reason": "x"}, {"state": "failed"}),
        ({"reason": "x"}, {"state": "failed", OMITTED: True}),
        ({"task": "another"}, {"task": "known"}),
        ({"tasks": []}, {"tasks": [{"task": "known"}]}),
    ],
)
def test_a_wrong_example_is_noticed(actual: dict[str, Any], documented: dict[str, Any]) -> None:
    assert as_documented(actual, documented, {"known": "real"}) != documented
