"""Stops the import of an adapter whose framework is not the release that it is tested with.

The adapters override and read private names. If another release renames one, it can run without an
error while its calls are no longer recorded. The extra alone does not prevent that, because any
later `pip install` can replace the framework.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import PackageNotFoundError, version
from typing import Final

# The extras in pyproject.toml have the same versions.
TESTED: Final = {
    "langchain-core": "1.9.10",
    "langgraph": "1.3.7",
    "langgraph-prebuilt": "1.2.0",
    "openai-agents": "0.33.1",
    "pydantic-ai-slim": "2.86.0",
}
_ALLOW_UNTESTED: Final = "MQ9_UNTESTED_FRAMEWORKS"


@contextmanager
def importing(*packages: str) -> Iterator[None]:
    """Guard the imports of an adapter. Raises ImportError for an untested version of a package."""
    untested = [f"{name} {found}" for name in packages if (found := _untested_version(name))]
    if not untested:
        yield
        return
    installed = ", ".join(untested)
    repair = "pip install " + " ".join(f"{name}=={TESTED[name]}" for name in packages)
    if os.environ.get(_ALLOW_UNTESTED) != "1":
        raise ImportError(
            f"this adapter of mq9 is not tested with {installed}, so a replay could repeat calls. "
            f"Run `{repair}`, or accept the risk with {_ALLOW_UNTESTED}=1"
        )
    try:
        yield
    except (ImportError, AttributeError, TypeError) as failure:
        raise ImportError(
            f"this adapter of mq9 cannot use {installed}: {failure}. Run `{repair}`"
        ) from failure


def _untested_version(package: str) -> str | None:
    """Return the installed version of a package, unless it is the tested one or unknown.

    A bundled program has no metadata, even for the packages that it contains.
    """
    try:
        found = version(package)
    except PackageNotFoundError:
        return None
    return None if found == TESTED[package] else found
