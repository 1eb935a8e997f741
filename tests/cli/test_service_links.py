"""The variables that Kubernetes sets for Services named mq9 and mq9-... stop no command."""

from pathlib import Path

import pytest

from meta_service import settings as meta_settings
from mq9.common.config import settings
from tests.cli.conftest import Cli

LINKS = {
    module.ENV_PREFIX + name.upper(): "tcp://10.0.0.7:4222"
    for module in (settings, meta_settings)
    for name in module.FIELDS
    if name.endswith("port")
}


@pytest.mark.slow
@pytest.mark.parametrize("command", ["server", "meta", "cluster up"])
def test_command_reads_its_settings(offline: Cli, tmp_path: Path, command: str) -> None:
    """The command ends at the backup, which it checks after all settings."""
    (tmp_path / "backup.json").touch()
    assert "is a backup" in offline(*command.split(), "--data-dir", str(tmp_path), **LINKS).err
