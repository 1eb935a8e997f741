// The first page: is anything wrong, and what do I do?
import { chart } from "./chart.js";
import { countAnswerable } from "./inbox.js";
import { client, findMailboxes, mailboxLink, namesHint, page } from "./session.js";
import { button, choice, count, duration, h, lagCount, link, plural, section, table } from "./ui.js";

const OLD_S = 3600; // the same as in deploy/alerts.yml
const PEER_OLD_S = 900; // the same as there
const TODO_MAX = 8;
const RATES = { sent: "Sent", delivered: "Delivered", acknowledged: "Acknowledged" };
const TASK_RATES = { tasks_completed: "Completed", tasks_failed: "Failed" };
// Why the oldest tasks of a mailbox do not continue.
const STUCK = {
  __proto__: null,
  delivery_paused: "delivery is paused",
  no_worker: "no worker is fetching",
  agent_gone: "their agent is gone",
  old_worker: "the workers need a newer mq9 client",
  paused:
    "paused, because the code does not match the journal. Roll the workers back, or decide",
  key_in_use: "another task holds the same fair key",
  retry: "attempts keep failing",
  webhook_failing: "its webhook is failing",
  missing_grant: "a grant is missing",
  kept_error:
    "the function keeps deferring, and its failed call never runs again. Correct it, or cancel",
  repeated_question:
    "the agent asks the same question again after each answer. Put the work before the question into steps",
};
const SPANS = { 600: "10 minutes", 3600: "1 hour", 21600: "6 hours", 86400: "24 hours" }; // by their seconds
const CUT =
  "This page covers only a part of the mailboxes or tasks, so its numbers are lower bounds";
const NONE = { total: 0, mailboxes: [] };

let showsAll = false; // what needs attention, not only the first things
const listers = new Map(); // by user: whether she may list the mailboxes

const waiting = (number, noun) => `${plural(number, noun)} ${number === 1 ? "waits" : "wait"}`;

/** The first item of each list, then the second ones, ...: so a long list hides no other. */
function inTurn(lists) {
  const longest = Math.max(...lists.map((list) => list.length));
  return Array.from({ length: longest }, (_, index) =>
    lists.flatMap((list) => list.slice(index, index + 1)),
  ).flat();
}

/** What is wrong with the brokers themselves. */
function brokerProblems({ problem, cluster, brokers, slots_unserved: unserved }) {
  if (!cluster) return problem ? [problem] : [];
  const problems = brokers
    .filter((each) => each.problem)
    .map((each) => [h("b", each.name), ": ", each.problem]);
  const share =
    unserved === cluster.slots
      ? "No mailbox can"
      : `At least ${Math.max(1, Math.floor((100 * unserved) / cluster.slots))} % of the mailboxes cannot`;
  return unserved ? [`${share} be used: too few brokers are available`, ...problems] : problems;
}

/** The other clusters that do not get their messages. */
function peerProblems({ other_clusters: peers = [] }) {
  return peers
    .filter((each) => !each.connected || (each.problem && each.oldest_s > PEER_OLD_S))
    .map((each) => [
      each.connected ? "The cluster " : "No link to the cluster ",
      h("b", each.name),
      ": ",
      each.problem,
    ]);
}

/** What lacks a right of its user. One missing grant can stop many things, so equal texts appear once. */
function stops({ brokers = [] }) {
  const where = ({ id }) => (id ? `; see mq9 mailbox info '$mailboxes.${id}'` : "");
  const texts = brokers
    .flatMap((each) => each.stopped ?? [])
    .map((each) => `Stopped (${each.kind}): ${each.reason}${where(each)}`);
  return [...new Set(texts)].map((text) => [text, ""]);
}

/** Agents whose workers all wait for subtasks that need a worker of the others. */
function deadlockItem({ mailboxes }) {
  const names = mailboxes.map((each, index) => [
    index > 0 && (index + 1 < mailboxes.length ? ", " : " and "),
    mailboxLink(each),
  ]);
  const cause = mailboxes.length > 1 ? " block each other" : " blocks itself";
  const text = [
    [names, cause, ": all workers wait for subtasks that need one of these workers. "],
    "Start more workers, or remove their concurrency limit. ",
    "Parents that use steps, or name their subtasks, suspend and free their worker.",
  ];
  return [text, mailboxLink(mailboxes[0], "open", "See the tasks")];
}

/** The mailboxes and quotas that will soon refuse work. */
function almostFullItems({ mailboxes, quotas }) {
  const quota = ({ owner }) =>
    owner === "(hidden)" ? "A quota" : ["The quota of the ", h("b", owner)];
  const text = ({ percent }) =>
    ` is ${percent} % full of data that the broker cannot remove. At 100 %, it rejects new work`;
  return [
    ...mailboxes.map((each) => [
      [mailboxLink(each), text(each)],
      mailboxLink(each, "mailbox", "Inspect"),
    ]),
    ...quotas.map((each) => [
      [quota(each), text(each)],
      link("See the mailboxes", ["mailboxes"], "button"),
    ]),
  ];
}

/** Asks once for each user, because every refusal is an event in the audit log. */
async function mayList(user) {
  if (!listers.has(user)) listers.set(user, (await findMailboxes({}, 1)) !== null);
  return listers.get(user);
}

/** The user's own questions, and whether the inbox is her only way to them. */
async function readInbox({ total }) {
  const own = await countAnswerable();
  return { ...own, isOnlyWay: !(total > 0 && (await mayList(client.user))) };
}

const inboxLink = () => link("Open the inbox", ["inbox"], "button");

function inboxItem({ number, isCut }) {
  const text = h("span", isCut && "At least ", waiting(number, "question"), " for your answer");
  return [text, inboxLink()];
}

/** The mailboxes with questions. A tenant's overview lacks those that its user may not list. */
function questionItems({ mailboxes }, inbox) {
  if (!mailboxes.length) return inbox?.number ? [inboxItem(inbox)] : [];
  return mailboxes.map((each) => [
    [waiting(each.count, "task"), " for an answer in ", mailboxLink(each)],
    inbox?.isOnlyWay ? inboxLink() : mailboxLink(each, "asking", "Answer"),
  ]);
}

export async function overview({ state: newest, parts: [span], refresh }) {
  // The first reply can be missing, if the broker does not answer.
  const {
    questions = NONE,
    dead_letters: letters = NONE,
    unread = NONE,
    failed = NONE,
    stuck = NONE,
    review = NONE,
    almost_full: full = { mailboxes: [], quotas: [] },
    deadlocks = [],
    groups = [],
    ...state
  } = newest;
  const old = groups.filter(
    (group) => group.oldest_age_s > OLD_S && !stuck.mailboxes.some((each) => each.id === group.id),
  );
  const otherLetters = letters.mailboxes.filter((each) => each.count > (each.tasks ?? 0)); // failed tasks have their own rows
  const problems = [...brokerProblems(state), ...peerProblems(state)];
  // The search needs all slots, and must neither delay nor hide the report of an outage.
  const canSearch = client.user && !state.isSilent && !state.slots_unserved;
  const inbox = canSearch ? await readInbox(questions).catch(() => null) : null;
  const asking = Math.max(questions.total, inbox?.tasks ?? 0);
  const kinds = [
    state.isCut ? [[CUT, link("Search the tasks", ["tasks"], "button")]] : [],
    stops(state),
    almostFullItems(full),
    deadlocks.map(deadlockItem),
    stuck.mailboxes.map((each) => {
      const text = [
        waiting(each.count, "task"),
        " in ",
        mailboxLink(each),
        ": ",
        STUCK[each.code] ?? each.code,
      ];
      return [text, mailboxLink(each, "open", "See why")];
    }),
    review.mailboxes.map((each) => {
      return [
        [waiting(each.count, "message"), " for a review in ", mailboxLink(each)],
        mailboxLink(each, "mailbox", "Review"),
      ];
    }),
    questionItems(questions, inbox),
    otherLetters.map((each) => {
      const text = [
        plural(each.count, "dead letter"),
        " in ",
        mailboxLink(each),
        ": agents could not process them",
      ];
      return [text, mailboxLink(each, "mailbox", "Inspect")];
    }),
    old.map((each) => {
      const text = [
        ": the group ",
        h("b", each.group),
        " has not processed a message for ",
        duration(each.oldest_age_s),
      ];
      return [[mailboxLink(each), text], mailboxLink(each, "mailbox", "Inspect")];
    }),
    unread.mailboxes.map((each) => {
      const text = [
        plural(each.count, "message"),
        " in ",
        mailboxLink(each),
        ": this mailbox has never been read",
      ];
      return [text, mailboxLink(each, "mailbox", "Inspect")];
    }),
    failed.mailboxes.map((each) => {
      const text = [
        plural(each.count, "task"),
        each.count === 1 ? " has" : " have",
        " failed in ",
        mailboxLink(each),
      ];
      return [text, mailboxLink(each, "failed", "See why")];
    }),
  ];
  const toBrokers = () =>
    link(state.cluster ? "See the brokers" : "See the broker", ["brokers"], "button");
  const items = [...problems.map((text) => [text, toBrokers()]), ...inTurn(kinds)];
  const visible = showsAll ? items : items.slice(0, TODO_MAX);
  const todo = visible.map(([text, action]) => h("li", h("span", text), action));
  const more =
    items.length > visible.length &&
    button(`Show all ${items.length}`, () => ((showsAll = true), refresh()));
  const needs =
    items.length === 1
      ? "1 thing needs your attention"
      : `${items.length} things need your attention`;
  const verdict = problems.length
    ? `${state.cluster ? "The cluster" : "The broker"} has a problem`
    : items.length
      ? needs
      : "Everything works";
  const details = state.tenant ? "mailboxes" : "brokers";
  const tile = (label, value, target, isWarning = false) =>
    link(
      [h("span", label), h("strong", value)],
      target.split("/"),
      isWarning ? "tile warn" : "tile",
    );
  return [
    h(
      `section.verdict.${problems.length ? "bad" : items.length ? "warn" : "ok"}`,
      h("h1", verdict),
      !items.length && h("p", "No messages are overdue or failed, and no tasks need human input."),
      h("ul.todo", todo),
      more,
      questions.total > 0 && inbox?.number > 0 && h("p.bar", inboxItem(inbox)),
      namesHint([
        ...groups,
        ...[review, questions, letters, unread, failed, stuck, full, ...deadlocks].flatMap(
          (kind) => kind.mailboxes,
        ),
      ]),
    ),
    h(
      "section.tiles",
      tile("Messages ready", lagCount(state.ready ?? 0), details),
      tile("In flight", count(state.leased ?? 0), details),
      !state.tenant &&
        tile(
          "Oldest message",
          state.oldest_age_s ? duration(state.oldest_age_s) : "–",
          details,
          old.length > 0,
        ),
      tile("Dead letters", count(letters.total), "mailboxes", letters.total > 0),
      tile("Open tasks", count(state.tasks ?? 0), "tasks//open"),
      tile("Input required", count(asking), inbox?.isOnlyWay ? "inbox" : "tasks", asking > 0),
    ),
    !state.isSilent && !state.tenant && (await history(Object.hasOwn(SPANS, span) ? span : "3600")),
    backlog(groups),
  ];
}

async function history(span) {
  const found = await page(`historyz?span_s=${span}`).catch(() => null);
  const spans = choice(
    "Time",
    ["", span],
    Object.entries(SPANS).map(([seconds, text]) => [text, ["", seconds]]),
  );
  const charts = found && [
    chart("Messages per second", found, RATES),
    chart("Backlog", found, { ready: "Ready" }),
    chart("Finished tasks per second", found, TASK_RATES),
  ];
  return (
    found && h("section", h("div.bar.heading", h("h2", "History"), spans), h("div.charts", charts))
  );
}

export function backlog(groups) {
  const age = (each) => ("oldest_age_s" in each ? duration(each.oldest_age_s) : "–");
  const rows = groups.map((each) => [mailboxLink(each), each.group, lagCount(each.lag), age(each)]);
  const columns = ["Mailbox", "Group", "#Lag", "#Oldest"];
  return section("Consumer lag", table(columns, rows, "All consumer groups are up to date."));
}
