"""The one table of releases. Every test that needs an earlier release gets it from here."""

import subprocess
from pathlib import Path
from typing import Final, NamedTuple

import pytest

ROOT: Final = Path(__file__).parents[2]
PACKAGES: Final = ("mq9", "broker_node", "meta_service")


class Release(NamedTuple):
    name: str
    commit: str
    feature_level: int


# Append a row after each release: the upgrade tests and `make compat` use the last one.
RELEASES: Final = (
    Release("0.1", "bdeca3a0155ec57c0c7e70008f74a53f00461732", 0),
    Release("0.2", "93fd80926effcb360716736a2974b7d36306641d", 2),
    Release("0.3", "b7770a944fab2a2cad9f80733f089c5c9ba8fc82", 2),
    Release("0.4", "b1f81583e70c70755e75de235afc9dac27d46317", 3),
    Release("0.5", "fc89770dac25e0521e68f6c1bce8bd12d5f83d64", 6),
    Release("0.6", "2ed2767931d6189218f7be7a30c2b26215d2532f", 7),
    Release("0.7", "078598a075a2ddf2e54b285c0743c7e242340fd8", 8),
    Release("0.8", "26d9c9f698ec87afbd6f000a7f8b8df9b89c168b", 9),
    Release("0.9", "20b11e8db3b4e91b2e7ce83815587238d55b7e2d", 10),
    Release("0.10", "c8369a4d1cd624806441624114984f4711a4ac91", 11),
    Release("0.11", "516418fd5a7c1c3317defabb2a6f5c0e5702dfdb", 12),
)
BY_NAME: Final = {release.name: release for release in RELEASES}
PREVIOUS: Final = RELEASES[-1]


def git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", "-C", str(ROOT), *arguments])


def is_in_history(release: Release) -> bool:
    """False in a shallow clone, and in a copy without git."""
    command = ["git", "-C", str(ROOT), "cat-file", "-e", release.commit]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def skip_without(release: Release) -> None:
    if not is_in_history(release):
        pytest.skip(f"this copy of the repository does not contain the release {release.name}")


def extract(release: Release, directory: Path, *paths: str) -> None:
    """Write these files and folders of a release into a directory; without `paths`, all."""
    directory.mkdir(parents=True, exist_ok=True)
    archive = git("archive", release.commit, *paths)
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive, check=True)


def packages_of(release: Release, directory: Path) -> Path:
    """Fill a directory with the Python packages of a release, or skip the test."""
    skip_without(release)
    extract(release, directory, *PACKAGES)
    return directory


def running_in(directory: Path) -> list[str]:
    """The words before `python -m` that make it import the packages in this directory."""
    return ["sh", "-c", 'cd "$0" && exec "$@"', str(directory)]
