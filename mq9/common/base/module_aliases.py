"""The module paths of earlier releases.

Each names the same module object as today's path, so patches and pickles work too.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any, Final, cast

# The modules that release 0.9 has directly in `mq9`, by their folder in `mq9.common`.
_COMMON: Final = {
    "config": "bounds editions features limits listeners peer_status peers settings",
    "process": "garbage grpc_engine logs process_one program service_links tracing",
    "net": "address_book certificate_ends certificates dual_stack http_post "
    "http_response model_health model_service networks proxy_header rotation s3 "
    "s3_client",
    "files": "backups cache_file disk exact_json file_systems json_depth text_files",
    "base": "backoff clock extras module_aliases shares",
}
# Those that it has directly in `mq9.cli`, by their folder there.
_COMMAND_LINE: Final = {
    "common": "arguments bulk capability command connection delivery_pause exits files "
    "labelled_requests mailbox_search nats_contexts operator_login other_ports "
    "output parameters pipeline secrets signing standard_input updates",
    "agents": "a2a agent agent_files agent_load agent_route agent_show coding_agent",
    "tasks": "function_source restart task task_pause task_repair task_replay task_search "
    "task_show task_steps task_stream task_values task_watch work",
    "mailboxes": "dlq mailbox message_export message_files message_import message_lines "
    "redrive webhook",
    "messages": "ack delayed fetch patterns schedule send watch",
    "security": "access audit context key key_usage policy policy_examples policy_traffic "
    "policy_trial tenant",
    "clusters": "cluster cluster_balance cluster_drain cluster_elect "
    "cluster_meta cluster_offsets cluster_session cluster_status cluster_transfer "
    "cluster_up local_cluster local_meta peers",
    "servers": "container container_token container_volumes directory_kinds fetch_model "
    "server workers",
    "directories": "backup trim verify",
    "diagnosis": "bench check console errors own_brokers top version",
    "protocols": "jetstream mqtt",
}
# The modules of `broker_node.mailbox`, by their folder in release 0.10 and their folder today.
_MAILBOX: Final = {
    ("context", "shared"): "histories",
    ("reading", "shared"): "holders waits",
    ("reading", "state"): "delivery filters group pace parking reserved",
    ("reports", ""): "listing",
    ("reports", "shared"): "flows",
    ("routing", "reports"): "load",
    ("routing", "shared"): "survey",
    ("tasks", "operations"): "answers",
    ("tasks", "reading"): "staged_tasks",
    ("tasks", "shared"): "joined_parts live_outputs output",
    ("tasks", "state"): "approvals questions task_options wait_terms",
    ("writing", ""): "capacity deletion_log files idempotency older_ids staged_rows unused",
    ("writing", "operations"): "dead_letters reclaimer sends",
    ("writing", "reading"): "replaced",
}


def _grouped(earlier_package: str, package: str, folders: dict[str, str]) -> dict[str, str]:
    """The aliases of modules that have kept their names, and moved into folders."""
    return {
        f"{earlier_package}.{name}": f"{package}.{folder}.{name}"
        for folder, names in folders.items()
        for name in names.split()
    }


ALIASES: Final = {
    **_grouped("mq9", "mq9.common", _COMMON),
    **_grouped("mq9.cli", "mq9.cli", _COMMAND_LINE),
    **{
        f"broker_node.mailbox.{earlier}.{name}": ".".join(
            filter(None, ("broker_node.mailbox", folder, name))
        )
        for (earlier, folder), names in _MAILBOX.items()
        for name in names.split()
    },
    "mq9.cli.backup_moment": "broker_node.maintenance.backup_moment",
    "mq9.cli.backup_part": "broker_node.maintenance.backup_part",
    "mq9.cli.cluster_files": "broker_node.maintenance.cluster_files",
    "mq9.cli.restore_checks": "broker_node.maintenance.restore_checks",
    "mq9.cli.restore_merge": "broker_node.maintenance.restore_merge",
    "mq9.cli.verify_backup": "broker_node.maintenance.verify_backup",
    "mq9.client.background": "mq9.client.runtime.background",
    "mq9.client.blocking": "mq9.client.runtime.blocking",
    "mq9.client.calls": "mq9.client.runtime.calls",
    "mq9.client.closing": "mq9.client.runtime.closing",
    "mq9.client.green": "mq9.client.runtime.green",
    "mq9.client.threads": "mq9.client.runtime.threads",
    "mq9.client.content": "mq9.client.data.content",
    "mq9.client.envelope": "mq9.client.data.envelope",
    "mq9.client.files": "mq9.client.data.files",
    "mq9.client.keys": "mq9.client.data.keys",
    "mq9.client.message": "mq9.client.data.message",
    "mq9.client.older_forms": "mq9.client.data.older_forms",
    "mq9.client.reference": "mq9.client.data.reference",
    "mq9.client.results": "mq9.client.data.wire",
    "mq9.client.sealing": "mq9.client.data.sealing",
    "mq9.client.spans": "mq9.client.data.spans",
    "mq9.client.times": "mq9.client.data.times",
    "mq9.client.values": "mq9.client.data.values",
    "mq9.client.wire": "mq9.client.data.wire",
    "mq9.client.connection": "mq9.client.transport.connection",
    "mq9.client.credentials": "mq9.client.transport.credentials",
    "mq9.client.direct": "mq9.client.transport.direct",
    "mq9.client.environment": "mq9.client.transport.environment",
    "mq9.client.exchange": "mq9.client.transport.exchange",
    "mq9.client.link": "mq9.client.transport.link",
    "mq9.client.pubsub": "mq9.client.transport.pubsub",
    "mq9.client.retry": "mq9.client.transport.retry",
    "mq9.client.servers": "mq9.client.transport.servers",
    "mq9.client.turns": "mq9.client.transport.dialer",
    "mq9.client.websocket": "mq9.client.transport.websocket",
    "mq9.client.ack_ids": "mq9.client.requests.ack_ids",
    "mq9.client.agent_addresses": "mq9.client.requests.agent_addresses",
    "mq9.client.agent_key": "mq9.client.requests.agent_key",
    "mq9.client.commands": "mq9.client.requests.commands",
    "mq9.client.delays": "mq9.client.requests.delays",
    "mq9.client.objects": "mq9.client.requests.objects",
    "mq9.client.purge": "mq9.client.requests.purge",
    "mq9.client.requests.turns": "mq9.client.requests.limiter",
    "mq9.client.repeats": "mq9.client.requests.repeats",
    "mq9.client.schedules": "mq9.client.requests.schedules",
    "mq9.client.webhooks": "mq9.client.requests.webhooks",
    "mq9.client.acks": "mq9.client.consumers.acks",
    "mq9.client.consumer": "mq9.client.consumers.consumer",
    "mq9.client.inflight": "mq9.client.consumers.inflight",
    "mq9.client.leases": "mq9.client.consumers.leases",
    "mq9.client.loop_signals": "mq9.client.consumers.loop_termination",
    "mq9.client.patterns": "mq9.client.consumers.patterns",
    "mq9.client.reading": "mq9.client.consumers.reading",
    "mq9.client.receive": "mq9.client.consumers.receive",
    "mq9.client.receive_signals": "mq9.client.consumers.receive_termination",
    "mq9.client.tail": "mq9.client.consumers.tail",
    "mq9.client.termination": "mq9.client.consumers.termination",
    "mq9.client.time_limits": "mq9.client.consumers.time_limits",
    "mq9.client.window": "mq9.client.consumers.window",
    "mq9.client.inputs": "mq9.client.tasks.inputs",
    "mq9.client.sync_task": "mq9.client.tasks.sync_task",
    "mq9.client.task": "mq9.client.tasks.task",
    "mq9.client.task_group": "mq9.client.tasks.task_group",
    "mq9.client.task_records": "mq9.client.tasks.task_records",
    "mq9.client.type_hints": "mq9.client.tasks.type_hints",
    "mq9.client.history": "mq9.client.runs.history",
    "mq9.client.live_output": "mq9.client.runs.live_output",
    "mq9.client.nested_keys": "mq9.client.runs.nested_keys",
    "mq9.client.run": "mq9.client.runs.run",
    "mq9.client.run_output": "mq9.client.runs.run_output",
    "mq9.client.sends": "mq9.client.runs.sends",
    "mq9.client.snapshots": "mq9.client.runs.snapshots",
    "mq9.client.step_store": "mq9.client.runs.step_store",
    "mq9.client.task_link": "mq9.client.runs.task_link",
    "mq9.client.task_results": "mq9.client.runs.task_results",
    "mq9.client.waits": "mq9.client.runs.waits",
    "mq9.client.answer_use": "mq9.client.inspection.answer_use",
    "mq9.client.durable.answer_use": "mq9.client.inspection.answer_use",
    "mq9.client.asking": "mq9.client.durable.asking",
    "mq9.client.call_sites": "mq9.client.inspection.call_sites",
    "mq9.client.durable.call_sites": "mq9.client.inspection.call_sites",
    "mq9.client.cleanup": "mq9.client.durable.cleanup",
    "mq9.client.keyed_steps": "mq9.client.durable.keyed_steps",
    "mq9.client.questions": "mq9.client.durable.questions",
    "mq9.client.running_task": "mq9.client.durable.running_task",
    "mq9.client.sleeps": "mq9.client.durable.sleeps",
    "mq9.client.step_types": "mq9.client.durable.step_types",
    "mq9.client.steps": "mq9.client.durable.steps",
    "mq9.client.subtasks": "mq9.client.durable.subtasks",
    "mq9.client.sync_running_task": "mq9.client.durable.sync_running_task",
    "mq9.client.task_signals": "mq9.client.durable.task_signals",
    "mq9.client.agent": "mq9.client.agents.agent",
    "mq9.client.agent_mailbox": "mq9.client.agents.agent_mailbox",
    "mq9.client.functions": "mq9.client.agents.functions",
    "mq9.client.workers": "mq9.client.agents.workers",
    "broker_node.base.event_loop": "mq9.common.process.event_loop",
    "broker_node.client": "broker_node.pubsub.client",
    "broker_node.group_queue": "broker_node.partitions.group_queue",
    "broker_node.partition": "broker_node.partitions.partition",
    "broker_node.partition_part": "broker_node.partitions.partition_part",
    "broker_node.partition_timer": "broker_node.partitions.partition_timer",
    "broker_node.tenant_state": "broker_node.partitions.tenant_state",
    "broker_node.waiting_work": "broker_node.partitions.waiting_work",
    "broker_node.broker": "broker_node.dispatch.broker",
    "broker_node.cluster_interface": "broker_node.dispatch.cluster_interface",
    "broker_node.extension": "broker_node.dispatch.extension",
    "broker_node.extension_set": "broker_node.dispatch.extension_set",
    "broker_node.housekeeping": "broker_node.dispatch.housekeeping",
    "broker_node.port": "broker_node.dispatch.port",
    "broker_node.standalone": "broker_node.dispatch.standalone",
    "broker_node.server_extension": "broker_node.monitor.server_extension",
    "broker_node.growing_server": "broker_node.process.growing_server",
    "broker_node.ready": "broker_node.process.ready",
    "broker_node.server": "broker_node.process.server",
    "broker_node.cluster.replication.room": "broker_node.cluster.replication.free_space",
    "broker_node.mailbox.writing.room": "broker_node.mailbox.capacity",
    "broker_node.storage.backup_room": "broker_node.storage.backup_space",
}


class _AliasImporter:
    """A finder and loader. It has no base class, because `importlib.abc` is slow to import."""

    def find_spec(
        self, name: str, _path: object = None, _target: object = None, /
    ) -> ModuleSpec | None:
        if name not in ALIASES:
            return None
        # `python -m` puts the origin into `sys.argv`.
        return ModuleSpec(name, cast("Any", self), origin=ALIASES[name])

    def create_module(self, _spec: ModuleSpec) -> None:
        """Return None, so that Python creates a placeholder module."""

    def exec_module(self, placeholder: ModuleType) -> None:
        sys.modules[placeholder.__name__] = import_module(ALIASES[placeholder.__name__])

    def get_code(self, name: str) -> CodeType:
        """Return the code that `python -m` runs for an earlier path."""
        from importlib.util import find_spec  # noqa: PLC0415  # slow to import

        spec = cast("Any", find_spec(ALIASES[name]))
        return cast("CodeType", spec.loader.get_code(spec.name))


_IMPORTER: Final = _AliasImporter()


def install_aliases(package: str) -> Callable[[str], ModuleType]:
    """Make the aliases importable.

    Returns the `__getattr__` of a package, for `mq9.client.task` without an import.
    """
    if _IMPORTER not in sys.meta_path:
        # also ahead of files that an earlier installation has left
        sys.meta_path.insert(0, _IMPORTER)

    def module(name: str) -> ModuleType:
        if f"{package}.{name}" not in ALIASES:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return import_module(f"{package}.{name}")

    return module
