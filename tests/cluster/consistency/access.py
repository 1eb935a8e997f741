"""The workload for the ACL, of which a cluster has only one.

Each version grants a user one new mailbox, and revokes the previous one. So a request that is
admitted names the version that has admitted it.
"""

import asyncio
from contextlib import suppress
from typing import Final

from broker_node.access.rules.identities import new_api_key
from tests.cluster.consistency.history import ALWAYS, was
from tests.cluster.consistency.recorder import Call, Recorder, Reply, UnpreparedError

USER_KEY, _USER_LINE = new_api_key("ann")
_KEY: Final = "access"
_CHANGE_EVERY_S: Final = 2.0
_TRIED_VERSIONS: Final = 6  # They span more time than a fault lasts.


def document(version: int) -> str:
    return f"{_USER_LINE}\nann may send granted.{version}\n"


def change(previous: int, version: int) -> Call:
    body = {"document": document(version), "previous": document(previous)}
    return Call("ACCESS.SET", body, was(version=previous).sets(version=version))


def attempt(version: int) -> Call:
    """Return a SEND of the user. Only one that passes the gate learns that there is no mailbox."""
    refusals = {"MAILBOX_NOT_FOUND": was(version=version), "FORBIDDEN": ALWAYS}
    return Call(f"MSG.SEND.granted.{version}", refusals=refusals, kind="revocation", token=USER_KEY)


async def begin(recorder: Recorder) -> None:
    await recorder.prepare("ACCESS.SET", {"document": document(0), "previous": ""})


async def grant_and_revoke(recorder: Recorder) -> None:
    """Keep changing the ACL, while the user tries its latest grants on every broker."""
    versions = [0]

    async def replace() -> None:
        with suppress(UnpreparedError):
            previous = _version_in(await recorder.prepare("ACCESS.GET"))
            versions.append(next(recorder.numbers))
            await recorder.record(_KEY, change(previous, versions[-1]))

    async with asyncio.TaskGroup() as requests:
        while not recorder.is_stopping:
            requests.create_task(replace())
            for broker in recorder.target.names:
                await recorder.target.pause(_CHANGE_EVERY_S / len(recorder.target.names))
                for version in versions[-_TRIED_VERSIONS:]:
                    requests.create_task(recorder.record(_KEY, attempt(version), broker))


def _version_in(reply: Reply) -> int:
    return int(reply["document"].rpartition(".")[2] or 0)
