"""The real mosquitto (Debian): the reference for the behaviour of MQTT."""

import getpass
import os
import shutil
from pathlib import Path

from tests.support.ports import free_ports
from tests.support.process import Process

HOST = "127.0.0.1"
MISSING = "mosquitto is not installed (Debian: mosquitto)"


def binary() -> str | None:
    """The mosquitto executable of the machine, or None."""
    return shutil.which(
        "mosquitto", path=os.pathsep.join((os.environ.get("PATH", ""), "/usr/sbin"))
    )


class Mosquitto:
    """One mosquitto on a free port, without credentials. `lines` are added to its configuration."""

    def __init__(self, directory: Path, *lines: str) -> None:
        executable = binary()
        assert executable is not None, MISSING
        directory.mkdir(parents=True, exist_ok=True)
        (self.mqtt_port,) = free_ports(1)
        config = directory / "mosquitto.conf"
        # Without `user`, a mosquitto that root starts becomes another user, who cannot read the directory.
        common = (f"user {getpass.getuser()}", "allow_anonymous true", "connection_messages false")
        config.write_text("\n".join((*common, f"listener {self.mqtt_port} {HOST}", *lines, "")))
        self._process = Process(
            [executable, "-c", str(config)],
            directory / "mosquitto.log",
            dict(os.environ),
            log_to_output=True,
        )

    def start(self) -> Mosquitto:
        self._process.spawn()
        while not self._process.read_line().endswith(" running\n"):
            pass
        self._process.drain_output()
        return self

    @property
    def pid(self) -> int:
        return self._process.pid

    def stop(self) -> int:
        return self._process.stop()
