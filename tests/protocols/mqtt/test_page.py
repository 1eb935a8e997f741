"""The commands of docs/connect/mqtt.md, and its table of topics."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from broker_node.protocols.mqtt.wire.topics import to_subjects
from tests.cli.conftest import environment
from tests.conftest import MakeServer
from tests.deploy.composition import program_path

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "connect" / "mqtt.md").read_text()


def blocks(kind: str) -> list[str]:
    return re.findall(rf"^```{kind}\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)


def test_topics_have_these_subjects() -> None:
    rows = re.findall(r"^\| `(/?home[^`]*)` \| (.*?) \|", PAGE, re.MULTILINE)
    assert len(rows) == 6
    for topic, subjects in rows:
        assert " and ".join(f"`{each.decode()}`" for each in to_subjects(topic)) == subjects


@pytest.mark.slow
@pytest.mark.skipif(
    shutil.which("mosquitto_sub") is None, reason="the mosquitto tools are not installed"
)
def test_robot_gets_the_emergency_stop_first(start_server: MakeServer) -> None:
    start, example, sessions = blocks("sh")
    assert start == "mq9 server --mqtt-port 1883\n"
    server = start_server(mqtt_port=0)
    env = environment(PATH=program_path(), MQ9_URL=server.url, MQ9_DATA_DIR=str(server.data_dir))

    def run(lines: str) -> str:
        command = ["sh", "-ec", lines.replace("-p 1883", f"-p {server.mqtt_port}")]
        done = subprocess.run(
            command, env=env, capture_output=True, text=True, timeout=120, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    assert run(example).endswith(blocks("text")[0])
    assert "$mq9/robot.7/+\t1" in run(sessions)
