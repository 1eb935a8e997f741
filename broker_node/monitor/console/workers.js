// The workers of all mailboxes.
import { ALL_STATUSES } from "./agent.js";
import { forEach } from "./selection.js";
import { addressPart, client, searchForm, unless } from "./session.js";
import { ago, badge, count, h, keyed, link, plural, table } from "./ui.js";

const PAGE = 200; // mailboxes with a consumer group; each costs a request
const LISTS_MAX = 20; // requests that look for them
const SEARCHED_PAGES_MAX = 5;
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
  const found = await findWorkers(text, after).catch(unless("FORBIDDEN"));
  if (!found)
    return [h("h1", "Workers"), h("p.hint", "Only operators can list workers: see “mq9 console”.")];
  const rows = found.mailboxes
    .toSorted((one, other) => one.mail_address.localeCompare(other.mail_address))
    .flatMap((box) => matching(box, text).map((each) => workerRow(box, each)));
  const missing = found.mailboxes.filter((box) => !box.workers || box.workers_capped).length;
  const empty = text
    ? "No worker of these mailboxes matches."
    : "No worker is fetching or processing messages of these mailboxes.";
  return [
    h("h1", "Workers"),
    h("div.bar", searchForm("workers", "Part of a name", "Search", text)),
    missing > 0 && h("p.hint", `Workers of ${plural(missing, "mailbox")} may be missing.`),
    table(COLUMNS, rows, empty),
    found.next && link("More mailboxes", ["workers", text, found.next], "button"),
  ];
}

const folded = (text) => text.normalize().toLowerCase();

/** The workers of a mailbox that have `text` in their name, or in their agent's or mailbox's. */
function matching({ workers: all = [], agent = "", mail_address: address }, text) {
  const has = (name, part = text) => folded(name).includes(folded(part));
  if (has(agent) || has(address, addressPart(text))) return all;
  return all.filter((each) => has(each.name ?? ""));
}

/** The next mailboxes with their workers. A search reads on to a match, or to a limit. */
async function findWorkers(text, after) {
  const found = { mailboxes: [], next: after };
  for (let pages = 0; pages < SEARCHED_PAGES_MAX; pages++) {
    const { mailboxes, next } = await readMailboxes(found.next);
    found.mailboxes.push(...(await forEach(mailboxes, withWorkers)));
    found.next = next;
    if (!text || !next || found.mailboxes.some((box) => matching(box, text).length > 0)) break;
  }
  return found;
}

async function readMailboxes(after) {
  const found = { mailboxes: [], next: after };
  for (let lists = 0; lists < LISTS_MAX && found.mailboxes.length < PAGE; lists++) {
    const request = { all: true, after: found.next, limit: PAGE };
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

function nameView({ mail_address: address }, { name }) {
  if (!name) return h("span.name", "unnamed");
  return link(name, ["tasks", address, "all", new URLSearchParams({ worker: name })], "name");
}

function workerRow(box, worker) {
  const contactMs = Math.max(worker.last_contact_ms, box.heartbeatMs ?? 0);
  const otherwise = worker.fetching ? "fetching now" : "–";
  return [
    keyed(nameView(box, worker), `${box.mail_address} ${worker.group} ${worker.name}`),
    link(box.agent || box.mail_address, ["mailbox", box.mail_address]),
    worker.group,
    worker.version || "–",
    h("span", badge(stateOf(worker)), box.delivery_pause && [" ", badge("delivery paused")]),
    count(worker.working),
    contactMs ? ago(contactMs) : otherwise,
  ];
}
