"""Marks the tests in this folder: they check the source, and not what the product does."""

from pathlib import Path

import pytest


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if (
            item.path.is_relative_to(Path(__file__).parent)
            and item.get_closest_marker("slow") is None
        ):
            item.add_marker("tidy")
