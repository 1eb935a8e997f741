"""The files of an earlier release, in which one side is replaced by that of this checkout.

    new side   client and test process   brokers
    broker     the release's             the checkout's, always in other processes
    client     the checkout's            the checkout's

Both sides share the package `mq9`, so one process cannot have an old client and a new broker.
No test file changes. The copy of sitecustomize.py decides which code each process gets.
"""

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.support.releases import PACKAGES, ROOT, Release, extract

SIDES: Final = ("broker", "client")
_HERE: Final = Path(__file__).parent
_SUITES: Final = "tests/client tests/docs tests/examples sdk/conformance"
# They look for leaks inside the brokers of the test process, so they must fit these brokers.
_BROKER_INSPECTORS: Final = ("tests/support/holdings.py", "tests/support/idle.py")
# Today's table divides the old tests into parts.
_PARTS: Final = ("tests/support/folders.py", "tests/support/parts.py")
_REMOTE_SERVER: Final = """
from tests.releases.remote_server import in_other_process
MemoryServer = in_other_process(MemoryServer)
"""


@dataclass(frozen=True)
class MixedTree:
    release: Release
    new_side: str
    directory: Path

    def prepare(self) -> None:
        """An existing tree is reused, with its compiled modules and its last failures."""
        stamp = self.directory / f".{self.release.commit}"
        if not stamp.exists():
            shutil.rmtree(self.directory, ignore_errors=True)
            extract(self.release, self.directory)
            if self.new_side == "broker":
                with (self.directory / "mq9/testing/server.py").open("a") as module:
                    module.write(_REMOTE_SERVER)
            stamp.touch()

        for path in ("tests/releases", *_PARTS):
            self._link(path)
        shutil.copy(_HERE / "sitecustomize.py", self.directory)
        if self.new_side == "client":
            for path in (*PACKAGES, *_BROKER_INSPECTORS):
                self._link(path)

    def _link(self, path: str) -> None:
        link = self.directory / path
        if link.is_dir() and not link.is_symlink():
            shutil.rmtree(link)
        link.unlink(missing_ok=True)
        link.symlink_to(ROOT / path)

    def run_tests(self, arguments: list[str], **options: Any) -> subprocess.CompletedProcess[Any]:
        """Run pytest in the tree. `options` are those of `subprocess.run`."""
        command = [
            *(sys.executable, "-m", "pytest"),
            *("-p", "tests.support.parts", "-p", "tests.releases.plugin"),
            *("-o", f"testpaths={_SUITES}", "-m", "not (long or bench)", "-rfE"),
            f"--release={self.release.name}",
            f"--new={self.new_side}",
            *arguments,
        ]
        # The variables have no prefix MQ9_, because tests remove those from their children.
        variables = {
            "PYTHONPATH": str(self.directory),
            "COMPAT_CHECKOUT": str(ROOT),
            "COMPAT_NEW_SIDE": self.new_side,
        }
        if self.new_side == "broker":
            # Old clients prefer the WebSocket of Node.js to `ws`, and it hides why it fails.
            variables["NODE_OPTIONS"] = "--no-experimental-websocket"
        return subprocess.run(
            command, cwd=self.directory, env=os.environ | variables, check=False, **options
        )
