"""Lets `make test` skip the import of modules whose tests it does not run. Each of its processes would import their libraries."""

import re
from pathlib import Path
from typing import Final

import pytest

# The conftest.py of each one marks all its tests.
_MARKED_FOLDERS: Final = {
    Path(__file__).parents[1] / name for name in ("containers", "integrations", "tidy")
}
_MARKED_MODULE: Final = re.compile(
    rb"^pytestmark = (?!.* if ).*pytest\.mark\.(slow|long|heavy)\b", re.MULTILINE
)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """None lets pytest decide."""
    # another selection than that of pyproject.toml
    if config.getoption("markexpr") not in config.getini("addopts"):
        return None
    if collection_path.match("test_*.py"):
        return bool(_MARKED_MODULE.search(collection_path.read_bytes())) or None
    return collection_path in _MARKED_FOLDERS or None
