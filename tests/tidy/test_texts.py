"""Committed files describe only the project: they contain no machine paths, registry hosts or secrets."""

import re
import tomllib

from tests.tidy.sources import CODE, ROOT, texts

# Split, so that the tests do not find the patterns in this file.
MACHINE_PATHS = re.compile("/" + "(?:work|root|home|Users)" + r"/[\w.-]+")
REGISTRY_HOSTS = re.compile(
    r"\b(?:registry\.npmjs|files\.pythonhosted|pypi\.org|proxy\.golang|repo1?\.maven|deb\.debian|(?:index|static)\.crates)\b"
)
PRIVATE_KEYS = re.compile("-----BEGIN " + "(?:RSA |EC )?PRIVATE KEY")

# The format of lock files requires the canonical name of the package index.
LOCKS = ("Cargo.lock", "tests/tidy/test_texts.py")


def _matches(pattern: re.Pattern[str], *, exclude: tuple[str, ...] = ()) -> list[str]:
    return [
        f"{path}:{number} {match[0]}"
        for path, text in texts()
        if not path.endswith(exclude)
        for number, line in enumerate(text.splitlines(), 1)
        if (match := pattern.search(line))
    ]


def test_no_machine_path() -> None:
    assert not _matches(MACHINE_PATHS)


def test_no_registry_host() -> None:
    assert not _matches(REGISTRY_HOSTS, exclude=LOCKS)


def test_no_private_key() -> None:
    """Tests create their keys when they run."""
    assert not _matches(PRIVATE_KEYS)


def test_data_files_are_packaged() -> None:
    """The wheel, and not only the repository, must contain each file that the code reads at run time."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    packaged = {
        path
        for package, patterns in project["tool"]["setuptools"]["package-data"].items()
        for pattern in patterns
        for path in (ROOT / package).glob(pattern)
    }
    data_files = {
        path
        for package in CODE
        for path in (ROOT / package).rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }
    sources = (".py", ".pyi", ".c", ".so")  # pip builds the C code
    assert not {path for path in data_files if path.suffix not in sources} - packaged
