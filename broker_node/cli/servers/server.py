"""`mq9 server`, `mq9 broker` and `mq9 meta`: the commands that run a server.

Each setting of the server is an option.
"""

import os
import sys
from collections.abc import Callable
from dataclasses import Field
from pathlib import Path
from types import ModuleType
from typing import Any

import click
from click.core import ParameterSource

from meta_service import settings as meta_settings
from meta_service.settings import MetaSettings
from mq9.cli.common.parameters import Command
from mq9.common.config import settings as broker_settings
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error

app = click.Group()


def server(settings: Settings) -> int:
    """Run the broker. It needs no configuration and stores its data in ./mq9-data.

    The value of a setting comes from its flag, its environment variable (MQ9_DATA_DIR for
    --data-dir), the --config file (data_dir = "..."), or the default, in this order. The broker
    prints one line when it is ready. On SIGTERM or Ctrl-C it drains and exits with 0.
    """
    try:
        if _is_for_workers(settings):
            from broker_node.cli.servers import workers  # noqa: PLC0415  # needs gRPC

            workers.run(settings)
            return 0
    except Mq9Error as failure:
        raise click.ClickException(failure.text) from None
    from broker_node.__main__ import run  # noqa: PLC0415  # --help does not need the broker

    return run(settings, _merge_workers)


def _is_for_workers(settings: Settings) -> bool:
    """Whether there are several workers, or the data directory has had any.

    A single broker would not see their data.
    """
    if settings.node_id or settings.storage != "lmdb":
        return settings.workers > 1
    # `--help` does not need the store.
    from broker_node.cluster.membership import server_data  # noqa: PLC0415
    from mq9.common.files.backups import check_no_backup  # noqa: PLC0415

    root = Path(settings.data_dir)
    check_no_backup(root)
    server_data.check_not_copied(root)
    if not any((root / name).exists() for name in server_data.OF_PROCESSES):
        return settings.workers > 1
    from broker_node.cli.servers.directory_kinds import prepare_for_server  # noqa: PLC0415  # needs gRPC

    return prepare_for_server(root, settings.workers)


def _merge_workers(source: Path, target: Path) -> None:
    from broker_node.cli.servers.directory_kinds import merge_workers  # noqa: PLC0415  # needs the meta service

    merge_workers(source, target)


def broker(settings: Settings) -> int:
    """Run a cluster member. Like `mq9 server`, but --node-id and --meta are required.

    Brokers need --cluster-token (better: MQ9_CLUSTER_TOKEN) or certificates
    if one of them listens on an address other than localhost.
    The broker that --first-broker names can start with the data directory of `mq9 server`.
    """
    if not (settings.node_id and settings.meta):
        raise click.UsageError(
            "a broker of a cluster needs --node-id and --meta; `mq9 server` runs a single broker"
        )
    return server(settings)


def meta(settings: MetaSettings) -> int:
    """Run a meta node. The meta service replicates the cluster's shared state with Raft.

    The value of a setting comes from its flag, its environment variable (MQ9_META_DATA_DIR for
    --data-dir), the --config file (data_dir = "..."), or the default, in this order. The meta node
    prints one line when it is ready. On SIGTERM or Ctrl-C it hands over its leadership and exits
    with 0.
    """
    from meta_service.__main__ import run  # noqa: PLC0415  # --help does not need Raft and gRPC

    return run(settings)


def _option(name: str, field: Field[Any], prefix: str) -> click.Option:
    """Return the option for a setting. `prefix` begins the name of its environment variable."""
    default = field.default
    choices = field.metadata["choices"]
    flag = name.replace("_", "-")
    flags = f"--{flag}/--no-{flag}" if isinstance(default, bool) else f"--{flag}"
    return click.Option(
        [name, flags],
        type=click.Choice(choices) if choices else type(default),
        default=default,
        show_default=default != "",
        envvar=prefix + name.upper(),
        help=field.metadata["doc"],
    )


def _register(module: ModuleType, run: Callable[[Any], int]) -> None:
    """Add `run` as a command. `module` defines the settings: FIELDS, ENV_PREFIX and resolve()."""

    def callback(config: str | None, **values: Any) -> None:
        context = click.get_current_context()
        given = {
            name: value
            for name, value in values.items()
            if context.get_parameter_source(name) != ParameterSource.DEFAULT
        }
        try:
            # click has already read the environment variables.
            settings = module.resolve(given, {}, config or "")
        except Mq9Error as failure:
            raise click.UsageError(failure.text) from None
        for name, field in module.FIELDS.items():
            if field.metadata["secret"]:  # Child processes and crash reports do not need a copy.
                os.environ.pop(module.ENV_PREFIX + name.upper(), None)
        sys.stdout.flush()
        from mq9.common.process.program import end_on_interrupt  # noqa: PLC0415  # --help does not need asyncio

        end_on_interrupt()
        sys.exit(run(settings))

    config = click.Option(
        ["--config"],
        envvar=f"{module.ENV_PREFIX}CONFIG",
        metavar="FILE",
        help="Settings file (TOML).",
    )
    options = [_option(name, field, module.ENV_PREFIX) for name, field in module.FIELDS.items()]
    app.add_command(
        Command(run.__name__, callback=callback, params=[config, *options], help=run.__doc__)
    )


_register(broker_settings, server)
_register(broker_settings, broker)
_register(meta_settings, meta)
