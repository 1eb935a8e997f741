"""Lists, packs and unpacks the data directories of earlier formats and releases."""

import io
import lzma
import os
import re
import struct
import sys
import tarfile
from pathlib import Path

import pytest

from broker_node.storage.directory import LOCK_FILE
from broker_node.storage.format import FORMAT_VERSION
from broker_node.storage.interface import TABLE_COUNT
from mq9.common.config.features import FEATURE_LEVEL
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file
from tests.support.server import ROOT

FIXTURES = Path(__file__).parent / "fixtures"
CURRENT = f"v{FORMAT_VERSION}-{TABLE_COUNT}-{FEATURE_LEVEL}"

needs_this_machine = pytest.mark.skipif(
    sys.byteorder != "little" or struct.calcsize("P") != 8,
    reason="LMDB files are of one byte order and word size",
)

single_releases = sorted(
    path.name.removesuffix("-single.tar.xz") for path in FIXTURES.glob("*-single.tar.xz")
)
cluster_releases = sorted(
    path.name.removesuffix("-cluster.tar.xz") for path in FIXTURES.glob("*-cluster.tar.xz")
)
replicated_releases = sorted(
    path.name.removesuffix("-replicated.tar.xz") for path in FIXTURES.glob("*-replicated.tar.xz")
)


def unpack_fixture(name: str, directory: Path) -> None:
    """Create a data directory from the fixture of a storage format."""
    directory.mkdir()
    (directory / DATA_FILE).write_bytes(lzma.decompress((FIXTURES / f"{name}.mdb.xz").read_bytes()))


def unpack(name: str, directory: Path) -> None:
    """Extract the fixture of a release."""
    with tarfile.open(FIXTURES / f"{name}.tar.xz") as archive:
        archive.extractall(directory, filter="data")


def pack(name: str, directory: Path, *folders: str) -> None:
    """Write these folders of `directory` as the fixture of a release."""
    with tarfile.open(FIXTURES / f"{name}.tar.xz", "w:xz", preset=9) as archive:
        for path in sorted(
            file for folder in folders for file in (directory / folder).rglob("*") if file.is_file()
        ):
            if path.name == "lock.mdb":
                continue
            content = path.read_bytes()
            if path.name == DATA_FILE:
                meta = check_file(path)
                # without the space that is allocated ahead
                content = content[: (meta.last_page + 1) * meta.page_bytes]
            elif path.name == LOCK_FILE:
                content = re.sub(rb"host=\S*", b"host=broker", content)
            entry = tarfile.TarInfo(str(path.relative_to(directory)))
            entry.size, entry.mode = len(content), 0o600
            archive.addfile(entry, io.BytesIO(content))


def check_no_path(name: str, directory: Path) -> None:
    """Fail if a fixture that was written in `directory` contains a path of this machine."""
    content = lzma.decompress((FIXTURES / f"{name}.tar.xz").read_bytes())
    paths = [path for path in (ROOT, directory, sys.prefix) if os.fsencode(path) in content]
    assert not paths, f"{name} contains {paths}"
