"""For tests outside the folder of an extension: they must pass, or be skipped, in a broker without it."""

import pytest

from broker_node.installed import FOLDERS


def needs(folder: str) -> pytest.MarkDecorator:
    """`folder` is a line of broker_node/installed.py. tests/tidy checks that no existing folder is missing there."""
    return pytest.mark.skipif(folder not in FOLDERS, reason=f"{folder} is not installed")
