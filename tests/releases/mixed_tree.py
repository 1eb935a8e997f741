"""The files of the previous release, whose tests start some processes from this checkout.

    new side   tests                  client of the programs   brokers
    broker     of clients and manual  the release's            the checkout's
    client     of the manual          the checkout's           the checkout's

The test process always has the old `mq9`, so no internal name of the checkout matters to it.
No test file changes. The copy of sitecustomize.py decides which code each other process gets.
"""

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.support.releases import PREVIOUS, ROOT, extract

_MANUAL: Final = "tests/docs tests/examples"
_MANUAL_OF_SDKS: Final = ("documents", "guides", "spring")
_SUITES: Final = {
    "broker": f"{_MANUAL} tests/client sdk/conformance",
    "client": " ".join([_MANUAL, *(f"sdk/conformance/test_{each}.py" for each in _MANUAL_OF_SDKS)]),
}
SIDES: Final = tuple(_SUITES)
_HERE: Final = Path(__file__).parent
# Today's table divides the old tests into parts.
_PARTS: Final = ("tests/support/folders.py", "tests/support/parts.py")
_REMOTE_SERVER: Final = """
from tests.releases.remote_server import in_other_process
MemoryServer = in_other_process(MemoryServer)
"""


@dataclass(frozen=True)
class MixedTree:
    new_side: str
    directory: Path

    def prepare(self) -> None:
        """An existing tree is reused, with its compiled modules and its last failures."""
        stamp = self.directory / f".{PREVIOUS.commit}"
        if not stamp.exists():
            shutil.rmtree(self.directory, ignore_errors=True)
            extract(PREVIOUS, self.directory)
            with (self.directory / "mq9/testing/server.py").open("a") as module:
                module.write(_REMOTE_SERVER)
            stamp.touch()

        for path in ("tests/releases", *_PARTS):
            self._link(path)
        shutil.copy(_HERE / "sitecustomize.py", self.directory)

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
            *("-o", f"testpaths={_SUITES[self.new_side]}", "-m", "not (long or bench)", "-rfE"),
            f"--new={self.new_side}",
            *arguments,
        ]
        # The variables have no prefix MQ9_, because tests remove those from their children.
        variables = {
            "PYTHONPATH": str(self.directory),
            "COMPAT_CHECKOUT": str(ROOT),
            "COMPAT_NEW_SIDE": self.new_side,
        }
        return subprocess.run(
            command, cwd=self.directory, env=os.environ | variables, check=False, **options
        )
