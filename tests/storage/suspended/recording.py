"""Serves a fixture of record.py, at a chosen time after it was written."""

import json
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

from broker_node.storage.interface import Batch, Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.records import verified_payload, with_checksum
from broker_node.storage.timekeeper import _ROW, TIME_KEY, SavedTime
from tests.storage.stored_directories import FIXTURES, needs_this_machine, unpack
from tests.support.server import ServerProcess
from tests.support.tenants import key_of, tenant_lines, write_document

__all__ = ["NOTES", "Recording", "credentials", "names", "needs_this_machine", "serve", "settings"]

NOTES: Final = Path("test/notes.json")
TENANT: Final = "shop"


class Recording(NamedTuple):
    url: str
    credentials: dict[str, Any]
    notes: dict[str, Any]


def names(kind: str) -> list[str]:
    """The fixtures of all releases."""
    found = sorted(path.name.removesuffix(".tar.xz") for path in FIXTURES.glob(f"*-{kind}.tar.xz"))
    assert found
    return found


def credentials(name: str) -> dict[str, Any]:
    return {"token": key_of(TENANT)} if "tenant" in name else {}


def settings(name: str, directory: Path) -> dict[str, Any]:
    access = (
        {"access_file": write_document(directory / "access", tenant_lines(TENANT))}
        if "tenant" in name
        else {}
    )
    return {"embedding": "none", **access}


def _set_downtime(data_dir: Path, downtime_s: int) -> None:
    """The rest of the age of the data becomes a correction of the clock, so that nothing expires with the date of the test."""
    with closing(LmdbStore(data_dir, sync=False, ballast_bytes=0)) as store:
        saved = SavedTime(
            *_ROW.unpack_from(verified_payload(TIME_KEY, store.get(Table.META, TIME_KEY)))
        )
        shift_ms = round((time.time() - downtime_s) * 1000) - saved.time_ms
        batch = Batch()
        batch.put(
            Table.META,
            TIME_KEY,
            with_checksum(TIME_KEY, saved._replace(shift_ms=shift_ms, boot_id=bytes(16)).pack()),
        )
        store.commit(batch)


@contextmanager
def serve(name: str, directory: Path, *, downtime_s: int) -> Iterator[Recording]:
    unpack(name, directory)
    server = ServerProcess(directory, **settings(name, directory))
    _set_downtime(server.data_dir, downtime_s)
    server.start()
    try:
        yield Recording(server.url, credentials(name), json.loads((directory / NOTES).read_text()))
    finally:
        assert server.stop() == 0
    server.check_log()
