"""How commands reach the meta service: their options, and the execution of an operation."""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common.arguments import duration
from mq9.cli.common.command import Json, Server
from mq9.cli.common.parameters import connection_option
from mq9.common.files.text_files import without_line_break
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from broker_node.maintenance.cluster_files import ClusterFiles
    from meta_service.api.client import MetaClient
    from meta_service.api.v1 import meta_pb2 as meta
    from mq9.cli.common.other_ports import Endpoint

META_PORT: Final = 9323
_SLOT_ATTEMPTS: Final = 10

Operation = dict[str, Any]  # the fields of an AdminRequest


async def change_cluster(client: MetaClient, **operation: Any) -> meta.SlotResult:
    """Execute one operation.

    Raises INVALID_REQUEST or UNAVAILABLE if the meta service rejects it.
    """
    from meta_service.api.v1 import meta_pb2 as meta  # noqa: PLC0415  # needs gRPC

    return _accepted((await client.admin(meta.AdminRequest(**operation))).result)


async def change_slot(
    client: MetaClient, number: int, operation_for: Callable[[meta.Slot], Operation | None]
) -> meta.Slot:
    """Read a slot, execute the operation for it, and return the slot as it is then.

    `operation_for` returns None if nothing is left to do. A report of a replica can change the
    slot between the read and the operation. The meta service then applies nothing, so both are
    repeated, as if the command had started later. Raises like `change_cluster`.
    """
    from meta_service.api.v1 import meta_pb2 as meta  # noqa: PLC0415  # needs gRPC

    attempts_left = _SLOT_ATTEMPTS
    while True:
        slot = await read_slot(client, number)
        operation = operation_for(slot)
        if operation is None:
            return slot
        result = (await client.admin(meta.AdminRequest(**operation))).result
        attempts_left -= 1
        if result.outcome != meta.STALE or not attempts_left:
            return _accepted(result).slot


async def read_slot(client: MetaClient, number: int) -> meta.Slot:
    """Raises INVALID_REQUEST if there is no such slot."""
    for slot in (await client.view()).slots:
        if slot.slot == number:
            return slot
    raise error("INVALID_REQUEST", reason=f"there is no slot {number}")


def slot_version(slot: meta.Slot) -> dict[str, int]:
    """A slot with its epoch and version, which each operation on a slot must contain."""
    return {"slot": slot.slot, "epoch": slot.epoch, "ver": slot.ver}


def _accepted(result: meta.SlotResult) -> meta.SlotResult:
    from meta_service.api.v1 import meta_pb2 as meta  # noqa: PLC0415  # needs gRPC

    if result.outcome == meta.STALE:
        raise error("UNAVAILABLE", reason=f"the slot changed at the same time: {result.text}")
    if result.outcome != meta.OK:
        raise error("INVALID_REQUEST", reason=result.text)
    return result


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSession:
    """The options of every command that connects to the meta service."""

    server: Server = ""
    meta: Annotated[
        str,
        connection_option(env="MQ9_META", help="Meta node addresses: host:port, comma-separated."),
    ] = ""
    data_dir: Annotated[
        str,
        connection_option(
            env="MQ9_CLUSTER_DIR", help="Directory of a cluster that `mq9 cluster up` runs."
        ),
    ] = ""
    cluster_token: Annotated[
        str, connection_option(env="MQ9_CLUSTER_TOKEN", help="Meta service token.")
    ] = ""
    cluster_tls_ca: Annotated[
        str,
        connection_option(
            env="MQ9_CLUSTER_TLS_CA", help="Trusted certificates (PEM); enables TLS."
        ),
    ] = ""
    cluster_tls_cert: Annotated[
        str, connection_option(env="MQ9_CLUSTER_TLS_CERT", help="Client certificate (PEM).")
    ] = ""
    cluster_tls_key: Annotated[
        str,
        connection_option(
            env="MQ9_CLUSTER_TLS_KEY", help="Private key (PEM) of --cluster-tls-cert."
        ),
    ] = ""
    timeout: Annotated[float, connection_option(env=[], type=duration, help="Request timeout.")] = (
        10.0
    )
    json: Json = False

    @property
    def addresses(self) -> list[str]:
        """The addresses of the meta nodes.

        They come from --meta, else from --data-dir or the cluster that runs here, else from the
        hosts of --server.
        """
        if files := self.local_files():
            return files.meta_addresses
        if self.meta:
            return [each.strip() for each in self.meta.split(",") if each.strip()]
        is_token_exposed = self.server and self.cluster_token and not self.cluster_tls_ca
        if is_token_exposed and any(each.needs_tls for each in self._brokers()):
            reason = "the server has TLS, but the cluster token would travel in clear text: set --cluster-tls-ca, or --meta"
            raise error("INVALID_REQUEST", reason=reason)
        return list(dict.fromkeys(each.at(META_PORT) for each in self._brokers()))

    def _brokers(self) -> list[Endpoint]:
        from mq9.cli.common.other_ports import endpoints  # noqa: PLC0415  # --help does not need it

        return endpoints(self.server or "127.0.0.1")

    def local_files(self) -> ClusterFiles | None:
        """Return the files of the local cluster that the options select, if they select one.

        Raises INVALID_REQUEST if a cluster runs here, but --server names another.
        """
        has_no_local_cluster = os.name == "nt" and not self.data_dir
        if self.meta or has_no_local_cluster:
            return None
        # This module needs a Unix system.
        from broker_node.maintenance.cluster_files import HOST, load, running_here  # noqa: PLC0415

        directory = self.data_dir or running_here()
        if not directory:
            return None
        files = load(Path(directory))
        if self.data_dir or not self.server:
            return files
        local_brokers = {(HOST, ports["client"]) for ports in files.brokers.values()}
        if any((each.host, each.port) in local_brokers for each in self._brokers()):
            return files
        reason = f"{self._brokers()[0]} is not the cluster in {directory}; select one with --meta or --data-dir"
        raise error("INVALID_REQUEST", reason=reason)

    def client(self, learned: Sequence[str] = ()) -> MetaClient:
        """A client of the meta service: `async with session.client() as client`.

        It tries the `learned` addresses of members before those of the options.
        """
        # gRPC takes most of the start-up time.
        from meta_service.api.client import Access, MetaClient  # noqa: PLC0415
        from mq9.common.net.certificates import Files, cluster_tls  # noqa: PLC0415

        files = self.local_files()
        token = without_line_break(self.cluster_token)
        if not token and files is not None:
            token = files.secret("token")
        try:
            certificates = cluster_tls(
                Files(self.cluster_tls_cert, self.cluster_tls_key, self.cluster_tls_ca)
            )
        except Mq9Error as failure:
            raise click.UsageError(f"cannot use the TLS files: {failure.text}") from None
        addresses = list(dict.fromkeys((*learned, *self.addresses)))
        return MetaClient(
            addresses, Access(token, certificates=certificates), deadline_s=self.timeout
        )
