"""All packages, the chart, the image and the examples have the version in mq9/__init__.py."""

import re

import pytest

from mq9 import __version__
from scripts.version import COPIES, rewritten
from tests.tidy.sources import ROOT, texts

NAMED_FILE_OR_IMAGE = re.compile(r"\bmq9[:-](?:go-)?(\d+\.\d+\.\d+)")


@pytest.mark.parametrize("path", COPIES)
def test_copy_of_the_version_is_current(path: str) -> None:
    """`make docs` updates it."""
    assert (ROOT / path).read_text() == rewritten(path)


def test_no_page_installs_another_version() -> None:
    pages = [(path, text) for path, text in texts() if path.endswith(".md")]
    assert not [
        path for path, text in pages if set(NAMED_FILE_OR_IMAGE.findall(text)) - {__version__}
    ]


def test_changelog_begins_with_this_release() -> None:
    [first, *_] = re.findall(r"(?m)^## (\S+)", (ROOT / "CHANGELOG.md").read_text())
    assert first in {"Unreleased", __version__}
