"""The install command in error messages fits the way in which mq9 was installed."""

import json
import shlex
import sys
from pathlib import Path

import pytest

from mq9.common.base.extras import install_command

METADATA = """Name: mq9
Requires-Dist: click>=8
Requires-Dist: uvloop; sys_platform != "win32" and extra == "server"
Requires-Dist: mq9[server]; extra == "s3"
Requires-Dist: boto3>=1; extra == "s3"
Requires-Dist: mcp; extra == "mcp"
"""
PACKAGES = ['uvloop; sys_platform != "win32"', "boto3>=1"]
GIT = {"url": "https://example.com/mq9", "vcs_info": {"vcs": "git", "commit_id": "abc"}}


@pytest.mark.parametrize(
    ("origin", "arguments"),
    [
        ({"url": "CLONE", "dir_info": {}}, ["CLONE[s3]"]),
        ({"url": "CLONE", "dir_info": {"editable": True}}, ["-e", "CLONE[s3]"]),
        (GIT, ["mq9[s3] @ git+https://example.com/mq9@abc"]),
        ({"url": "CLONE/removed.whl", "archive_info": {}}, PACKAGES),
        (None, PACKAGES),
    ],
)
def test_command_names_the_origin(
    origin: object, arguments: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clone, record = tmp_path / "my clone", tmp_path / "mq9-0.1.0.dist-info"
    clone.mkdir()
    record.mkdir()
    (record / "RECORD").touch()
    (record / "METADATA").write_text(METADATA)
    if origin:
        (record / "direct_url.json").write_text(json.dumps(origin).replace("CLONE", clone.as_uri()))
    monkeypatch.syspath_prepend(tmp_path)
    expected = [
        sys.executable,
        "-m",
        "pip",
        "install",
        *(each.replace("CLONE", str(clone)) for each in arguments),
    ]
    assert shlex.split(install_command("s3")) == expected
