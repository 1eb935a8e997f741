"""Coverage-guided fuzzing of the commands and of the other targets, for `make long`. atheris exists only for Linux."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.fuzz.targets import NAMES

ROOT = Path(__file__).parents[2]
SECONDS = int(os.environ.get("MQ9_TEST_FUZZ_SECONDS", "120"))
SEEDS = [
    b'{"name":"a","ttl":1,"public":true,"exist_ok":true}',
    b'{"group_name":"g","deliver":"earliest","config":{"num_msgs":1,"max_wait_ms":0,"stream":true}}',
    b'{"group_name":"g","msg_id":1,"mode":"single","msg_ids":[1,2],"nack":true,"delay":1.5}',
    b'{"key":"k","tags":["a"],"since":1.5,"limit":1,"encoding":"text"}',
    b'{"name":"a","mailbox":"mq9://h/b","payload":"{}","agent_card":{"skills":[{"tags":["x"]}]},"ttl":3,"status":"busy"}',
    b'{"text":"a","semantic":"b","limit":1,"page":2,"tags":"x","status":"any"}',
]
pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        find_spec("atheris") is None, reason="atheris is not installed (pip install atheris)"
    ),
]


def test_coverage_guided_fuzzing_finds_no_bug(tmp_path: Path) -> None:
    corpus = tmp_path / "corpus"
    corpus.mkdir()
    for number, body in enumerate(SEEDS * 16):
        start = bytes((number // len(SEEDS), 0)) + b"mq9-key: k\nmq9-delay: 1\nmq9-tags: a,b\0"
        (corpus / str(number)).write_bytes(start + body)
    _run("tests.fuzz.fuzz_commands", f"-max_total_time={SECONDS}", "-max_len=4000", str(corpus))


def _run(*arguments: str) -> None:
    result = subprocess.run(
        [sys.executable, "-m", *arguments, "-verbosity=0"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=SECONDS + 120,
        check=False,
    )
    assert result.returncode == 0, result.stderr[-4000:]


@pytest.mark.parametrize("name", NAMES)
def test_target_has_no_findings(name: str, tmp_path: Path) -> None:
    _run("tests.fuzz", name, str(tmp_path), f"-max_total_time={SECONDS // len(NAMES) + 1}")
    assert [path.read_text() for path in tmp_path.glob("findings/*.txt")] == []
