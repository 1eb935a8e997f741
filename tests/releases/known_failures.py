"""Reads known_failures.toml: the tests of the previous release that fail, with the reasons."""

import re
import tomllib
from pathlib import Path
from typing import Final, NamedTuple

FILE: Final = Path(__file__).with_suffix(".toml")
# Each entry has exactly one of these fields. The file explains them.
KINDS: Final = ("upgrade", "added", "open", "flaky")


class KnownFailure(NamedTuple):
    new_side: str
    test: str  # an id of pytest. Without brackets, it means all cases; `*` matches any text
    kind: str
    reason: str

    @property
    def file(self) -> str:
        return self.test.partition("::")[0]

    def matches(self, test_id: str) -> bool:
        pattern = ".*".join(map(re.escape, self.test.split("*")))
        return re.fullmatch(rf"{pattern}(\[.*\])?", test_id, re.DOTALL) is not None


def read(path: Path = FILE) -> list[KnownFailure]:
    """Raises ValueError for an entry without exactly one reason."""
    failures = []
    for entry in tomllib.loads(path.read_text()).get("failure", []):
        kinds = [kind for kind in KINDS if entry.get(kind)]
        if len(kinds) != 1:
            raise ValueError(f"{path.name}: {entry['tests']} needs one of {', '.join(KINDS)}")
        reason = " ".join(entry[kinds[0]].split())
        failures += [
            KnownFailure(side, test, kinds[0], reason)
            for side in entry["new"]
            for test in entry["tests"]
        ]
    return failures
