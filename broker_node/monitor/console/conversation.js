// A conversation as a chat. Its mailbox has the callers' messages, the events of their tasks, and the entries of frameworks.
import { labelOf, plain } from "./form.js";
import { parseJson } from "./json.js";
import { read, sourceOf } from "./letters.js";
import { fillOnOpen, keyed } from "./merge.js";
import { isObject } from "./schema.js";
import { client, nameOf } from "./session.js";
import { ASKING, UNFINISHED } from "./states.js";
import { toolUsesIn } from "./tools.js";
import { ago, badge, bytesOf, h, json, link, size } from "./ui.js";
import { isSealed, messageValueView, valueView } from "./values.js";

const PAGE = 120; // messages; a turn has at least four
const SEARCH_PAGES_MAX = 50; // for the turn of a task
const SKEW_S = 5; // between the clocks of two brokers
const PREVIEW_CHARS = 80;

const isEntry = ({ headers }) => "mq9-history" in headers;
const isOfCaller = ({ headers }) => "mq9-original-id" in headers && "mq9-session" in headers;
const isEvent = (message) =>
  "mq9-to" in message.headers && !isOfCaller(message) && message.tags?.includes("task");
export const isOfConversation = (message) =>
  "mq9-to" in message.headers &&
  !sourceOf(message) &&
  (isOfCaller(message) || isEntry(message) || isEvent(message));

function objectIn(message) {
  try {
    const value = parseJson(new TextDecoder().decode(bytesOf(message)));
    return isObject(value) ? value : undefined;
  } catch {
    return undefined; // anybody who may send can imitate the headers
  }
}

/** The message with its `event`, if it is one, and the id of its task as `turn`. */
function decoded(message) {
  const event = isEvent(message) ? objectIn(message) : undefined;
  const isValid = ["task", "state", "mail_address"].every(
    (key) => typeof event?.[key] === "string",
  );
  if (isValid) return { ...message, event, turn: event.task };
  return { ...message, turn: message.headers["mq9-of-task"] };
}

const readDecoded = async (address, first) => (await read(address, first, PAGE)).map(decoded);
const query = (address, fields) =>
  client.request(`MSG.QUERY.${address}`, { limit: 1, paged: true, encoding: "base64", ...fields });

/** The address is followed by `before/ID`, `from/ID`, or `task/TASK/CREATED_MS`. */
export async function conversation({ parts: [address, ...position] }) {
  const name = link(address.split("~")[0], ["mailbox", address]);
  return [h("h1", "Conversation ", name), await chatView(address, position)];
}

/** One page of turns; by default the latest ones. */
export async function chatView(address, [kind, id, createdMs] = []) {
  const start = await query(address, { from_id: 1 });
  const [oldest, newest] = [start.messages[0]?.msg_id ?? 1, start.last_msg_id];
  let from = kind === "from" ? Number(id) : 0;
  if (kind === "task") from = await firstIdOf(address, id, Number(createdMs));
  const end = (kind === "before" && Number(id)) || newest + 1;
  const messages = await (from ? pageFrom(address, from) : pageBefore(address, end, oldest));
  const [first, last] = [messages[0]?.msg_id ?? end, messages.at(-1)?.msg_id ?? newest];
  const turns = [...Map.groupBy(messages, (each) => each.turn ?? each.msg_id).values()];
  const to = (text, ...position) => link(text, ["conversation", address, ...position], "button");
  return [
    kind === "task" && !from && h("p.hint", "That turn was not found. These are the latest ones."),
    h(
      "div.bar",
      first > oldest && [to("First turns", "from", 1), to("Earlier turns", "before", first)],
      link("Stored messages", ["mailbox", address, first], "button"),
    ),
    turns.length
      ? h("ol.chat", await Promise.all(turns.map(turnView)))
      : h("p.empty", "No turns here."),
    last < newest && h("div.bar", to("Later turns", "from", last + 1), to("Latest turns")),
  ];
}

/** The indexes at which a page can end without cutting a turn, unless turns overlap. */
function turnStarts(messages) {
  return messages
    .filter((each) => each.event?.generation === 1)
    .map(({ turn }) => messages.findIndex((each) => each.turn === turn))
    .filter((index) => index > 0);
}

async function pageFrom(address, first) {
  const messages = await readDecoded(address, first);
  return messages.length < PAGE ? messages : messages.slice(0, turnStarts(messages).at(-1));
}

async function pageBefore(address, end, oldest) {
  for (let first = end - PAGE; ; first -= PAGE) {
    const found = await readDecoded(address, Math.max(first, 1));
    const messages = found.filter((each) => each.msg_id < end);
    if (!(first > oldest)) return messages;
    if (messages.length) return messages.slice(turnStarts(messages)[0]); // otherwise they were deleted
  }
}

/** The id of the first message of a turn, or 0. */
async function firstIdOf(address, task, createdMs) {
  const since = Math.floor(createdMs / 1000) - SKEW_S;
  const start = await query(address, { from_id: 1, since });
  let first = start.messages[0]?.msg_id ?? start.next;
  for (let page = 0; first && page < SEARCH_PAGES_MAX; page++) {
    const messages = await readDecoded(address, first);
    const found = messages.find((each) => each.turn === task);
    if (found) return found.msg_id;
    first = messages.length && messages.at(-1).msg_id + 1;
  }
  return 0;
}

const bubble = (kind, speaker, ...content) => h(`div.bubble.${kind}`, h("b", speaker), content);

async function turnView(messages) {
  const [{ turn, headers, create_time_ms: timeMs }] = messages;
  const latest = messages.findLast((each) => each.event)?.event;
  const address = latest?.mail_address ?? headers["mq9-to"];
  const agent = address && (await nameOf(address));
  const tools = new Map(); // by the id of the call
  const parts = messages.flatMap((message) => {
    if (message.event) return eventView(message.event, agent);
    if (isEntry(message)) return newToolCalls(message, tools);
    if (isOfCaller(message)) return bubble("caller", "Caller", messageValueView(message));
    return bubble("note", "Note", messageValueView(message));
  });
  const verb = ASKING.includes(latest?.state) ? "Answer in its task" : "See its task";
  const view = h(
    "li",
    h(
      "div.bar.hint",
      ago(timeMs),
      agent && h("span", `to ${agent}`),
      latest && badge(latest.state),
      turn && address && link(verb, ["task", address, turn]),
    ),
    parts.map((each) => (each instanceof Node ? each : toolView(each))),
  );
  return keyed(view, turn ?? messages[0].msg_id);
}

function eventView({ state, event, reason, result, result_bytes: bytes }, agent) {
  const said = (value) => valueView(typeof value === "boolean" ? labelOf(value) : value);
  if (ASKING.includes(state)) return bubble("asks", `${agent} asks`, said(event ?? reason ?? "…"));
  if (UNFINISHED.includes(state))
    return bubble("fails", `${agent}: ${state}`, said(reason || "No reason was given."));
  if (state !== "completed") return []; // the page of the task has its progress
  if (bytes)
    return bubble("reply", agent, h("p.hint", `See its task for the result (${size(bytes)}).`));
  const reply = result ?? event;
  return reply == null ? [] : bubble("reply", agent, said(reply));
}

/** Add the calls and results of an entry to `tools`. A later entry can repeat a call. */
function newToolCalls(message, tools) {
  const entry = objectIn(message);
  if (isSealed(entry)) return [];
  if (entry?.$object) return h("p.hint", "A large entry is omitted. Its task shows the steps.");
  const added = [];
  for (const use of toolUsesIn(entry)) {
    if (!tools.has(use.id)) added.push(tools.set(use.id, {}).get(use.id));
    Object.assign(tools.get(use.id), use);
  }
  return added;
}

function toolView({ name = "result", input = "", output }) {
  const preview = plain(input).slice(0, PREVIEW_CHARS);
  const view = h("details.tool", h("summary", "Tool ", h("b", plain(name)), " ", preview));
  return fillOnOpen(view, () => {
    const result = output === undefined ? h("p.hint", "No result is stored.") : json(output);
    return h("div", input !== "" && ["Input", json(input)], "Result", result);
  });
}
