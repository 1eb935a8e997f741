"""Every line of docs/contributing/security.md has a command that checks it, and the command runs something."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tests.support.extensions import needs

ROOT: Final = Path(__file__).parents[2]
_COMMAND: Final = re.compile(
    r'`(make (?:test|slow) ARGS="-k|python -m bench\.attacks --only) "?(\w+)"?`'
)
_TEST: Final = re.compile(r"^((?:@.*\n)*)(?:async )?def (test_\w+)", re.MULTILINE)


def _tests(*, are_slow: bool) -> Iterator[str]:
    """The names that `-k` compares, of the tests that `make test` or `make slow` runs."""
    for path in (ROOT / "tests").rglob("test_*.py"):
        for decorators, name in _TEST.findall(path.read_text()):
            if ("@pytest.mark.slow" in decorators) == are_slow:
                yield f"{path.name}::{name}"


def _attacks() -> Iterator[str]:
    """The names of the rows. Their modules import all protocols, which a broker need not have."""
    for path in (ROOT / "bench" / "attacks").glob("*.py"):
        yield from re.findall(r'"([^"]+)": ', path.read_text().partition("ATTACKS: Final")[2])


@needs("protocols.kafka")
@needs("protocols.mqtt")
def test_every_line_can_be_checked() -> None:
    text = (ROOT / "docs" / "contributing" / "security.md").read_text()
    lines = re.findall(r"^\| (?:cannot|can) .*", text, re.MULTILINE)
    commands = [_COMMAND.search(line) for line in lines]
    assert len(lines) > 10
    assert [line for line, command in zip(lines, commands, strict=True) if command is None] == []
    names_of = {
        'make test ARGS="-k': list(_tests(are_slow=False)),
        'make slow ARGS="-k': list(_tests(are_slow=True)),
        "python -m bench.attacks --only": list(_attacks()),
    }
    for command in filter(None, commands):
        assert any(command[2] in name for name in names_of[command[1]]), command[0]
