// Lists of the tasks of one mailbox or of all, and what a person can do with them.
import { dialogFor } from "./bulk.js";
import { compensationBadge } from "./compensation.js";
import { Filters } from "./filters.js";
import {
  answerButtons,
  answerFields,
  answerIn,
  answerTask,
  approversView,
  consentFields,
  isAsking,
  keepDraft,
  questionIn,
  refusalView,
  watchForRefusal,
} from "./questions.js";
import { forEach, Outcome, Selection } from "./selection.js";
import { addressOf, client, collect, findMailboxes, nameOf, namesHint, unless } from "./session.js";
import { ENDED } from "./states.js";
import { withLocalTimes } from "./time.js";
import { totalsView } from "./totals.js";
import { ago, badge, count, h, keyed, keysInUse, link, plural, set, table } from "./ui.js";
import { isSealed } from "./values.js";
import { beginningOf, isShort, questionText, wordingView } from "./wording.js";

const MAILBOXES_MAX = 1000; // whose tasks are in one list
const PAGE = 50;
const PAGES_IN_USE = 10; // that a list reads to keep the selected tasks, which newer ones push down
const BUTTONS_MAX = 5; // choices in a row of the list
const FOUND_MAX = 2000; // tasks that a search in all mailboxes reads
const STATES_OF_WAITS = {
  __proto__: null,
  sleep: "waiting",
  signal: "waiting",
  paused: "paused",
  delivery_paused: "delivery paused",
};

export const isOpen = ({ state }) => !ENDED.includes(state);
export const isPlannedWait = (waiting) =>
  ["sleep", "signal", "children"].includes(waiting?.code) && !waiting.kept_error;
/** A task that waits for a time or for a signal has the state `working`, but no worker. */
export const stateBadge = ({ state, waiting }) =>
  badge(STATES_OF_WAITS[waiting?.code] ?? state);
/** `attempt` in a reply also counts the runs after waits. */
export const attemptOf = ({ attempt, failed_attempts: failed = 0 }) => attempt && failed + 1;

function decisionAction(decision, one, text) {
  return {
    action: decision,
    verb: `${one} for`,
    label: one,
    one,
    participle: "decided",
    text,
    isDecision: true,
    suitable: (each) => Boolean(each.waiting?.decisions?.includes(decision)),
  };
}

// `verb` is the button for the selected tasks of a list, and `one` that on the page of a task.
export const ACTIONS = [
  {
    action: "retry",
    verb: "Retry",
    one: "Retry",
    participle: "retried",
    kind: "primary",
    text:
      "A retried task keeps its id and input, and its dead letter is removed. Finished steps and " +
      "subtasks are not repeated, unless you choose to repeat them or the task was compensated.",
    canBeginAtStep: true,
    suitable: (each) => !isOpen(each) && each.state !== "completed" && !each.moved_to,
  },
  {
    action: "resume",
    verb: "Resume",
    one: "Resume",
    participle: "resumed",
    text: "Any worker version can try the task again. If the code is unchanged, it pauses again.",
    suitable: (each) => each.waiting?.code === "paused",
  },
  decisionAction(
    "accept",
    "Accept the recorded outcome",
    "The paused call gets the recorded outcome, and does not run. The task then continues.",
  ),
  decisionAction(
    "run",
    "Run the call as a new one",
    "The paused call runs. This repeats whatever the recorded call has done, such as a payment.",
  ),
  {
    action: "cancel",
    verb: "Cancel",
    one: "Cancel task",
    participle: "canceled",
    kind: "dangerous",
    text: "The worker stops, and open subtasks are canceled too.",
    fields: [{ label: "Reason", name: "reason" }],
    suitable: isOpen,
  },
  {
    action: "delete",
    verb: "Delete",
    participle: "deleted",
    kind: "dangerous",
    text: "This also deletes inputs, results, steps, files, subtasks, dead letters and conversation copies. It cannot be undone.",
    suitable: (each) => !isOpen(each),
  },
];

const keyOf = ({ mail_address: address, task }) => `${address}/${task}`;

/** The latest tasks of the mailbox `address` or, if it is empty, of all mailboxes. */
export async function tasks(context) {
  const { state, parts, refresh, isShown } = context;
  const [address = "", tab, query = "", shown] = parts;
  const filters = new Filters(address, tab, query);
  const limit = Number(shown) || PAGE;
  const wanted = keysInUse().size > 0 ? PAGES_IN_USE * limit : limit;
  const { found, hint, filter, mailbox } = await findTasks(filters, wanted + 1, state);
  found.sort((one, other) => other.updated_ms - one.updated_ms);
  const covered = async () =>
    mailbox ? [[mailbox]] : mailboxesWith(filter.state, state, filters.agent);
  const [, mailboxHint] = found.length ? await covered() : [];
  const name = address && (await nameOf(address));
  const totals = {
    mailboxes: async () => (await covered())[0],
    filter,
    scope: `In ${name || "all mailboxes"}. ${filters.text}`,
    actions: ACTIONS,
    groupLink: (group) => link(group, filters.parts({ error_group: group }, "failed")),
    refresh,
    isShown,
  };
  const inUse = keysInUse();
  const listed = found.filter((each, at) => at < limit || inUse.has(keyOf(each)));
  return [
    h("h1", "Tasks in ", address ? link(name, ["mailbox", address]) : "all mailboxes"),
    filters.tabs(),
    filters.form(),
    hint || mailboxHint, // the totals and their actions cover no other mailboxes
    h(
      "div.totals",
      filters.view(),
      found.length > 0 && context.part("totals", (follow) => totalsView(totals, follow)),
    ),
    await taskTable(listed, filters, { filter, refresh }),
    found.length > limit && link("Show more", [...filters.parts(), 2 * limit], "button"),
  ];
}

/**
 * The tasks, a hint if some are missing, and the `filter` and the `mailbox` that have found them.
 */
async function findTasks(filters, limit, state) {
  const { address, agent, forBroker: filter } = filters;
  const find = async (mailbox, wanted) => {
    const request = { ...wanted, agent, why: true };
    const [found, hint] = await (filters.isSearch && !mailbox
      ? search(request)
      : latest(mailbox, request, limit, state));
    if (wanted.worker && found.some((each) => !each.worker))
      throw new Error("A search for a worker needs the newest release on all brokers.");
    return { found, hint, filter: wanted, mailbox };
  };
  if (!filter.state.length) return { found: [] };
  const result = await find(address, filter).catch((failure) => {
    if (failure.code !== "INVALID_REQUEST") throw failure;
    return { found: [], hint: h("p.problem", failure.message) }; // the form stays, to correct it
  });
  // Clients name a task as ADDRESS/ID or ADDRESS/MSG_ID. A msg_id can have a slash too.
  const [, place, rest] = filter.id?.match(/^([^/]+)\/(.+)$/) ?? [];
  if (result.found.length || !place) return result;
  const taskId = taskIn(filter.id);
  const mailbox = await mailboxCalled(place, filters);
  const ifReadable = unless("FORBIDDEN", "MAILBOX_NOT_FOUND", "INVALID_ADDRESS", "INVALID_REQUEST");
  const named = mailbox && (await find(mailbox, { ...filter, id: rest }).catch(ifReadable));
  if (named?.found?.length) return named;
  // The id of a task stays the same when it moves to another agent.
  return (taskId && (await find(address, { ...filter, id: taskId }).catch(ifReadable))) || result;
}

/** The id in ADDRESS/ID, without its token. A long number there is the end of a msg_id. */
const taskIn = (id) =>
  id.match(/\/(?!\d+$|[0-9a-f]{16,}$)([a-z0-9]{12,26})(?:\.[0-9a-f.]{49})?$/)?.[1];

/** As the broker compares names: “Straße” equals “STRASSE”. */
const folded = (text = "") => text.normalize().toUpperCase().toLowerCase();
const isOfAgent = (mailbox, part) =>
  [mailbox.agent, mailbox.mail_address].some((name) => folded(name).includes(folded(part)));

/**
 * The address for an address or an agent's name; null if the other filters exclude that mailbox.
 */
async function mailboxCalled(name, { address, agent }) {
  if (address) {
    const names = [address.split("~")[0], await nameOf(address)].map(folded);
    return names.includes(folded(name.split("~")[0])) ? address : null;
  }
  const similar = (await findMailboxes({ contains: name }, PAGE)) ?? [];
  const mailbox =
    similar.find((each) => each.mail_address === name) ??
    similar.find((each) => folded(each.agent) === folded(name)) ??
    { mail_address: name };
  return isOfAgent(mailbox, agent) ? mailbox.mail_address : null;
}

// The next two functions return tasks, and a hint if some are missing.

async function search(request) {
  const found = await collect("TASK.FIND", request, "tasks", FOUND_MAX).catch(unless("FORBIDDEN"));
  if (!found)
    return [
      [],
      h("p.hint", "Only operators can search all mailboxes. Open a mailbox to search its tasks."),
    ];
  return [
    found,
    found.length >= FOUND_MAX && h("p.hint", `The list is limited to ${count(FOUND_MAX)} tasks.`),
  ];
}

async function latest(address, request, limit, state) {
  const [addresses, hint] = address ? [[address]] : await mailboxesWith(request.state, state);
  const skip = address ? unless() : unless("FORBIDDEN", "MAILBOX_NOT_FOUND");
  const lists = await forEach(addresses, async (each) => {
    const found = await collect(`TASK.LIST.${each}`, request, "tasks", limit).catch(skip);
    return (found ?? []).map((task) => ({ ...task, mail_address: each }));
  });
  return [lists.flat(), hint];
}

/**
 * The addresses of the mailboxes that have tasks in these states, and a hint if some are missing.
 */
async function mailboxesWith(states, { questions, failed, stuck }, agent = "") {
  const all = await findMailboxes({ task_state: states }, MAILBOXES_MAX);
  const isCut =
    all?.length === MAILBOXES_MAX &&
    h("p.hint", `Only ${count(MAILBOXES_MAX)} mailboxes are included; there may be more.`);
  if (all)
    return [all.filter((each) => isOfAgent(each, agent)).map((each) => each.mail_address), isCut];
  const reported = [questions, failed, stuck].flatMap((each) => each?.mailboxes ?? []); // all that this user can know
  const addresses = new Set((await Promise.all(reported.map(addressOf))).filter(Boolean));
  const hint = h(
    "p.hint",
    "Only operators can see the tasks in all mailboxes. Open a mailbox to see its tasks.",
  );
  return [[...addresses], [hint, namesHint(reported)]];
}

/** Why a task waits, with a link to the cause. */
export function waitingView(address, waiting) {
  const { code, task, expected, actual, successor } = waiting;
  const text = withLocalTimes(waiting.text);
  if (successor) return [text, ". ", link(`See ${successor}`, ["agent", successor])];
  if (expected || actual) return `${text}; expected ${expected}, got ${actual}`;
  const isOption = ["rate_limit", "webhook_failing", "missing_grant", "delivery_paused"].includes(
    code,
  );
  const more = task
    ? link("See that task", ["task", address, task])
    : isOption && link("See the mailbox", ["mailbox", address]);
  return [text, more && [". ", more]];
}

/** Answer a task of the list. The list shows its question again if the agent refuses the answer. */
async function answerListed(task, answer, refresh) {
  const { hash } = location;
  await answerTask(task.mail_address, task, answer);
  keepDraft(task.question, answer);
  watchForRefusal(task.mail_address, task, () => hash === location.hash && refresh());
}

function explanation(task, refresh) {
  const { mail_address: address, question, waiting, reason } = task;
  if (task.running) return `running ${task.running.join(", ")}`;
  if (!question) return waiting ? waitingView(address, waiting) : (reason || "–").slice(0, 300);
  const hasChoices = question.choices?.length <= BUTTONS_MAX || question.type === "boolean";
  const notes = [refusalView(question), waiting?.repeated && h("p.hint", waiting.text)];
  if (!isShort(question)) {
    const more = link("Read the whole question", ["task", address, task.task]);
    return [beginningOf(question), h("p", more), notes, approversView(question)];
  }
  return [
    wordingView(question),
    notes,
    (hasChoices || question.isForOthers) &&
      answerButtons(question, (answer) => answerListed(task, answer, refresh), refresh),
    approversView(question),
  ];
}

/** A list has no space for the id that `mq9 task show` takes, so that is the title. */
function taskLink({ mail_address: address, task, msg_id: msgId }) {
  const view = link(msgId ?? `${task.slice(0, 8)}…`, ["task", address, task]);
  return set(view, { title: `${address}/${task}` });
}

/** A tick refers to one failure, result or pause, and does not pass to the next one. */
function checkBox(selection, task) {
  const isSettled = !isOpen(task) || task.waiting?.code === "paused";
  return keyed(selection.box(task, `task ${task.task}`), isSettled ? task.generation : "open");
}

/** `search` has the `filter` that has found the tasks, and `refresh`. */
async function taskTable(list, filters, search) {
  const selection = new Selection("Select this page");
  const withMailbox = !filters.address;
  await forEach(list.filter(isAsking), async (each) => {
    const request = { after: each.generation - 1, limit: 1, why: true };
    each.question = questionIn(
      await client.request(`TASK.GET.${each.mail_address}.${each.task}`, request),
    );
  });
  if (withMailbox)
    await forEach(list, async (each) => (each.agent ||= await nameOf(each.mail_address)));
  const withKey = list.some((each) => each.key);
  const rows = list.map((each) => [
    keyed(h("div.selectable", checkBox(selection, each), taskLink(each)), keyOf(each)),
    set(h("div.result.input", each.input_preview ?? "–"), { title: each.input_preview ?? "" }),
    ...(withMailbox
      ? [link(each.agent || each.mail_address, ["mailbox", each.mail_address], "name")]
      : []),
    ...(withKey ? [h("span.name", each.key || "–")] : []),
    [stateBadge(each), compensationBadge(each)],
    h("div.explanation", explanation(each, search.refresh)),
    count(attemptOf(each)),
    ago(each.updated_ms),
  ]);
  selection.action("Answer", (chosen) => answerDialog(chosen, search.refresh), {
    kind: "primary",
    suitable: ({ question }) => question && !question.isForOthers && !isSealed(question.question),
  });
  for (const action of ACTIONS)
    selection.action(
      action.label ?? action.verb,
      (chosen) => dialogFor(action, chosen, search),
      action,
    );
  const columns = [
    "Task",
    "Input",
    withMailbox && "Agent or mailbox",
    withKey && "Fair key",
    "State",
    "Question or reason",
    "#Attempts",
    "#Changed",
  ];
  return [selection.bar(), table(columns.filter(Boolean), rows, filters.emptyText)];
}

/** The arguments of `ask`, for one answer to the questions of these tasks. */
function answerDialog(chosen, refresh) {
  const questions = chosen.map((each) => each.question);
  const texts = [...Map.groupBy(questions, questionText).values()].map((same) =>
    h("div", `${count(same.length)} × `, wordingView(same[0]), refusalView(same[0])),
  );
  const text = [
    texts.length > 1 && h("b", "The questions differ, but all will get the same answer."),
    h("div.questions", texts),
  ];
  const send = async (values) => {
    const answer = answerIn(values);
    const outcome = new Outcome();
    const oldestFirst = chosen.toSorted((one, other) => one.created_ms - other.created_ms);
    await forEach(oldestFirst, (each) => outcome.add(() => answerListed(each, answer, refresh)));
    refresh();
    outcome.report("task", "answered");
  };
  const fields = [...answerFields(questions), ...consentFields(questions)];
  return [`Answer ${plural(chosen.length, "task")}`, text, fields, "Send the answer", send];
}
