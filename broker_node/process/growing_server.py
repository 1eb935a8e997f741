"""The server of a process, with the steps that let its data move from a single server to a cluster.

See docs/design/deployment.md#growth.
"""

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import anyio

from broker_node.base.loop_hooks import LoopHooks
from broker_node.cluster.membership import archive_owner, protection, server_data
from broker_node.dispatch.broker import Broker
from broker_node.process.server import Server
from mq9.common.base.clock import Clock
from mq9.common.config.settings import ENV_PREFIX, Settings, check_cluster
from mq9.common.files.access_notes import PENDING_FILE
from mq9.common.files.backups import check_no_backup, check_no_restore
from mq9.common.files.file_systems import check_local
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.cluster.membership.first_broker import Growth

log = logging.getLogger("mq9.cluster")


class GrowingServer(Server):
    """A server whose data can move to a cluster.

    The data directory remembers its ACL and its archive, and refuses settings that contradict
    them. A member of a cluster converts the data of a server before it joins.
    """

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        merge_workers: server_data.MergeWorkers,
        on_waiting: Callable[[Server], None],
    ) -> None:
        # a member gets the users from its cluster
        running = replace(settings, access_file="") if settings.node_id else settings
        super().__init__(running, clock, on_waiting=on_waiting)
        self._given = settings
        self._directory = Path(settings.data_dir)
        self._merge_workers = merge_workers
        self._growth: Growth | None = None

    async def run(self, on_ready: Callable[[], None]) -> None:
        failure = None
        async with anyio.create_task_group() as tasks:

            def begin() -> None:
                if self._growth is not None:
                    tasks.start_soon(self._finish_growth, self._growth)
                on_ready()

            try:
                await super().run(begin)
            except (OSError, Mq9Error) as problem:  # raised outside the group, which would wrap it
                failure = problem
            tasks.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _new_broker(self, hooks: LoopHooks) -> Broker:
        settings, directory = self.settings, self._directory
        if settings.uses_disk:
            # The store checks this too, but a member writes notes before it opens the store.
            check_no_backup(directory)
            check_no_restore(directory)
            if not settings.allow_network_disk:
                check_local(directory, ENV_PREFIX)
            archive_owner.check_owner(directory, settings.archive)
            if not settings.node_id:
                protection.check_start(directory, settings.access_file)
        if settings.node_id:
            await self._prepare_member()
        broker = await super()._new_broker(hooks)
        if settings.uses_disk:
            self._keep_notes(broker)
        return broker

    def _keep_notes(self, broker: Broker) -> None:
        """Write what the next start checks. Call this before any client is served."""
        archive_owner.note_archive(self._directory, self.settings.archive)
        if not self._given.access_file:
            return
        self._on_new_acl(broker)
        broker.access.watchers.add(partial(self._on_new_acl, broker))
        if not self.settings.node_id:
            server_data.note_access_file(self._directory, self.settings.access_file)

    def _on_new_acl(self, broker: Broker) -> None:
        policy = broker.access.policy
        document = policy.text if policy is not None else ""
        if not self.settings.node_id:
            protection.keep_copy(self._directory, document)
            return
        from broker_node.cluster.membership import copied_acl  # noqa: PLC0415  # as below

        copied_acl.notice_applied(self._given, document)

    async def _prepare_member(self) -> None:
        # A single server does not import gRPC.
        from broker_node.cluster.membership import adoption, copied_acl, first_broker, floor  # noqa: PLC0415

        settings, wait = self._given, self._start_wait
        check_cluster(settings)
        async with first_broker.client_of(settings) as client:
            if settings.uses_disk:
                await wait.until(partial(floor.check_before_marking, client, settings))
                await wait.until(
                    partial(adoption.adopt, settings, client, self._merge_workers, wait.show)
                )
                self._growth = first_broker.load_growth(self._directory)
            if settings.access_file or (self._directory / PENDING_FILE).exists():
                # the first broker may bring other users
                if settings.first_broker != settings.node_id:
                    await wait.until(partial(first_broker.check_current_view, client, settings))
                if warning := await wait.until(partial(copied_acl.offer_users, settings, client)):
                    log.warning("%s", warning)

    async def _finish_growth(self, growth: Growth) -> None:
        from broker_node.cluster.membership import first_broker  # noqa: PLC0415  # as above

        async with first_broker.client_of(self.settings) as client:
            await first_broker.finish_growth(client, self._directory, growth)
