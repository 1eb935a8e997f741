"""Data directories on network file systems."""

import os
from pathlib import Path

import pytest

from mq9.common.files.file_systems import check_local, remote_type
from mq9.errors import Mq9Error


@pytest.mark.parametrize(
    ("mounted", "expected"),
    [
        ("nfs4 server:/data rw", "nfs4"),
        ("fuse.sshfs a:/b rw", "fuse.sshfs"),
        ("fuse.ceph-fuse ceph-fuse rw", "fuse.ceph-fuse"),
        ("9p 192.0.2.1 rw,access=user,trans=tcp", "9p"),
        ("ext4 /dev/sda rw", ""),
        ("9p drvfs rw,aname=drvfs;path=C:,mmap,trans=virtio", ""),  # a Windows drive in WSL
        ("9p none rw,trans=fd,rfdno=4,wfdno=4,aname=/", ""),  # every disk in gVisor
        ("virtiofs mount0 rw", ""),  # a folder of macOS in Docker Desktop
    ],
)
def test_network_file_system_is_recognized(tmp_path: Path, mounted: str, expected: str) -> None:
    """Also for a directory that does not exist yet."""
    device = tmp_path.stat().st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    (tmp_path / "mounts").write_text(
        f"22 1 0:99999 / / rw - nfs other:/ rw\n23 22 {number} / /a rw,noatime master:1 - {mounted}\n"
    )
    assert remote_type(tmp_path / "data" / "node", tmp_path / "mounts") == expected
    assert remote_type(tmp_path, tmp_path / "missing") == ""
    check_local(tmp_path, "MQ9_", tmp_path / "missing")
    if expected:
        with pytest.raises(Mq9Error, match=f"{expected}.*MQ9_META_ALLOW_NETWORK_DISK=true"):
            check_local(tmp_path, "MQ9_META_", tmp_path / "mounts")
