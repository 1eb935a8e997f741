"""Files of any size are read in bounded memory, or refused with their name and the reason."""

import hashlib
import io
import os
import subprocess
import tracemalloc
from pathlib import Path

import pytest

import mq9
from broker_node.cli.security.policy_examples import read_examples
from mq9.client.transport.credentials import read_password, read_token
from mq9.common.config.limits import SECRET_FILE_BYTES_MAX, TEXT_FILE_BYTES_MAX
from mq9.common.files.text_files import read_beginning
from mq9.errors import Mq9Error
from tests.cli.conftest import COMMAND, TIMEOUT_S, Cli, environment
from tests.support.server import ServerProcess

HUGE_BYTES = 1 << 40  # more than any memory


def _sparse(folder: Path, size: int = HUGE_BYTES) -> Path:
    path = folder / "large.txt"
    path.write_bytes(b"paid with 4111 1111 1111 1111\n")
    os.truncate(path, size)
    return path


def _run_with_input(url: str, command: str, path: Path) -> subprocess.CompletedProcess[str]:
    with path.open("rb") as file:
        return subprocess.run(
            [*COMMAND, *command.split()],
            stdin=file,
            env=environment(MQ9_URL=url),
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )


@pytest.mark.parametrize("size", [0, 65_536, 100_000, 100_001, 300_000])
def test_beginning_has_at_most_one_byte_above_the_limit(size: int) -> None:
    content = os.urandom(size)
    assert read_beginning(io.BytesIO(content), 100_000) == content[:100_001]


def test_secret_above_the_limit_is_refused(tmp_path: Path) -> None:
    (tmp_path / "longest").write_text("x" * SECRET_FILE_BYTES_MAX)
    for read in (read_token, read_password):
        assert len(read(tmp_path / "longest")) == SECRET_FILE_BYTES_MAX
        with pytest.raises(Mq9Error, match=r"large\.txt: it exceeds the limit of 65,536 bytes"):
            read(_sparse(tmp_path))


@pytest.mark.parametrize(
    ("topic", "content", "cause"),
    [
        ("bank=", 'My balance\n"{}"\n', "line 2: an example has at most 300 characters"),
        ("", 'text,topic\n"{}",bank\n', "line 2 has too long a cell"),
    ],
)
def test_long_quoted_example_is_refused(
    tmp_path: Path, topic: str, content: str, cause: str
) -> None:
    (tmp_path / "examples").write_text(content.format("word " * 40_000))
    with pytest.raises(Mq9Error, match=f"examples: {cause}"):
        read_examples([f"{topic}{tmp_path / 'examples'}"])


def test_local_file_is_copied_in_parts(tmp_path: Path) -> None:
    size = 12 << 20
    file = mq9.File(_sparse(tmp_path, size))
    tracemalloc.start()
    try:
        assert file.size == size
        file.save(tmp_path / "copy")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < size // 2
    assert (tmp_path / "copy").read_bytes() == file.read() == file.source.read_bytes()


@pytest.mark.slow
def test_policy_reads_the_beginning_of_a_huge_file(offline: Cli, tmp_path: Path) -> None:
    done = offline.ok("policy", "try", str(_sparse(tmp_path)), "--rule", "card=tag", "--json")
    assert done.json_lines[0]["findings"] == {"card": 1, "partial": 1}


@pytest.mark.slow
def test_huge_input_is_refused(server: ServerProcess, tmp_path: Path) -> None:
    Cli(server.url).ok("mailbox", "create", "box")
    path = _sparse(tmp_path)
    for command, place in (
        ("send box --lines", "standard input: line 2"),
        ("policy examples " + str(path), f"{path}: it"),
    ):
        done = _run_with_input(server.url, command, path)
        assert (done.returncode, done.stderr.count("\n")) == (1, 1)
        assert f"{place} exceeds the limit" in done.stderr


@pytest.mark.slow
def test_long_binary_input_arrives_whole(server: ServerProcess, tmp_path: Path) -> None:
    cli, path = Cli(server.url), _sparse(tmp_path, TEXT_FILE_BYTES_MAX + 1000)
    cli.ok("mailbox", "create", "box")
    assert _run_with_input(server.url, "send box", path).stdout == "1\n"
    cli.ok("fetch", "box", "--save", str(tmp_path / "saved"))
    [saved] = (tmp_path / "saved").iterdir()
    assert hashlib.sha256(saved.read_bytes()).digest() == hashlib.sha256(path.read_bytes()).digest()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "beginning", "place"),
    [
        ("send box --type json", "", "the payload is not json"),
        ("mailbox import box", '{"a": ', "line 1 contains no message"),
        ("grant convert {}", "a = ", "deep, line 1"),
        ("server --config {}", "a = ", "settings file"),
    ],
)
def test_deep_nesting_is_refused(
    server: ServerProcess, tmp_path: Path, command: str, beginning: str, place: str
) -> None:
    Cli(server.url).ok("mailbox", "create", "box")
    path = tmp_path / "deep"
    path.write_text(beginning + "[" * 30_000)
    done = _run_with_input(server.url, command.format(path), path)
    assert (place in done.stderr, "Traceback" in done.stderr) == (True, False)


@pytest.mark.slow
def test_token_that_the_server_finds_too_long_is_named(
    server: ServerProcess, tmp_path: Path
) -> None:
    path = tmp_path / "token"
    path.write_text("x" * 40_000)
    done = _run_with_input(server.url, f"mailbox ls --token-file {path}", path)
    assert f"the credentials in {path} may be too long" in done.stderr


@pytest.mark.slow
def test_inputs_of_a_group_can_exceed_a_text_file(offline: Cli, tmp_path: Path) -> None:
    """The error about the content shows that the command has read the file."""
    path = _sparse(tmp_path, TEXT_FILE_BYTES_MAX + 1)
    assert "line 2 has a NUL" in offline("task", "submit-many", "box", str(path)).err
