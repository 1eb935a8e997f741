"""`File.open` takes a snapshot, unless the file is huge."""

import subprocess
import sys

import pytest

import mq9
from mq9.client.data.content import LOADED_BYTES_MAX


@pytest.mark.parametrize("size", [10, 3 << 20])
def test_opened_file_can_be_overwritten(tmp_path, size):
    path = tmp_path / "report"
    path.write_bytes(b"a" * size)
    with mq9.File(path).open() as content:
        path.write_bytes(b"b")
        assert (content.size, content.read()) == (size, b"a" * size)


@pytest.mark.slow
def test_snapshot_needs_no_space_for_a_temporary_file(tmp_path):
    path, size = tmp_path / "report", 3 << 20
    path.write_bytes(b"a" * size)
    program = """
import os, resource, sys, mq9
file = mq9.File(sys.argv[1])
resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096))
with file.open() as content:
    os.truncate(sys.argv[1], 0)
    print(content.read().count(b"a"))
"""
    assert int(subprocess.check_output([sys.executable, "-B", "-c", program, path])) == size


def test_huge_file_is_read_in_place(tmp_path):
    with (tmp_path / "video").open("wb", buffering=0) as file:
        file.truncate(LOADED_BYTES_MAX + 1)
        with mq9.File(tmp_path / "video").open() as content:
            file.write(b"new")
            assert content.read(3) == b"new"
