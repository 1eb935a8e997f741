"""Which data directory and which token the entry point gives to mq9. test_docker_run.py runs it with real mounts."""

import subprocess
from pathlib import Path

import pytest

from broker_node.cli.servers.container_token import is_for_own_server
from broker_node.cli.servers.container_volumes import Volumes
from mq9.common.files.backups import PARTIAL_FILE
from mq9.errors import RequestError
from tests.deploy.composition import ENTRYPOINT, ROOT, image_environment, program_path

RUN_TIMEOUT_S = 60

# --- The data directory -----------------------------------------------------------------------------------------------


def _volumes(folder: Path, mounted: str, *files: str) -> Volumes:
    for name in files:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    return Volumes(
        {folder / name: "/" for name in ("default", mounted)}, folder / "data", folder / "default"
    )


@pytest.mark.parametrize("role", ["broker", "meta"])
@pytest.mark.parametrize(
    ("mounted", "files", "expected"),
    [
        ("other", [], "default/ROLE"),
        ("data", [], "data/ROLE"),
        ("data/ROLE", [], "data/ROLE"),
        ("data", ["data/ROLE/data.mdb"], "data/ROLE"),
        ("data", ["default/ROLE/data.mdb", "data/notes.txt"], "default/ROLE"),
        ("data", ["default/ROLE/journal"], "default/ROLE"),
        ("data", ["default/ROLE/client.token", "default/other/data.mdb"], "data/ROLE"),
        ("data", ["data/data.mdb"], "data"),
        ("data", ["data/cluster.json"], "data"),
        ("data", ["data/data.mdb.partial"], "data"),
        ("data", ["data/data.mdb", "data/backup.json", "default/ROLE/data.mdb"], "default/ROLE"),
    ],
)
def test_data_directory(
    tmp_path: Path, role: str, mounted: str, files: list[str], expected: str
) -> None:
    volumes = _volumes(tmp_path, *(name.replace("ROLE", role) for name in (mounted, *files)))
    assert volumes.directory(role) == tmp_path / expected.replace("ROLE", role)


@pytest.mark.parametrize(
    "folders", [("default/meta", "data/meta"), ("default/meta", "data"), ("data/meta", "data")]
)
def test_data_in_two_places_is_an_error(tmp_path: Path, folders: tuple[str, str]) -> None:
    with pytest.raises(RequestError, match="Set MQ9_META_DATA_DIR"):
        _volumes(tmp_path, "data", *(f"{folder}/data.mdb" for folder in folders)).directory("meta")


# --- The token --------------------------------------------------------------------------------------------------------


def _token(folder: Path, *arguments: str, **variables: str) -> str:
    """MQ9_TOKEN as mq9 gets it from the entry point."""
    program = folder / "mq9"
    program.write_text('#!/bin/sh\nprintf %s "$MQ9_TOKEN"\n')
    program.chmod(0o755)
    env = {
        "PATH": f"{folder}:{program_path()}",
        "PYTHONPATH": str(ROOT),
        "HOME": str(folder),
        **image_environment(),
    }
    env |= {"MQ9_DATA_DIR": str(folder / "data"), **variables}
    done = subprocess.run(
        [ENTRYPOINT, *arguments],
        env=env,
        capture_output=True,
        text=True,
        timeout=RUN_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
def test_token_is_used_only_while_the_server_needs_it(tmp_path: Path) -> None:
    token = _token(tmp_path, "server", MQ9_TOKEN="", MQ9_OPEN="false")
    assert len(token) == 64
    assert _token(tmp_path, "mailbox", "ls") == token
    assert _token(tmp_path, "server", "--open") == ""
    assert _token(tmp_path, "mailbox", "ls") == ""
    assert _token(tmp_path, "server") == token
    assert _token(tmp_path, "server", MQ9_DATA_DIR=str(tmp_path / "other")) not in {"", token}


@pytest.mark.parametrize(
    "line",
    [
        "server --user anna --password secret",
        "server --user anna",
        "server --host 127.0.0.1",
        "server --config FOLDER/mq9.toml",
        "server --help",
        "server --node-id b --meta 127.0.0.1:1",
        "broker --node-id b --meta 127.0.0.1:1",
    ],
)
@pytest.mark.slow
def test_no_token_is_generated(tmp_path: Path, line: str) -> None:
    (tmp_path / "mq9.toml").write_text('token = "own"')
    assert _token(tmp_path, *line.replace("FOLDER", str(tmp_path)).split()) == ""
    assert not (tmp_path / "data").exists()


@pytest.mark.slow
def test_failed_restore_gets_no_token(tmp_path: Path) -> None:
    """The next restore would take the token for data."""
    draft = tmp_path / "data" / PARTIAL_FILE
    draft.mkdir(parents=True)
    with pytest.raises(AssertionError, match="has not finished"):
        _token(tmp_path, "server")
    assert list(draft.parent.iterdir()) == [draft]


@pytest.mark.slow
def test_wrong_setting_is_reported_and_not_the_credentials(tmp_path: Path) -> None:
    env = {
        "PATH": program_path(),
        "PYTHONPATH": str(ROOT),
        **image_environment(),
        "MQ9_DATA_DIR": str(tmp_path / "data"),
    }
    command = [str(ENTRYPOINT), "server", "--archive", "bucket"]
    done = subprocess.run(
        command, env=env, capture_output=True, text=True, timeout=RUN_TIMEOUT_S, check=False
    )
    assert (done.returncode, "--archive must be" in done.stderr) == (2, True)
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("line", "environ", "expected"),
    [
        ("top --server localhost:4223", {}, True),
        ("top", {"MQ9_URL": "nats://127.0.0.1:4223"}, True),
        ("top --server=nats://other.example", {}, False),
        ("-sother.example top", {}, False),
        ("top -s nats://127.0.0.1,nats://other.example", {}, False),
        ("top --monitor http://other.example", {}, False),
        ("top", {"NATS_URL": "other.example"}, False),
        ("top --context other", {}, False),
        ("top --user anna", {}, False),
        ("top -s nats://anna:secret@127.0.0.1", {}, False),
        ("top", {"MQ9_TOKEN": "own"}, False),
    ],
)
def test_only_the_own_server_gets_the_token(
    line: str, environ: dict[str, str], expected: bool
) -> None:
    assert is_for_own_server(line.split(), environ) == expected


@pytest.mark.slow
def test_server_of_a_selected_context_gets_no_token(tmp_path: Path) -> None:
    assert _token(tmp_path, "server")
    file = tmp_path / ".config" / "mq9" / "contexts.json"
    file.parent.mkdir(parents=True)
    file.write_text(
        '{"current": "other", "contexts": {"other": {"server": "nats://other.example"}}}'
    )
    assert _token(tmp_path, "mailbox", "ls") == ""
