// Lists of the tasks of one mailbox or of all, the search for tasks, and what a person can do with them.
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
import { ASKING, ENDED } from "./states.js";
import { totalsView } from "./totals.js";
import { ago, badge, choice, count, h, link, linkTo, plural, set, table } from "./ui.js";
import { isSealed } from "./values.js";
import { beginningOf, isShort, questionText, wordingView } from "./wording.js";

// For each list: the text of its link, the states of its tasks, and the text if it is empty.
const LISTS = {
  __proto__: null,
  asking: ["Input required", ASKING, "No tasks need input."],
  failed: ["Failed", ["failed"], "No failed tasks."],
  open: ["Open", ["open"], "No open tasks."],
  all: ["All", ["open", ...ENDED], "No tasks."],
};
const MAILBOXES_MAX = 1000; // whose tasks are in one list
const PAGE = 50;
const BUTTONS_MAX = 5; // choices in a row of the list
const FOUND_MAX = 2000; // tasks that a search in all mailboxes reads
// The fields of the search: the label, and the type of the input.
const FILTERS = {
  id: ["msg_id or task id", "search"],
  tags: ["Tags", "search"],
  error: ["Error contains", "search"],
  waiting: ["Waiting reason (signal, paused, …)", "search"],
  warnings: ["With replay warnings", "checkbox"],
  agent: ["Agent", "search"],
  key: ["Fair key", "search"],
  since: ["Changed after", "datetime-local"],
  until: ["Changed before", "datetime-local"],
};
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

/** The generation ties the decision to the pause that the page shows. */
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
    run: (address, { task, generation }) =>
      client.request(`TASK.DECIDE.${address}.${task}`, { decision, if_generation: generation }),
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
    run: (address, { task, generation }, { from_step: start = "null" }) =>
      client.request(`TASK.RETRY.${address}.${task}`, {
        if_generation: generation,
        from_step: JSON.parse(start),
      }),
  },
  {
    action: "resume",
    verb: "Resume",
    one: "Resume",
    participle: "resumed",
    text: "Any worker version can try the task again. If the code is unchanged, it pauses again.",
    suitable: (each) => each.waiting?.code === "paused",
    run: (address, { task }) => client.request(`TASK.RESUME.${address}.${task}`),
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
    run: (address, { task }, values) => client.request(`TASK.CANCEL.${address}.${task}`, values),
  },
  {
    action: "delete",
    verb: "Delete",
    participle: "deleted",
    kind: "dangerous",
    text: "This also deletes inputs, results, steps, files, subtasks, dead letters and conversation copies. It cannot be undone.",
    suitable: (each) => !isOpen(each),
    run: (address, { task }) => client.request(`TASK.DELETE.${address}.${task}`),
  },
];

/** The latest tasks of the mailbox `address` or, if it is empty, of all mailboxes. `query` has the fields of the search. */
export async function tasks({
  state,
  parts: [address = "", wanted, query = "", shown],
  refresh,
  isShown,
}) {
  const name = wanted in LISTS ? wanted : address ? "all" : "asking";
  const [, states, empty] = LISTS[name];
  const limit = Number(shown) || PAGE;
  const { agent, ...filter } = { ...filtersIn(query), state: states };
  const find = () => {
    const request = { ...filter, agent, why: true };
    return query && !address ? search(request) : latest(address, request, limit + 1, state);
  };
  let [found, hint] = await find();
  if (!found.length && taskIn(filter.id)) {
    filter.id = taskIn(filter.id);
    [found, hint] = await find();
  }
  found.sort((one, other) => other.updated_ms - one.updated_ms);
  const options = Object.entries(LISTS).map(([value, [text]]) => [
    text,
    ["tasks", address, value, query],
  ]);
  const [addresses, mailboxHint] = address
    ? [[address]]
    : await mailboxesWith(states, state, agent);
  const groupLink = (group) => {
    const values = new URLSearchParams(query);
    values.set("error_group", group);
    return link(group, ["tasks", address, "failed", values]);
  };
  return [
    h(
      "h1",
      "Tasks in ",
      address ? link(await nameOf(address), ["mailbox", address]) : "all mailboxes",
    ),
    choice("State", ["tasks", address, name, query], options),
    filterForm(address, query),
    hint || mailboxHint, // the totals and their actions cover only `addresses`
    filter.error_group !== undefined &&
      h(
        "p.hint",
        "Filtered by one error group. ",
        link("Show all errors", ["tasks", address, name]),
      ),
    found.length > 0 &&
      totalsView({ addresses, filter, actions: ACTIONS, groupLink, refresh, isShown }),
    await taskTable(found.slice(0, limit), !address, query ? "No matching tasks." : empty, refresh),
    found.length > limit && link("Show more", ["tasks", address, name, query, 2 * limit], "button"),
  ];
}

function filtersIn(query) {
  const { since, until, warnings, ...others } = Object.fromEntries(new URLSearchParams(query));
  const times = { since: since && Date.parse(since), until: until && Date.parse(until) };
  return { ...others, ...times, ...(warnings && { warnings: true }) };
}

/** Clients write the id of a task as ADDRESS/ID. A msg_id can contain a slash too, often before a long number. */
const taskIn = (id) =>
  id?.match(/\/(?!\d+$|[0-9a-f]{16,}$)([a-z0-9]{12,26})(?:\.[0-9a-f.]{49})?$/)?.[1];

function filterForm(address, query) {
  const values = new URLSearchParams(query);
  const fields = Object.entries(FILTERS)
    .filter(([name]) => !address || name !== "agent")
    .map(([name, [label, type]]) => {
      const content =
        type === "checkbox" ? { checked: values.has(name) } : { value: values.get(name) ?? "" };
      return h("label", label, set(h("input"), { name, type, ...content }));
    });
  const onsubmit = (event) => {
    event.preventDefault();
    const given = [...new FormData(event.target)]
      .map(([name, value]) => [name, value.trim()])
      .filter(([, value]) => value);
    location.hash = linkTo("tasks", address, "all", new URLSearchParams(given));
  };
  const form = set(h("form", fields, h("button", "Search")), { onsubmit });
  return set(
    h(
      "details.filters",
      h("summary", "Search by id, tag, error, waiting reason, warnings, time, agent or key"),
      form,
    ),
    { open: Boolean(query) },
  );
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

/** The addresses of the mailboxes that have tasks in these states, and a hint if some are missing. */
async function mailboxesWith(states, { questions, failed, stuck }, agent = "") {
  const all = await findMailboxes({ task_state: states }, MAILBOXES_MAX);
  const isCut =
    all?.length === MAILBOXES_MAX &&
    h("p.hint", `Only ${count(MAILBOXES_MAX)} mailboxes are included; there may be more.`);
  const isOfAgent = (each) =>
    [each.agent, each.mail_address].some((name) =>
      name?.toLowerCase().includes(agent.toLowerCase()),
    );
  if (all) return [all.filter(isOfAgent).map((each) => each.mail_address), isCut];
  const reported = [questions, failed, stuck].flatMap((each) => each?.mailboxes ?? []); // all that this user can know
  const addresses = new Set((await Promise.all(reported.map(addressOf))).filter(Boolean));
  const hint = h(
    "p.hint",
    "Only operators can see the tasks in all mailboxes. Open a mailbox to see its tasks.",
  );
  return [[...addresses], [hint, namesHint(reported)]];
}

/** Why a task waits, with a link to the cause. */
export function waitingView(address, { code, text, task, expected, actual, successor }) {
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
    hasChoices && answerButtons(question, (answer) => answerListed(task, answer, refresh), refresh),
    approversView(question),
  ];
}

/** A list has no space for the id that `mq9 task show` takes, so that is the title. */
function taskLink({ mail_address: address, task, msg_id: msgId }) {
  const view = link(msgId ?? `${task.slice(0, 8)}…`, ["task", address, task]);
  return set(view, { title: `${address}/${task}` });
}

async function taskTable(list, withMailbox, empty, refresh) {
  const selection = new Selection("Select this page");
  await forEach(list.filter(isAsking), async (each) => {
    const request = { after: each.generation - 1, limit: 1 };
    each.question = questionIn(
      await client.request(`TASK.GET.${each.mail_address}.${each.task}`, request),
    );
  });
  if (withMailbox)
    await forEach(list, async (each) => (each.agent ||= await nameOf(each.mail_address)));
  const withKey = list.some((each) => each.key);
  const rows = list.map((each) => [
    h(
      "div.selectable",
      selection.box(each, `task ${each.task}`),
      taskLink(each),
    ),
    set(h("div.result.input", each.input_preview ?? "–"), { title: each.input_preview ?? "" }),
    ...(withMailbox
      ? [link(each.agent || each.mail_address, ["mailbox", each.mail_address], "name")]
      : []),
    ...(withKey ? [h("span.name", each.key || "–")] : []),
    stateBadge(each),
    h("div.explanation", explanation(each, refresh)),
    count(attemptOf(each)),
    ago(each.updated_ms),
  ]);
  const forAll = (chosen, participle, action) => async (values) => {
    const outcome = new Outcome();
    const oldestFirst = chosen.toSorted((one, other) => one.created_ms - other.created_ms); // keeps the order of a fair key
    await forEach(oldestFirst, (each) =>
      outcome.add(() => action(each.mail_address, each, values)),
    );
    refresh();
    outcome.report("task", participle);
  };
  const answerDialog = (chosen) => {
    const questions = chosen.map((each) => each.question);
    const texts = [...Map.groupBy(questions, questionText).values()].map((same) =>
      h("div", `${count(same.length)} × `, wordingView(same[0]), refusalView(same[0])),
    );
    const text = [
      texts.length > 1 && h("b", "The questions differ, but all will get the same answer."),
      h("div.questions", texts),
    ];
    const sendOne = (_address, task, answer) => answerListed(task, answer, refresh);
    const send = (values) => forAll(chosen, "answered", sendOne)(answerIn(values));
    return [
      `Answer ${plural(chosen.length, "task")}`,
      text,
      [...answerFields(questions), ...consentFields(questions)],
      "Send the answer",
      send,
    ];
  };
  selection.action("Answer", answerDialog, {
    kind: "primary",
    suitable: (each) => each.question && !isSealed(each.question.question),
  });
  for (const { verb, text, fields = [], participle, run, ...options } of ACTIONS) {
    const title = (chosen) => `${verb} ${plural(chosen.length, "task")}`;
    selection.action(
      options.label ?? verb,
      (chosen) => [title(chosen), text, fields, title(chosen), forAll(chosen, participle, run)],
      options,
    );
  }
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
  return [selection.bar(), table(columns.filter(Boolean), rows, empty)];
}
