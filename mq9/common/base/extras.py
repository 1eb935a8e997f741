"""The command that installs an extra (a set of optional packages) here, for error messages.

mq9 is not on PyPI, so the command must never ask an index for this name.
"""

import json
import shlex
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path


def install_command(extra: str) -> str:
    """A shell command for the environment of this program. It works in every directory."""
    # Environments that uv creates have no pip.
    installer = (
        [sys.executable, "-m", "pip", "install"]
        if find_spec("pip")
        else ["uv", "pip", "install", "-p", sys.executable]
    )
    words = [*installer, *_arguments(extra)]
    if sys.platform == "win32":  # cmd.exe knows only double quotes
        return " ".join(f'"{word}"' if set(word) & set(" <>,;&[") else word for word in words)
    return shlex.join(words)


def _arguments(extra: str) -> list[str]:
    """Return the arguments with which an installer adds the extra.

    They name mq9 at the place where it came from (PEP 610). If that place is unknown or gone, they
    name the packages of the extra.
    """
    from importlib.metadata import distributions  # noqa: PLC0415  # slow to import, and only errors need it
    from urllib.request import url2pathname  # noqa: PLC0415  # the same

    # A build leaves metadata in the clone, which has no RECORD.
    installed = next(
        (each for each in distributions(name="mq9") if each.read_text("RECORD") is not None), None
    )
    if installed is None:
        return ["-e", f"{Path(__file__).parents[3]}[{extra}]"]
    origin = json.loads(installed.read_text("direct_url.json") or "{}")
    url = origin.get("url", "")
    if repository := origin.get("vcs_info"):
        return [f"mq9[{extra}] @ {repository['vcs']}+{url}@{repository['commit_id']}"]
    if url.startswith("file:") and (path := Path(url2pathname(url.removeprefix("file:")))).exists():
        options = ["-e"] if origin.get("dir_info", {}).get("editable") else []
        return [*options, f"{path}[{extra}]"]
    return list(_packages(installed.requires or [], extra))


def _packages(requirements: list[str], extra: str) -> Iterator[str]:
    for requirement in requirements:
        if not requirement.endswith(marker := f' extra == "{extra}"'):
            continue
        package = requirement.removesuffix(marker).removesuffix(";").removesuffix(" and")
        if package.startswith("mq9["):
            for included in package.removeprefix("mq9[").removesuffix("]").split(","):
                yield from _packages(requirements, included)
        else:
            yield package
