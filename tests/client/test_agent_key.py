"""The agent key: one for all programs of a user, which nobody else can read."""

import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mq9.client.requests.agent_key import create_key, is_temporary, known_key

MOUNTS = """\
28 1 0:31 / / rw - overlay overlay rw,lowerdir=/a
29 28 0:32 / /run/user rw - tmpfs tmpfs rw
30 28 254:0 /volume /srv/me/my\\040settings rw,relatime shared:1 - ext4 /dev/vda rw
31 28 254:0 /volume /srv/Müller rw - ext4 /dev/vda rw
"""  # a folder can have a name that is not UTF-8


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv("MQ9_AGENT_KEY")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "new"))
    return tmp_path / "new" / "mq9" / "agent-key"


def test_programs_that_start_together_get_one_key(file: Path) -> None:
    def start(_: int) -> str:
        create_key(file)
        return known_key()

    with ThreadPoolExecutor(8) as programs:
        (key,) = set(programs.map(start, range(50)))
    assert len(key) >= 32
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert list(file.parent.iterdir()) == [file]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_key_can_be_saved_with_an_editor(file: Path, encoding: str) -> None:
    file.parent.mkdir(parents=True)
    file.write_bytes("correct horse\r\n".encode(encoding))
    assert known_key() == "correct horse"


def test_environment_precedes_the_file(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create_key(file)
    monkeypatch.setenv("MQ9_AGENT_KEY", " secret\n")
    assert known_key() == "secret"


@pytest.mark.parametrize(
    ("folder", "is_lost"),
    [
        ("/srv/me/.config/mq9", True),
        ("/run/user/mq9", True),
        ("/srv/me/my settings/mq9", False),
        ("/srv/me/my settings", False),
    ],
)
def test_folder_of_a_container_is_temporary(tmp_path: Path, folder: str, is_lost: bool) -> None:
    (tmp_path / "mounts").write_bytes(MOUNTS.encode("latin-1"))
    assert is_temporary(Path(folder), tmp_path / "mounts") == is_lost
    assert not is_temporary(Path(folder), tmp_path / "missing")  # not Linux
