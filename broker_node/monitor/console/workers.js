// The workers of all mailboxes.
import { ALL_STATUSES } from "./agent.js";
import { forEach } from "./selection.js";
import { addressPart, client, searchForm, unless } from "./session.js";
import { ago, badge, count, h, link, plural, table } from "./ui.js";

const PAGE = 200; // mailboxes with a consumer group; each costs a request
const LISTS_MAX = 20; // requests that look for them
const COLUMNS = [
  "Worker",
  "Agent or mailbox",
  "Group",
  "Version",
  "State",
  "#Load",
  "#Last contact",
];

export async function workers({ parts: [text = "", after = ""] }) {
  const found = await readMailboxes(addressPart(text), after).catch(unless("FORBIDDEN"));
  if (!found)
    return [h("h1", "Workers"), h("p.hint", "Only operators can list workers: see “mq9 console”.")];
  const boxes = await forEach(found.mailboxes, withWorkers);
  const rows = boxes
    .toSorted((one, other) => one.mail_address.localeCompare(other.mail_address))
    .flatMap((box) => (box.workers ?? []).map((each) => workerRow(box, each)));
  const missing = boxes.filter((box) => !box.workers || box.workers_capped).length;
  return [
    h("h1", "Workers"),
    h("div.bar", searchForm("workers", "Part of a name", "Search", text)),
    missing > 0 && h("p.hint", `Workers of ${plural(missing, "mailbox")} may be missing.`),
    table(COLUMNS, rows, "No worker is fetching or processing messages of these mailboxes."),
    found.next && link("More mailboxes", ["workers", text, found.next], "button"),
  ];
}

async function readMailboxes(contains, after) {
  const found = { mailboxes: [], next: after };
  for (let lists = 0; lists < LISTS_MAX && found.mailboxes.length < PAGE; lists++) {
    const request = { all: true, contains, after: found.next, limit: PAGE };
    const { mailboxes, next } = await client.request("MAILBOX.LS", request);
    found.mailboxes.push(...mailboxes.filter((each) => each.groups.length));
    found.next = next;
    if (!next) break;
  }
  return found;
}

/** The mailbox with its `workers`, and with the last heartbeat if its agent has one instance. */
async function withWorkers(box) {
  const ifPossible = unless("FORBIDDEN", "MAILBOX_NOT_FOUND", "UNAVAILABLE", "INVALID_ADDRESS");
  const request = (command, fields) => client.request(command, fields).catch(ifPossible);
  const info = await request(`MAILBOX.INFO.${box.mail_address}`, { workers: true });
  if (!box.agent || info?.workers?.length !== 1) return { ...box, ...info };
  const found = await request("AGENT.DISCOVER", { name: box.agent, status: ALL_STATUSES });
  const agent = found?.agents.find((each) => each.name === box.agent && each.status !== "stopped");
  return { ...box, ...info, heartbeatMs: agent?.last_seen_ms };
}

function stateOf({ connected, working, fetching }) {
  if (!connected) return "disconnected";
  if (working) return "working";
  return fetching ? "idle" : "not responding";
}

function workerRow(box, worker) {
  const contactMs = Math.max(worker.last_contact_ms, box.heartbeatMs ?? 0);
  const otherwise = worker.fetching ? "fetching now" : "–";
  return [
    h("span.name", worker.name || "unnamed"),
    link(box.agent || box.mail_address, ["mailbox", box.mail_address]),
    worker.group,
    worker.version || "–",
    h("span", badge(stateOf(worker)), box.delivery_pause && [" ", badge("delivery paused")]),
    count(worker.working),
    contactMs ? ago(contactMs) : otherwise,
  ];
}
