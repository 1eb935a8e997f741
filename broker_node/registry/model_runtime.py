"""Tells the operator if onnxruntime, which runs the local models, is missing.

It has no wheels for the newest Python, nor for Intel Macs.
"""

from collections.abc import Callable
from importlib.util import find_spec
from typing import Final

MISSING: Final = (
    "onnxruntime is not installed (mq9[server] includes it with Python 3.14, except on Intel Macs)"
)
EMBEDDINGS: Final = ("minilm", "blend")  # the values of the setting that need it


def is_installed() -> bool:
    """Return whether onnxruntime is installed, without its slow import."""
    return find_spec("onnxruntime") is not None


def warn_if_missing(warn: Callable[[str], None]) -> None:
    """Warn at the start of a broker, or of a program that starts several brokers."""
    if not is_installed():
        warn(
            f"{MISSING}: keyword search replaces the built-in model, "
            "and no message gets a score for prompt injection"
        )
