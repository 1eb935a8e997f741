"""Copies the version from mq9/__init__.py to the files that cannot read it: packages, lock files, the chart, and examples.

`make docs` runs this module. A test in tests/tidy detects outdated copies.
"""

import re
from pathlib import Path
from typing import Final

from mq9 import __version__

ROOT: Final = Path(__file__).parents[1]
_NUMBER: Final = r"\d+\.\d+\.\d+"
_IMAGE: Final = r"\bmq9:(?:\$\{MQ9_VERSION:-)?"
_MAVEN: Final = r"<artifactId>mq9</artifactId>\s+<version>"
_NPM: Final = r'"name": "mq9",\s+"version": "'
_TOML: Final = r'^name = "mq9"\nversion = "'
# What stands before the version, by file. A Go module has no such file.
COPIES: Final = {
    "pyproject.toml": _TOML,
    "Dockerfile": r'image\.version="',
    "docker-compose.yml": _IMAGE,
    "deploy/compose-federation.yml": _IMAGE,
    "deploy/compose-meta5.yml": _IMAGE,
    "helm/mq9/Chart.yaml": r'^version: |^appVersion: "',
    "sdk/csharp/Directory.Build.props": "<Version>",
    "sdk/java/pom.xml": _MAVEN,
    "sdk/java/README.md": _MAVEN,
    "sdk/js/package.json": _NPM,
    "sdk/js/package-lock.json": _NPM,
    "sdk/js/README.md": r"\./mq9-",
    "sdk/rust/Cargo.toml": _TOML,
    "sdk/rust/Cargo.lock": _TOML,
    "docs/reference/cli.md": r"^ +mq9 ",
    "docs/reference/containers.md": _IMAGE,
    "docs/run/deploy.md": _IMAGE,
}


def rewritten(path: str) -> str:
    """The text of this file with the current version. Raises ValueError if it has none."""
    pattern = re.compile(f"({COPIES[path]}){_NUMBER}", re.MULTILINE)
    text, count = pattern.subn(rf"\g<1>{__version__}", (ROOT / path).read_text())
    if not count:
        raise ValueError(f"{path} contains no version of mq9")
    return text


def main() -> None:
    """Update the outdated copies."""
    for path in COPIES:
        if (text := rewritten(path)) != (ROOT / path).read_text():
            (ROOT / path).write_text(text)
            print(f"wrote {path}")


if __name__ == "__main__":
    main()
