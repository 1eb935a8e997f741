"""Regular expressions take time in proportion to their input: clients choose most of these texts."""

import ast
import re
from collections.abc import Callable, Iterator
from importlib import import_module
from itertools import product
from math import inf
from pathlib import Path
from time import thread_time
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
CHARS = 250
# the second text is this many times as long: linear time grows by 16, quadratic time by 256
GROWTH = 16
GROWTH_MAX = 64
NOISE_S = 0.01  # the clock may advance in steps of this size; quadratic time is far above it
ROUNDS = 5  # the best of them counts, because other processes slow down single runs

# An input is a start that some expressions require, one of these pieces many times, and an end that matches nothing.
STARTS = ("", "a", "aB", "\r\n", "\r\na", "\r\nmq9-key", "CONNECT", "HPUB a ", "mq9 1 pid=1 host=")
PIECES = (
    " ",
    "\t",
    "\n",
    "\r\n",
    ".",
    ",",
    ":",
    "-",
    "_",
    "*",
    ">",
    "0",
    "a",
    "A",
    "a ",
    "a.",
    "aB",
    "é",
    "。",
    "天",
    " and",
)
END = "\0"

NO_CONSTANTS = {
    # These make expressions from fixed names. The test measures the constants with their results.
    "mq9.protocol.headers.lines",
    "mq9.protocol.broker_headers._lines",
    "mq9.protocol.broker_headers.other_own_lines",
    # A fixed text, with the prefix of a tenant.
    "broker_node.commands.tenants._TenantRequest",
    # Contains the delimiter of a file that the user of the command has chosen.
    "mq9.cli.common.labelled_requests._from_table",
    # Reads the arguments of the user's own command.
    "broker_node.cli.clusters.cluster.without_detach",
    # A developer writes it into the environment of a test, to select names of bounds.
    "mq9.common.config.bounds.internal_bound",
    # These read the access document, which only an operator writes.
    "mq9.access.lines.words_of",
    "mq9.access.lines._VALUES",
    "mq9.access.lines._has_open_bracket",
    "broker_node.access.rules.signers._ends_signers",
    "mq9.access.tenants.check_name",
}

Apply = Callable[[Any], object]  # applies an expression to a text


def _expressions(module: str, text: str) -> Iterator[tuple[str, Apply, bool]]:
    """The name of each expression of a module, the methods that the module may use, and whether it reads bytes."""
    for name, value in vars(import_module(module)).items():
        # some constants are a method of the expression, for example `search`
        pattern = getattr(value, "__self__", value)
        # not an imported one
        if isinstance(pattern, re.Pattern) and re.search(rf"(?m)^{name}\b", text):
            methods = (
                [value]
                if pattern is not value
                else [pattern.findall, *([pattern.fullmatch] if ".fullmatch(" in text else [])]
            )
            for method in methods:
                yield f"{module}.{name}", method, isinstance(pattern.pattern, bytes)


def _users_of_re(module: str, text: str) -> Iterator[str]:
    """The constants, functions and classes of a module that contain an expression."""
    calls_re = re.compile(r"\bre\.(?!escape)[a-z]+\(").search
    if not calls_re(text):
        return
    for node in ast.parse(text).body:
        if calls_re(ast.unparse(node)):
            yield f"{module}.{getattr(node, 'name', None) or re.split('[: ]', ast.unparse(node))[0]}"


def _cpu_s(apply: Apply, text: str | bytes) -> float:
    start_s = thread_time()
    apply(text)
    return thread_time() - start_s


def _is_linear(apply: Apply, short: str | bytes, long: str | bytes) -> bool:
    short_s = long_s = inf
    for _ in range(ROUNDS):
        short_s, long_s = min(short_s, _cpu_s(apply, short)), min(long_s, _cpu_s(apply, long))
        if long_s < GROWTH_MAX * short_s + NOISE_S:
            return True
    return False


def _slow_input(apply: Apply, *, is_bytes: bool) -> str | None:
    """The description of an input for which the time grows faster than the size."""
    for start, piece in product(STARTS, PIECES):
        texts = [start + piece * count + END for count in (CHARS, GROWTH * CHARS)]
        short, long = [text.encode() for text in texts] if is_bytes else texts
        if not _is_linear(apply, short, long):
            return f"{start!r}, then many {piece!r}"
    return None


@pytest.mark.slow
def test_every_expression_takes_linear_time() -> None:
    slow: dict[str, str] = {}
    unmeasured: set[str] = set()
    for path in sorted(
        path
        for package in ("mq9", "broker_node", "meta_service")
        for path in (ROOT / package).rglob("*.py")
    ):
        text = path.read_text()
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        expressions = (
            list(_expressions(module, text)) if re.search(r"\bre\.[a-z]+\(|lines\(", text) else []
        )
        measured = {name for name, *_ in expressions}
        unmeasured |= {name for name in _users_of_re(module, text) if name not in measured}
        slow |= {
            name: found
            for name, apply, is_bytes in expressions
            if (found := _slow_input(apply, is_bytes=is_bytes))
        }
    assert unmeasured == NO_CONSTANTS
    assert not slow
