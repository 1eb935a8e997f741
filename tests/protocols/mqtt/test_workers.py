"""MQTT clients of `mq9 server --workers`: all workers have the same port."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from broker_node.cli.servers import workers
from broker_node.protocols.mqtt.wire.packets import Disconnect, Reason
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error
from tests.cli.conftest import COMMAND, environment
from tests.protocols.mqtt.raw import RawDevice
from tests.support.ports import free_ports, prepare_cluster
from tests.support.process import Process


def _check(port: int) -> None:
    """The kernel selects the worker of each connection, so eight of them nearly always use both."""
    with ExitStack() as stack:

        def device(client_id: str) -> RawDevice:
            return stack.enter_context(RawDevice(port)).connect(
                client_id, is_clean=False, session_expiry_s=60
            )

        lamps = [device(f"lamp{number}") for number in range(8)]
        assert [lamp.subscribe("lamps/#", qos=1) for lamp in lamps] == [[1]] * 8
        device("switch").publish("lamps/all", b"on")
        for number, lamp in enumerate(lamps):
            assert lamp.message().payload == b"on"
            assert device(f"lamp{number}").connack.has_session
            assert lamp.next_of(Disconnect).reason == Reason.SESSION_TAKEN_OVER


@pytest.mark.slow
def test_devices_meet_on_any_worker(tmp_path: Path) -> None:
    (port,), data = free_ports(1), tmp_path / "data"
    flags = [
        "--workers",
        "2",
        "--port",
        "0",
        "--monitor-port",
        "-1",
        "--embedding",
        "none",
        "--data-dir",
        str(data),
    ]
    prepare_cluster(data, brokers=2, metas=1, is_shared=True)
    server = Process(
        [*COMMAND, "server", *flags, "--mqtt-port", str(port)],
        tmp_path / "server.log",
        environment(),
    )
    server.spawn()
    try:
        assert server.read_line(60).endswith(f" mqtt=mqtt://127.0.0.1:{port}\n"), server.log
        server.drain_output()
        _check(port)
    finally:
        code = server.stop()
    assert code == 0, server.log


def test_workers_need_a_fixed_port(tmp_path: Path) -> None:
    with pytest.raises(Mq9Error, match="--mqtt-port 0"):
        workers.run(Settings(workers=2, mqtt_port=0, data_dir=str(tmp_path)))
