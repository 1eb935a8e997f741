// The persistent sessions of MQTT clients. For the broker, each is a mailbox: its queue.
import { askButton } from "./dialog.js";
import { client, findMailboxes, searchForm } from "./session.js";
import { ago, badge, count, duration, h, link, plural, section, size, table } from "./ui.js";

const PREFIX = "$mqtt."; // of the address of a queue
const PAGE = 50;
const FORBIDDEN =
  "Only operators see the sessions: run “mq9 console” on the broker's machine, and open its link.";

const stateOf = ({ connected, broker }) =>
  connected ? h("span.match", "connected", broker && ` to ${broker}`) : "offline";
const endOf = ({ connected, expires_at: end }) =>
  connected ? "–" : `in ${duration(end - Date.now() / 1000)}`;

/** The sessions whose client id contains a text. `others` leads to the other lists of mailboxes. */
export async function sessionList([text = "", shown = PAGE], others) {
  const limit = Number(shown) || PAGE;
  const all = await findMailboxes({ prefix: PREFIX, contains: text }, limit + 1);
  const bar = h("div.bar", searchForm("devices", "Part of a client id", "Search", text), others);
  if (!all) return [bar, h("p.hint", FORBIDDEN)];
  const first = all.slice(0, limit).toSorted((one, other) => other.messages - one.messages);
  const rows = first.map(({ id, mqtt, messages, bytes }) => [
    link(mqtt.client_id, ["device", id]),
    mqtt.user || "–",
    stateOf(mqtt),
    count(messages),
    size(bytes),
    endOf(mqtt),
  ]);
  return [
    bar,
    table(
      ["Client id", "User", "State", "#Queued", "#Size", "Expires"],
      rows,
      "No matching persistent sessions.",
    ),
    all.length > limit && link("Show more", ["devices", text, 2 * limit], "button"),
    h(
      "p.hint",
      "Clients with a clean session have no queue: see the clients of the ",
      link("brokers", ["brokers"]),
      ".",
    ),
  ];
}

/** The filters and the queue of one session, and the button that removes it. */
export async function device({ parts: [id] }) {
  const { mqtt, messages } = await client.request(`MAILBOX.INFO.$mailboxes.${id}`);
  if (!mqtt) throw new Error("This mailbox is not the queue of an MQTT session.");
  const remove = async () => {
    await client.request(`MAILBOX.REMOVE.$mailboxes.${id}`);
    location.hash = "#/devices";
  };
  const verb = "Remove the session";
  const warning = "This also removes its filters and queued messages, and closes its connection.";
  const filters = mqtt.filters.map((each) => [each.filter, count(each.qos)]);
  const next = mqtt.next.map((each) => [
    each.topic,
    badge(each.priority),
    size(each.bytes),
    ago(each.created_at * 1000),
  ]);
  const moreHint = (shown, total) =>
    shown > 0 && total > shown && h("p.hint", `These are the first ${count(shown)}.`);
  return [
    h("h1", mqtt.client_id),
    h("p", "This MQTT client ", mqtt.user && `of ${mqtt.user} `, "is ", stateOf(mqtt), "."),
    !mqtt.connected && h("p", `Its session expires ${endOf(mqtt)}.`),
    h("div.bar", askButton(verb, warning, verb, remove, { kind: "dangerous" })),
    section(
      plural(mqtt.filter_count, "filter"),
      table(["Filter", "#QoS"], filters),
      moreHint(filters.length, mqtt.filter_count),
    ),
    section(
      `${plural(messages, "message")} in the queue`,
      table(["Topic", "Priority", "#Size", "Stored"], next, "No queued messages."),
      moreHint(next.length, messages),
    ),
  ];
}
