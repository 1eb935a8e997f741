"""Each section of docs/run/ has a procedure here, or a reason why it has none."""

from collections.abc import Callable
from typing import Final

from tests.aged import procedures as do
from tests.aged.cluster import AgedCluster
from tests.aged.manual import Section

UPGRADE: Final = "upgrading: Rolling upgrade"
# In this order, because later ones use the users, the backup and the archive of earlier ones.
PROCEDURES: Final[dict[str, Callable[[AgedCluster, Section], None]]] = {
    UPGRADE: do.upgrade,
    "operate": do.examples_only,
    "operate: Monitoring": do.monitor,
    "cluster: Adding and removing brokers": do.change_brokers,
    "operate: Full disk and free space": do.trim,
    "operate: Startup and graceful shutdown": do.shut_down,
    "cluster: Failover and network partitions": do.crash,
    "operate: Data corruption": do.repair,
    "cluster: On several machines": do.change_meta_nodes,
    "cluster: Stateless brokers": do.add_stateless_broker,
    "operate: Capacity: full mailbox or quota": do.free_mailbox,
    "operate: Copying one mailbox": do.examples_only,
    "operate: Archive": do.archive,
    "operate: Moving an archive": do.move_archive,
    "operate: Missing objects": do.skip_missing_object,
    "access: Enable authentication": do.enable_access,
    "access: Users": do.examples_only,
    "access: Least privilege for one agent": do.examples_only,
    "access: Agents that trust each other": do.examples_only,
    "access: Grants": do.examples_only,
    "access: Tenants": do.add_tenant,
    "access: Editing the ACL": do.examples_only,
    "access: The operator key": do.use_operator_key,
    "access: Audit log": do.read_audit_log,
    "secrets: API keys": do.examples_only,
    "security: End-to-end encryption": do.examples_only,
    "security: Content policy": do.examples_only,
    "security: Try a rule": do.examples_only,
    "security: Quarantine": do.examples_only,
    "security: Signed cards": do.examples_only,
    "operate: Cluster backup": do.back_up_cluster,
    "operate: After a restore": do.restore_cluster,
    "operate: Backup": do.back_up_server,
    "cluster: Worker processes: using more CPU cores": do.start_workers,
    "cluster: From one server to a cluster": do.convert_to_cluster,
    "secrets: Shared secrets": do.rotate_secrets,
    "federation: Connect two servers": do.federate,
}

NOT_RUN: Final = {
    "It explains, and has no steps for an operator.": (
        "access",
        "cluster: Brokers and the Raft meta service",
        "cluster: Slots and shards",
        "deploy",
        "deploy: One address for all brokers",
        "deploy: Production checklist",
        "federation",
        "federation: Using remote agents",
        "federation: Differences from a local task",
        "federation: Slow links",
        "operate: Logs",
        "operate: Overload and backpressure",
        "secrets",
        "security",
        "security: Hardening the broker",
        "security: Prompt injection",
        "security: Report a vulnerability",
        "security: Supply chain and compliance",
        "security: Telemetry",
        "upgrading",
        "upgrading: From 0.11",
    ),
    "It begins with another deployment or release than the aged cluster has.": (
        "cluster",
        "upgrading: A single server",
        "upgrading: From earlier releases",
    ),
    "It needs a container engine; see tests/containers.": (
        "deploy: Docker",
        "deploy: Compose",
        "deploy: Kubernetes and Helm",
        "deploy: Autoscaling workers",
        "load-balancers: Kubernetes",
    ),
    "It configures another program, and involves no stored data; see tests/deploy.": (
        "load-balancers",
        "load-balancers: Health checks",
        "load-balancers: Client addresses: the PROXY protocol",
        "load-balancers: TLS",
        "load-balancers: Errors",
    ),
    "The aged cluster has no TLS, OAuth, webhook, collector of traces, model or guard.": (
        "access: Single sign-on",
        "operate: Tracing",
        "secrets: Certificates",
        "secrets: Other secrets",
        "security: Rules by examples",
        "security: Guards",
    ),
    "The procedures for adding and removing brokers and for the rolling upgrade take its steps.": (
        "cluster: Rolling restart",
        "cluster: Replacing a failed disk",
    ),
    "The procedures for backups and for the restore take its steps.": (
        "operate: Disaster recovery",
    ),
    "Its steps run in the sending cluster, which is new; see tests/features/federation.": (
        "federation: When a message does not arrive",
    ),
}
