"""Key files of two agents for tests with sealed messages."""

from pathlib import Path
from typing import Any, NamedTuple

from mq9.client.data.keys import new_key


class Keys(NamedTuple):
    """The files of `planner` and `translator`."""

    directory: Path

    def options(self, name: str) -> dict[str, Any]:
        """For `mq9.connect`."""
        return {"key": self.directory / f"{name}.key", "agents": self.directory / "agents.txt"}

    def flags(self, name: str) -> list[str]:
        """For a command."""
        return [f"--{option}-file={path}" for option, path in self.options(name).items()]


def make_keys(directory: Path) -> Keys:
    """Write new files."""
    keys = [new_key(name) for name in ("planner", "translator")]
    for key in keys:
        path = directory / f"{key.name}.key"
        path.touch(0o600)
        path.write_text(key.private_line())
    (directory / "agents.txt").write_text("\n".join(key.public_line() for key in keys))
    return Keys(directory)
