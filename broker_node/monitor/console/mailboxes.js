// Mailboxes, their consumer groups and messages.
import { chatView, isOfConversation } from "./conversation.js";
import { allSchedules, deliverySections } from "./delivery.js";
import { sessionList } from "./devices.js";
import { ask, askButton, notify } from "./dialog.js";
import { idsOf, isDead, isHeld, lastIdOf, originOf, read, reasonOf } from "./letters.js";
import { REDRIVE_GROUP, removeAll, sourceOf, taskOf } from "./letters.js";
import { pauseButton, pauseNotice } from "./pause.js";
import { returnAll } from "./redrive.js";
import { askToRemove } from "./removal.js";
import { Selection } from "./selection.js";
import { client, collect, findMailboxes, mailboxLink, missingHint, namesHint } from "./session.js";
import { addressPart, page, searchForm } from "./session.js";
import { isStream, streamFacts, streamList } from "./streams.js";
import { isCutList, ownMailboxes } from "./tenant.js";
import { ago, badge, button, bytesOf, choice, count, duration } from "./ui.js";
import { h, keyed, lagCount, link, onOpen, payload, plural, section } from "./ui.js";
import { keysInUse, size, table, textOf } from "./ui.js";

const PAGE = 50;
const GROUPS_MAX = 3; // in the list of mailboxes
const ORDERS = [
  ["Most messages", ["mailboxes", "messages"]],
  ["Largest", ["mailboxes", "bytes"]],
  ["All", ["search", ""]],
  ["Offsets", ["offsets"]],
  ["Streams", ["streams"]],
  ["MQTT", ["devices"]],
];

const orders = () => ORDERS.filter(([, [target]]) => !client.tenant || target !== "devices"); // only operators list sessions

const bar = (current, text = "") =>
  h(
    "div.bar",
    searchForm("search", "Part of a name", "Search", text),
    choice("Order", current, orders()),
  );

/** The fields of /mailz for the tenant of the user. */
async function largestOwn(order) {
  const all = await ownMailboxes();
  const largest = all.toSorted((one, other) => other[order] - one[order]).slice(0, PAGE);
  return { mailboxes_total: all.length, mailboxes: largest, missing: [], isCut: isCutList(all) };
}

export async function mailboxes({ parts: [wanted] }) {
  const order = wanted === "bytes" ? wanted : "messages";
  const found = await (client.tenant
    ? largestOwn(order)
    : page(`mailz?all=1&sort=${order}&limit=${PAGE}`));
  return [
    h("h1", found.isCut && "At least ", plural(found.mailboxes_total, "mailbox")),
    bar(["mailboxes", order]),
    missingHint(found),
    found.isCut && h("p.hint", "Only these were compared, so larger mailboxes may be missing."),
    namesHint(found.mailboxes),
    mailboxTable(found.mailboxes, "No mailboxes yet."),
    found.mailboxes_total > PAGE &&
      h("p.hint", `These are the first ${PAGE}. Search to find the others.`),
  ];
}

export const streams = async () => [
  h("h1", "Streams and buckets"),
  bar(["streams"]),
  await streamList(),
];

export const schedules = async ({ parts: [shown], refresh }) => [
  h("h1", "Schedules and webhooks"),
  await allSchedules(refresh, Number(shown) || undefined),
];

export async function devices({ parts }) {
  return [h("h1", "MQTT sessions"), await sessionList(parts, choice("Order", ["devices"], ORDERS))];
}

export async function search({ parts: [text = "", shown = PAGE] }) {
  const limit = Number(shown) || PAGE;
  const all = await findMailboxes({ contains: addressPart(text) }, limit + 1);
  const found = text.includes("~") ? await known(text) : (all ?? (await known(text)));
  const first = found
    .slice(0, limit)
    .toSorted((one, other) => one.mail_address.localeCompare(other.mail_address));
  const hint =
    "You can find public mailboxes, and others only by their full address. Operators can find all: see “mq9 console”.";
  return [
    h(
      "h1",
      found.length > limit && "More than ",
      plural(first.length, "mailbox"),
      text && ` with “${text.split("~")[0]}”`,
    ),
    bar(["search", text], text),
    !all && h("p.hint", hint),
    mailboxTable(first, "No matching mailboxes."),
    found.length > limit && link("Show more", ["search", text, 2 * limit], "button"),
  ];

  /** What everybody can find. */
  async function known(address) {
    const [exact, listed] = await Promise.allSettled([
      describe(address),
      collect("MAILBOX.LS", { contains: address }, "mailboxes", limit + 1),
    ]);
    return [
      ...(exact.value ? [exact.value] : []),
      ...(listed.value ?? []).filter((each) => each.mail_address !== address),
    ];
  }
}

function mailboxTable(list, empty) {
  const hasAges = list.some((each) => "oldest_age_s" in each);
  const rows = list.map((each) => {
    const age = hasAges ? [each.messages ? duration(each.oldest_age_s) : "–"] : [];
    const numbers = each.isPartial ? ["–", "–"] : [count(each.messages), size(each.bytes)];
    const name = h(
      "span",
      mailboxLink(each),
      each.delivery_pause && [" ", badge("delivery paused")],
    );
    keyed(name, each.id ?? each.mail_address);
    return [name, ...numbers, ...age, groupsOf(each), each.desc.slice(0, 100) || "–"];
  });
  return table(
    [
      "Mailbox",
      "#Messages",
      "#Size",
      ...(hasAges ? ["#Oldest"] : []),
      "Consumer lag",
      "Description",
    ],
    rows,
    empty,
  );
}

const agentGroups = ({ groups }) => groups.filter((group) => group.name !== REDRIVE_GROUP);

function groupsOf(box) {
  const groups = agentGroups(box);
  const largest = groups.toSorted((one, other) => other.lag - one.lag).slice(0, GROUPS_MAX);
  const more = groups.length > GROUPS_MAX ? `, and ${groups.length - GROUPS_MAX} more` : "";
  return (largest.map((group) => `${group.name}: ${lagCount(group.lag)}`).join(", ") || "–") + more;
}

/** The reply of MAILBOX.INFO. A user who may only read the mailbox, such as a reviewer, does not get its numbers and groups. */
async function describe(address) {
  try {
    return await client.request(`MAILBOX.INFO.${address}`);
  } catch (failure) {
    if (failure.code !== "FORBIDDEN") throw failure;
    const last_msg_id = await lastIdOf(address);
    return { mail_address: address, desc: "", groups: [], last_msg_id, isPartial: true };
  }
}

export async function mailbox({ parts: [address, from = ""], refresh }) {
  const box = await describe(address);
  const newest = box.last_msg_id;
  const inUse = [...keysInUse()].map(Number).filter(Number.isInteger); // these stay on the page
  const latest = Math.min(Math.max(1, newest - PAGE + 1), ...inUse);
  let first = Number(from) || (box.isPartial ? 1 : latest);
  let messages = await read(address, first, PAGE);
  if (!messages.length && !from) messages = await read(address, (first = 1), PAGE); // the newest ones were deleted
  const last = messages.at(-1)?.msg_id ?? newest;
  const groups = agentGroups(box).map((group) => [
    group.name,
    lagCount(group.lag),
    count(group.unacked),
  ]);
  const columns = ["Group", "#Lag", "#In flight"];
  const to = (text, id, isPossible) => isPossible && link(text, ["mailbox", address, id], "button");
  const hasNewer = box.isPartial ? messages.length === PAGE : last < newest && messages.length > 0;
  const pages = [to("Newest", "", hasNewer && !box.isPartial), to("Newer", last + 1, hasNewer)];
  pages.push(to("Older", Math.max(1, first - PAGE), first > 1), to("Oldest", 1, first > 1));
  if (isStream(address))
    return [
      h("h1", address),
      await streamFacts(address),
      section(
        box.isPartial ? "Messages" : plural(box.messages, "message"),
        messages.toReversed().map(streamMessageView),
      ),
      h("div.bar", pages),
    ];
  const selection = new Selection();
  const dialogs = dialogsOf(address, refresh);
  const views = messages.toReversed().map((each) => messageView(address, each, selection, dialogs));
  for (const [verb, suitable, kind] of ACTIONS)
    selection.action(
      verb,
      (chosen) => dialogs[verb](plural(chosen.length, "message"), idSet(chosen)),
      { suitable, kind },
    );
  const isWhole = box.isPartial ? first === 1 && !hasNewer : messages.length === box.messages;
  const isChat = !from && messages.some(isOfConversation) && !messages.some(sourceOf);
  const stored = [
    section(box.isPartial ? "Messages" : plural(box.messages, "message"), selection.bar(), views),
    !messages.length && h("p.empty", "No messages here."),
    h("div.bar", pages),
  ];
  const hint =
    "The content policy quarantined these messages. Release a message to deliver it, or reject it to delete it.";
  return [
    h("h1", box.agent || address.split("~")[0]),
    box.agent && h("p.hint", "The mailbox ", h("code.id", address.split("~")[0])),
    pauseNotice(address, box, refresh),
    h("p", messages.some(isHeld) ? hint : box.desc),
    actions(address, box, messages, { dialogs, refresh, isWhole }),
    await deliverySections(address, box, refresh),
    (groups.length > 0 || !(isChat || box.isPartial || messages.some(sourceOf))) &&
      section(
        "Consumer groups",
        table(columns, groups, "No consumer group has read this mailbox yet."),
      ),
    isChat ? section("Conversation", await chatView(address)) : stored,
  ];
}

// What a person can do with which messages.
const ACTIONS = [
  ["Release", isHeld, "primary"],
  ["Reject", isHeld, "dangerous"],
  ["Return", isDead, "primary"],
  ["Delete", (message) => !isHeld(message), "dangerous"],
];

const IF_NOT_RESUMABLE = {
  label: "If a task cannot be resumed",
  name: "allow_new",
  kind: "select",
  options: [
    ["Keep its dead letter", ""],
    ["Start a new task, which repeats all steps", "yes"],
  ],
};

const FALLBACK_GROUP = {
  label: "Group for a letter whose own group is gone or unknown (optional)",
  name: "fallback_group",
};

const idSet = (messages) => new Set(messages.map((each) => each.msg_id));

/** For each action, a function that returns the arguments of `ask`. `what` names the messages, and `ids` is the set of their ids, or its promise. */
function dialogsOf(address, refresh) {
  const dialog =
    (verb, participle, text, action, fields = []) =>
    (what, ids) => {
      const run = async (values) => {
        const pending = await ids;
        // A second confirmation applies to those that are left.
        if (!pending.size) return;
        (await action(address, pending, values).finally(refresh)).report("message", participle);
      };
      return [h("span", `${verb} `, what), text, fields, verb, run];
    };
  return {
    Release: dialog(
      "Release",
      "released",
      "Each message is delivered unchanged to its original mailbox.",
      returnAll,
    ),
    Reject: dialog(
      "Reject",
      "rejected",
      "Each message is deleted. Neither sender nor recipient is notified.",
      removeAll,
    ),
    Return: dialog(
      "Return",
      "returned",
      "Each message goes back to the consumer group that gave it up. A task resumes after its finished steps.",
      returnAll,
      [IF_NOT_RESUMABLE, FALLBACK_GROUP],
    ),
    Delete: dialog("Delete", "deleted", "Deleted messages cannot be recovered.", removeAll),
  };
}

/** `isWhole`: the page shows all messages of the mailbox. */
function actions(address, box, messages, { dialogs, refresh, isWhole }) {
  // The dialog counts the messages that existed when the page was drawn, and applies to no others.
  const askForAll = (verb, noun, wanted) => {
    if (isWhole) {
      const ids = idSet(messages.filter(wanted));
      return ask(...dialogs[verb](plural(ids.size, noun), ids));
    }
    const what = h("span", `all ${noun}s (counting…)`);
    const counting = idsOf(address, box.last_msg_id, wanted);
    counting.then(
      (ids) => (what.textContent = plural(ids.size, noun)),
      (failure) => (what.textContent = `all ${noun}s (not counted: ${failure.message})`),
    );
    ask(...dialogs[verb](what, counting));
  };
  const forAll = (verb, noun, wanted, kind) =>
    button(`${verb} all ${noun}s`, () => askForAll(verb, noun, wanted), kind);
  const send = async ({ text, priority }) => {
    const { quarantined } = await client.request(`MSG.SEND.${address}`, text, {
      "mq9-priority": priority,
    });
    notify(
      quarantined ? "The content policy quarantined the message for review." : "Message sent.",
    );
    refresh();
  };
  const fields = [
    { label: "Payload", name: "text", kind: "textarea", rows: 6 },
    {
      label: "Priority",
      name: "priority",
      kind: "select",
      options: ["normal", "critical", "urgent", "low"],
    },
  ];
  const kind = "dangerous";
  const returnButton = messages.some(isDead) && forAll("Return", "dead letter", isDead);
  if (messages.some(isHeld))
    return h(
      "div.bar",
      forAll("Release", "quarantined message", isHeld),
      forAll("Reject", "quarantined message", isHeld, kind),
      returnButton,
    );
  return h(
    "div.bar",
    askButton("Send a message", "", "Send", send, { fields }),
    returnButton,
    link("Tasks", ["tasks", address, "all"], "button"),
    pauseButton(address, box, refresh),
    forAll("Delete", "message", () => true, kind),
    button("Remove the mailbox", () => askToRemove(address), kind),
  );
}

/** The parts of the link to the task of a message, if it has one. That of a letter is in its source. */
function taskPartsOf(address, message) {
  if (!sourceOf(message)) return message.task && ["task", address, message.task];
  return taskOf(message) && ["task", originOf(address, message), taskOf(message)];
}

function messageView(address, message, selection, dialogs) {
  const bytes = bytesOf(message);
  const preview = sourceOf(message)
    ? reasonOf(message)
    : textOf(bytes.subarray(0, 200)).replace(/\s+/g, " ");
  const facts = [
    h("b", message.msg_id),
    badge(isHeld(message) ? "review" : message.priority),
    ago(message.create_time_ms),
  ];
  const view = h(
    "details.message",
    h("summary", facts, h("span.preview", preview), h("span", size(bytes.length))),
  );
  const taskParts = taskPartsOf(address, message);
  const open = () => {
    const { headers, key, tags, reply } = message;
    const others = Object.entries({ key, tags: tags?.join(", "), "reply to": reply }).filter(
      ([, value]) => value,
    );
    const buttons = ACTIONS.filter(([, suitable]) => suitable(message)).map(([verb, , kind]) =>
      button(
        verb,
        () => ask(...dialogs[verb](`message ${message.msg_id}`, idSet([message]))),
        kind,
      ),
    );
    const properties = table(
      ["Header", "Value"],
      [...Object.entries(headers), ...others],
      "No headers.",
    );
    const taskLink = taskParts && link("See its task", taskParts, "button");
    return [payload(bytes), h("div.bar", buttons, taskLink), properties];
  };
  onOpen(view, open);
  const box = selection.box(message, `message ${message.msg_id}`);
  const letterLink = sourceOf(message) && taskParts && link("Task", taskParts, "button");
  return keyed(h("div.selectable", box, view, letterLink), message.msg_id);
}

/** A stream stores the subject of a message in place of a reply subject. */
function streamMessageView(message) {
  const bytes = bytesOf(message);
  const preview = `${message.reply} ${textOf(bytes.subarray(0, 200)).replace(/\s+/g, " ")}`;
  const facts = [
    h("b", message.msg_id),
    ago(message.create_time_ms),
    h("span.preview", preview),
    h("span", size(bytes.length)),
  ];
  const view = h("details.message", h("summary", facts));
  const properties = () =>
    table(["Header", "Value"], [["subject", message.reply], ...Object.entries(message.headers)]);
  onOpen(view, () => [payload(bytes), properties()]);
  return keyed(view, message.msg_id);
}
