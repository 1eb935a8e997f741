"""A pytest plugin: a failed `assert` in these helper modules shows its values, as in a test.

pytest rewrites only the assertions of test files, conftest.py files and plugins by itself. In
other modules, an `assert` without a message reports nothing but its line. A module must be
registered before its first import, so pyproject.toml loads this plugin first.
"""

import pytest

pytest.register_assert_rewrite(
    "sdk.conformance.suspending",
    "tests.access.ways",
    "tests.base.both_loops",
    "tests.cli.cluster_up",
    "tests.cli.sample_data",
    "tests.cluster.audit_events",
    "tests.cluster.broker_processes",
    "tests.cluster.exchanging_mailboxes",
    "tests.cluster.in_process_steps",
    "tests.cluster.mailbox_per_slot",
    "tests.cluster.pods",
    "tests.cluster.server_data",
    "tests.cluster.simulation_steps",
    "tests.cluster.stub_host",
    "tests.docs.code_blocks",
    "tests.features.federation.link_requests",
    "tests.integrations.frameworks.watching",
    "tests.mailbox.audit_events",
    "tests.mailbox.context.contexts",
    "tests.mailbox.mailbox_machine",
    "tests.mailbox.reading.workers",
    "tests.mailbox.reports.waiting_tasks",
    "tests.mailbox.tasks.journals",
    "tests.mailbox.tasks.task_groups",
    "tests.mailbox.tasks.task_machine",
    "tests.mailbox.writing.large_files",
    "tests.protocols.jetstream.batches",
    "tests.protocols.jetstream.brokers",
    "tests.protocols.jetstream.sample_stream",
    "tests.protocols.jetstream.stream_model",
    "tests.protocols.jetstream.streams",
    "tests.protocols.kafka.clusters",
    "tests.protocols.kafka.differential.recordings",
    "tests.protocols.mqtt.clusters",
    "tests.storage.configured_data",
    "tests.storage.release_data",
    "tests.storage.scripted_commit",
)
