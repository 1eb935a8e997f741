// The brokers of a cluster, or the only one, and their clients.
import { backlog } from "./overview.js";
import { missingHint, page } from "./session.js";
import { count, duration, h, link, plural, section, size, table } from "./ui.js";

const PAGE = 50; // clients of each broker
const SLOTS =
  "Mailboxes hash to slots, and a shard is a range of slots. " +
  "One broker leads each shard, and others hold replicas for failover.";

export async function brokers({ state, parts: [offset = "0"] }) {
  const clients = await page(`connz?all=1&limit=${PAGE}&offset=${Number(offset)}`);
  const { cluster, brokers: all, groups } = state;
  const rows = clients.connections.map((each) => {
    const library = `${each.lang ?? ""} ${each.version ?? ""}`;
    const row = [
      each.name || "–",
      library,
      `${each.ip}:${each.port}`,
      count(each.in_msgs),
      count(each.out_msgs),
      each.uptime,
    ];
    return cluster ? [...row, each.broker] : row;
  });
  const columns = [
    "Name",
    "Library",
    "Address",
    "#Sent",
    "#Received",
    "Connected for",
    ...(cluster ? ["Broker"] : []),
  ];
  const next = Number(offset) + PAGE;
  return [
    h("h1", plural(all.length, "broker")),
    brokerTable(all, cluster),
    cluster &&
      h(
        "p.hint",
        `This console runs on ${cluster.node}. The cluster has ${plural(cluster.slots, "slot")}. `,
        SLOTS,
      ),
    cluster && link("Consumer group offsets", ["offsets"], "button"),
    state.other_clusters?.length > 0 && otherClusters(state.other_clusters),
    backlog(groups),
    section(plural(clients.total, "client"), missingHint(clients), table(columns, rows)),
    all.some((each) => each.connections > next) && link("Next page", ["brokers", next], "button"),
  ];
}

function otherClusters(peers) {
  const rows = peers.map((each) => [
    each.name,
    each.connected && !each.problem
      ? h("span.match", "connected")
      : h("span.problem", each.problem || "no link"),
    each.release || "–",
    count(each.waiting_messages),
    each.waiting_messages ? duration(each.oldest_s) : "–",
    ...[each.sent, each.refused, each.received].map((value) => count(value)),
  ]);
  const columns = [
    "Cluster",
    "State",
    "Version",
    "#Waiting",
    "#Oldest",
    "#Sent",
    "#Refused",
    "#Received",
  ];
  return section("Peer clusters", table(columns, rows));
}

function brokerTable(all, cluster) {
  const columns = {
    Version: (each) => each.mq9_version,
    "#Uptime": (each) => duration(each.uptime_s),
    "#Clients": (each) => count(each.connections),
    "#Mailboxes": (each) => count(each.mailboxes),
    ...(cluster && { "#Slots": (each) => count(each.slots_served) }),
    ...(cluster && { "#Shards": (each) => count(each.shards_served ?? each.slots_served) }),
    "#Memory": (each) => size(each.mem),
    "#Stored": (each) => (each.without_storage ? "no storage" : size(each.store_bytes)),
    "#Free disk": (each) => (each.without_storage ? "–" : size(each.disk_free_bytes)),
  };
  const rows = all.map((each) => [
    each.name === each.server_id ? each.name.slice(0, 12) : each.name,
    each.problem ? h("span.problem", each.problem) : h("span.match", "works"),
    ...Object.values(columns).map((value) => (each.server_id ? value(each) : "–")),
  ]);
  return table(["Broker", "State", ...Object.keys(columns)], rows);
}
