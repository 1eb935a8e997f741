"""What an operator does for each section of docs/run/. plan.py has the order."""

import shlex
import shutil
from zlib import crc32

from broker_node.maintenance import cluster_files
from mq9.common.config.limits import SLOTS
from tests.aged.ageing import ARCHIVED, fill_with_history
from tests.aged.cluster import SECRETS, AgedCluster, wait_for_shards
from tests.aged.load import QUEUES, check_ledger
from tests.aged.manual import Section
from tests.aged.waiting import PATIENCE_S, wait_for
from tests.support.releases import ROOT


def examples_only(cluster: AgedCluster, section: Section) -> None:
    """The `sh` and `python` blocks, which run for every section, are the whole procedure."""


def _wait_for_ok(cluster: AgedCluster, section: Section) -> None:
    line = section.command("mq9 check cluster")
    wait_for("`mq9 check cluster`", lambda: "cluster OK" in cluster.shell(line, check=False), 3)


# --- Processes ------------------------------------------------------------------------------------


def upgrade(cluster: AgedCluster, section: Section) -> None:
    cluster.env["PYTHONPATH"] = str(ROOT)
    cluster.restart(*cluster.metas)
    for name in cluster.brokers:
        cluster.restart(name)
        _wait_for_ok(cluster, section)


def crash(cluster: AgedCluster, _: Section) -> None:
    victims = cluster.brokers[0], cluster.metas[0]
    for name in victims:
        cluster.processes[name].kill()
    cluster.load.wait_for_progress()
    cluster.start(*victims)


def shut_down(cluster: AgedCluster, _: Section) -> None:
    cluster.restart(cluster.brokers[1])


def monitor(cluster: AgedCluster, section: Section) -> None:
    for path in ("/backlogz", "/mailz", "/metrics"):
        assert cluster.page(cluster.brokers[0], section.command(path)), path
    cluster.shell(section.command("mq9 cluster status"))


def rotate_secrets(cluster: AgedCluster, _: Section) -> None:
    old, new = SECRETS, {name: f"new-{value}" for name, value in SECRETS.items()}
    for secrets, alternates in ((old, new), (new, old), (new, dict.fromkeys(old, ""))):
        cluster.env |= secrets | {f"{name}_ALTERNATE": each for name, each in alternates.items()}
        cluster.load.stop()
        cluster.load.start(cluster.urls, cluster.token)
        cluster.restart(*cluster.metas, *cluster.brokers)
    refused = cluster.shell("mq9 check connection", check=False, MQ9_TOKEN=old["MQ9_TOKEN"])
    assert "connection OK" not in refused, refused


def add_stateless_broker(cluster: AgedCluster, section: Section) -> None:
    places = {"127.0.0.1:9323": cluster.meta, "port 9330": f"port {cluster.ports['front1'][1]}"}
    _serve(cluster, "front1", section.command("mq9 broker", places), cluster.load.snapshot())


def _serve(cluster: AgedCluster, name: str, line: str, ledger: dict[str, list[str]]) -> None:
    """Run a server until it has shown all messages of the ledger."""
    cluster.spawn(name, line)
    cluster.wait_until_ready(name)
    check_ledger([cluster.url(name)], cluster.token, ledger)
    cluster.stop(name)


# --- Members --------------------------------------------------------------------------------------


def change_meta_nodes(cluster: AgedCluster, section: Section) -> None:
    # `AgedCluster.start` gives these commands the addresses of one machine.
    section.command("mq9 meta --node")
    section.command("mq9 broker --node-id")
    cluster.start("meta5", "meta6")
    places = {"meta2=10.0.0.2": cluster.member("meta5"), "meta3=10.0.0.3": cluster.member("meta6")}
    cluster.shell(section.command("mq9 cluster meta add", places))
    cluster.metas += ["meta5", "meta6"]
    cluster.shell("mq9 cluster meta remove meta2 meta3")
    cluster.stop("meta2", "meta3")
    del cluster.metas[:2]


def change_brokers(cluster: AgedCluster, section: Section) -> None:
    def replace(old: str, new: str) -> None:
        cluster.brokers.remove(old)
        cluster.settle()
        cluster.shell(section.command("mq9 cluster forget", {"broker4": old}))
        cluster.wipe(old)
        cluster.brokers.append(new)
        cluster.start(new)
        cluster.settle()

    # A broker dies for good, while history fills all other disks.
    cluster.shell(section.command("mq9 cluster rebuild-after", {"30m": "10s"}))
    cluster.processes["broker3"].kill()
    replace("broker3", "broker5")
    cluster.shell(section.command("mq9 cluster rebuild-after"))

    fill_with_history(cluster)
    cluster.shell(section.command("mq9 cluster drain"))
    cluster.stop("broker4")
    replace("broker4", "broker6")

    cluster.processes["broker2"].kill()
    cluster.wipe("broker2")
    cluster.start("broker2")
    cluster.settle()
    fill_with_history(cluster)


# --- Disks ----------------------------------------------------------------------------------------


def free_mailbox(cluster: AgedCluster, section: Section) -> None:
    for start in ("info", "update ADDRESS --task", "update ADDRESS --ret", "purge"):
        cluster.shell(section.command(f"mq9 mailbox {start}", {"ADDRESS": QUEUES[0]}))


def trim(cluster: AgedCluster, section: Section) -> None:
    cluster.load.stop()  # The purge would take messages that its workers expect.
    for box in QUEUES[::2]:
        cluster.shell(f"mq9 mailbox purge {box} --yes")
    cluster.load.start(cluster.urls, cluster.token)
    for name in cluster.brokers:
        free_bytes = shutil.disk_usage(cluster.data(name)).free
        printed = cluster.shell(section.command("mq9 trim", {"./mq9-data": cluster.data(name)}))
        assert shutil.disk_usage(cluster.data(name)).free > free_bytes + (50 << 20), printed
    fill_with_history(cluster)


def repair(cluster: AgedCluster, section: Section) -> None:
    name = cluster.brokers[0]
    verify = section.command("mq9 verify", {"DIR": cluster.data(name)})
    cluster.stop(name)
    cluster.shell(verify)
    with (cluster.data(name) / "data.mdb").open("r+b") as file:
        file.write(bytes(1 << 16))
    cluster.shell(f"! {verify}")
    cluster.start(name)
    cluster.settle()
    _wait_for_ok(cluster, section)
    shutil.rmtree(cluster.data(name) / "damaged")


# --- Backups --------------------------------------------------------------------------------------


def back_up_cluster(cluster: AgedCluster, section: Section) -> None:
    start, broker_part, *_, meta_part, _ = section.command("mq9 cluster backup '").split("'")
    parts = []
    for name in (*cluster.brokers, *cluster.metas):
        example = broker_part.replace("broker1", name) if name in cluster.brokers else meta_part
        _ssh, _host, *program, _directory, target = example.split()
        parts.append(f"'{' '.join(program)} {cluster.data(name)} {target}'")
    cluster.backup_ledger = cluster.load.snapshot()
    cluster.shell(start + " ".join(parts))


def restore_cluster(cluster: AgedCluster, _: Section) -> None:
    cluster.load.stop()
    cluster.stop_all()
    for name in (*cluster.brokers, *cluster.metas):
        cluster.wipe(name)
        part = name if name in cluster.brokers else "meta"
        cluster.shell(f"mq9 restore --take-archive s3://backups/monday/{part} {cluster.data(name)}")
    cluster.start_all()
    cluster.load.stored = check_ledger(cluster.urls, cluster.token, cluster.backup_ledger)
    cluster.load.start(cluster.urls, cluster.token)


def back_up_server(cluster: AgedCluster, section: Section) -> None:
    """The procedures for one server run on the merged backup of the cluster."""
    cluster.shell("mq9 restore --merge --take-archive s3://backups/monday ./mq9-data")
    cluster.spawn("single", "mq9 server")
    cluster.wait_until_ready("single")
    cluster.shell(section.command("mq9 backup"))
    cluster.stop("single")
    cluster.shell(section.command("mq9 restore") + " --take-archive")
    _serve(cluster, "single", section.command("mq9 server"), cluster.backup_ledger)


def start_workers(cluster: AgedCluster, section: Section) -> None:
    line = section.command("mq9 server --workers", {"8": "2 --data-dir ./restored-data"})
    _spread_data(cluster, "restored-data", line, replicas=1)


def convert_to_cluster(cluster: AgedCluster, section: Section) -> None:
    _spread_data(cluster, "mq9-data", section.command("mq9 cluster up"), replicas=3)


def _spread_data(cluster: AgedCluster, folder: str, line: str, replicas: int) -> None:
    """Run several brokers on a server's folder. Check the ledger during and after the moves."""
    cluster.ports[folder] = [0, 0, 0]  # The command chooses the ports of its processes.
    cluster.spawn(folder, line)
    while " ready " not in cluster.processes[folder].read_line(PATIENCE_S):
        pass
    files = cluster_files.load(cluster.root / folder)
    urls = list(files.client_urls.values())
    assert len(urls) > 1, urls
    check_ledger(urls, cluster.token, cluster.backup_ledger)
    wait_for_shards(files.meta_addresses, files.secret("token"), set(files.brokers), replicas)
    check_ledger(urls, cluster.token, cluster.backup_ledger)
    cluster.stop(folder)


# --- The archive ----------------------------------------------------------------------------------


def archive(cluster: AgedCluster, section: Section) -> None:
    line = section.command("AWS_ENDPOINT_URL")
    assert line.endswith(f"--archive {cluster.env['MQ9_ARCHIVE']}"), "the brokers have this setting"
    before = len(cluster.s3.keys("history"))
    cluster.shell(f"mq9 mailbox export {ARCHIVED} | mq9 mailbox import history")
    wait_for("the uploads", lambda: len(cluster.s3.keys("history")) >= 2 * before)


def move_archive(cluster: AgedCluster, _: Section) -> None:
    s3, keys = cluster.s3.client, cluster.s3.keys("history")
    for key in keys:
        s3.copy_object(Bucket="replica", Key=f"moved/{key}", CopySource=f"history/{key}")
    cluster.env["MQ9_ARCHIVE"] = "s3://replica/moved/mq9"
    cluster.restart(*cluster.brokers)
    for key in keys:
        s3.delete_object(Bucket="history", Key=key)


def skip_missing_object(cluster: AgedCluster, section: Section) -> None:
    # The name of an object begins with its mailbox's slot. No broker has read this mailbox yet.
    folder = f"/{crc32(b'history') % SLOTS:04x}"
    key = next(each for each in cluster.s3.keys("replica") if folder in each and "-10-" in each)
    cluster.s3.client.delete_object(Bucket="replica", Key=key)
    cluster.shell("! mq9 fetch history")
    assert sum(cluster.metric("mq9_archive_missing_objects")) >= 1, "the metric shows it"
    health = "".join(cluster.page(name, "/healthz") for name in cluster.brokers)
    assert "--what missing" in health, health
    cluster.shell(section.command("mq9 mailbox purge"))
    cluster.load.stored["history"] = cluster.load.stored[ARCHIVED][10:]
    wait_for("the end of the alarm", lambda: all(cluster.metric("mq9_archive_works")))


# --- Access ---------------------------------------------------------------------------------------


def enable_access(_: AgedCluster, section: Section) -> None:
    section.command("mq9 server --access-file")  # A cluster needs only the token, which it has.


def add_tenant(cluster: AgedCluster, section: Section) -> None:
    cluster.shell(section.command("mq9 tenant add"))
    cluster.shell(section.command("MQ9_TENANT", {"python translator.py": "mq9 mailbox create in"}))
    cluster.shell(section.command("mq9 tenant rm") + " --yes")


def use_operator_key(cluster: AgedCluster, section: Section) -> None:
    data = cluster.data(cluster.brokers[0])
    key = cluster.shell(f"{section.command('mq9 console --key')} --data-dir {data}").strip()
    cluster.shell("mq9 user list", MQ9_TOKEN=key, MQ9_URL=cluster.urls[0])


def read_audit_log(cluster: AgedCluster, section: Section) -> None:
    line = section.command("mq9 server")
    assert line.endswith(cluster.env["MQ9_AUDIT_RETENTION_S"]), "the brokers have this setting"
    anna = {"MQ9_TOKEN": "", "MQ9_USER": "anna", "MQ9_PASSWORD": "a long password"}
    events = cluster.shell("mq9 audit", check=True, **anna).splitlines()
    assert any("MSG.SEND" in each and ARCHIVED in each for each in events), "old events are kept"
    task_id = (cluster.state / "orders.txt").read_text().split()[0]
    cluster.shell(f"mq9 task show {task_id}")
    as_anna = shlex.join(["env", *map("=".join, anna.items()), "mq9", "audit"])
    for start, example, real in (
        ("mq9 audit --task", "orders/4k25vs2lajyeyzperjr38rp5ck", task_id),
        ("mq9 task ls", "orders", task_id.partition("/")[0]),
    ):
        printed = cluster.shell(section.command(start, {example: real, "mq9 audit": as_anna}))
        assert task_id.partition("/")[2] in printed, printed


def federate(cluster: AgedCluster, section: Section) -> None:
    """The aged cluster is `eu`."""
    section.command("mq9 server --cluster-name eu --peers us")
    cluster.env |= {"MQ9_CLUSTER_NAME": "eu", "MQ9_PEERS": "us"}
    cluster.restart(*cluster.brokers)
    key = cluster.shell(section.command("export MQ9_PEER_KEY") + "; echo $MQ9_PEER_KEY").strip()
    cluster.shell(section.command("mq9 grant add"))
    cluster.shell(section.command("mq9 mailbox create"))
    line = section.command(
        "mq9 server --cluster-name us", {"nats://127.0.0.1:4222": cluster.urls[0]}
    )
    cluster.spawn("us", line, MQ9_PEER_KEY=key, MQ9_ARCHIVE="")
    cluster.wait_until_ready("us")
    cluster.shell(section.command("mq9 send", {"nats://127.0.0.1:4223": cluster.url("us")}))
    assert "hello" in cluster.shell(section.command("mq9 fetch")), "the message arrives"
    cluster.shell(section.command("mq9 peers"))
