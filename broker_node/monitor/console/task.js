// The page of one task: why it waits or has failed, its input and result, and what its workers did.
import { answeredView, answersView } from "./answered.js";
import { Cards, itemsInTree } from "./cards.js";
import { compensationBadge, compensationView, isUnsettled } from "./compensation.js";
import { isGone } from "./conflicts.js";
import { LiveOutput, pause } from "./output.js";
import { isAsking } from "./questions.js";
import { client, nameOf, unless } from "./session.js";
import { UNFINISHED } from "./states.js";
import { Steps } from "./steps.js";
import { isSealedTask, TaskActions } from "./task_actions.js";
import { attemptOf, isOpen, isPlannedWait, stateBadge, waitingView } from "./tasks.js";
import { clockText, timeText } from "./time.js";
import { tracebackView } from "./traceback.js";
import { treeView } from "./tree.js";
import { badge, elapsed, facts, h, keyed, link, Place, section, set } from "./ui.js";
import { table, usageText } from "./ui.js";
import { messageValueView, valueView } from "./values.js";

const WAIT_MS = 3000; // for the next event
const PAUSE_MS = 200; // between two events, so that a busy task does not keep the browser busy
const EVENTS_MAX = 1000;
const REASONS_MAX = 10; // subtasks for which the page asks why they wait
const TRIMMED =
  "To free space, the broker has evicted the steps, signals and live output of this task.";

const timeOf = (milliseconds) => milliseconds && timeText(milliseconds);

export async function task(context) {
  const { refresh, update, isShown } = context;
  const [address, id] = context.parts;
  let found = await read(address, id, []);
  if (found.moved_to) return task({ ...context, parts: [found.moved_to, id] });
  const steps = new Steps(address, id);
  await steps.read();

  const [head, outcome, history] = [new Place(), new Place(), new Place()];
  const cards = new Cards();
  const output = new LiveOutput(address, id, isShown);
  const draw = () => {
    const actions = new TaskActions(address, found, update);
    head.update(headView(address, found, actions.buttons(steps.rows)));
    cards.update(itemsInTree(address, found, found.tree));
    outcome.update(outcomeView(address, found, actions.remedies()));
    history.update(historyView(found, steps, draw));
    output.follow(found);
  };
  draw();
  context.follow(async () => {
    const next = await read(address, id, found.events).catch((failure) => {
      // TASK_CHANGED: a restored broker does not have the events that the page knows.
      if (!isGone(failure) && failure.code !== "TASK_CHANGED") throw failure;
    });
    if (!isShown()) return;
    const isSameTask = next && !next.moved_to && next.generation >= found.generation;
    if (!isSameTask) return refresh();
    await steps.read();
    found = next;
    draw();
  });
  updateAtEvents(address, () => found, context);
  return [head, cards, outcome, output, history].map((each) => each.element);
}

/** Show an event at once. The frame's timer shows all other changes, and reports failures. */
async function updateAtEvents(address, current, { update, isShown }) {
  while (isShown()) {
    const known = current();
    const reply = isOpen(known) && !document.hidden && (await nextEvent(address, known));
    if (reply && reply.generation !== known.generation && isShown()) await update();
    const isInStep = reply && current().generation >= reply.generation;
    await pause(isInStep ? PAUSE_MS : WAIT_MS);
  }
}

function nextEvent(address, { task, generation }) {
  // Without `why`, the result would count as delivered to its caller.
  const request = { after: generation, limit: 0, max_wait_ms: WAIT_MS, why: true };
  return client.request(`TASK.GET.${address}.${task}`, request).catch(() => null);
}

const outcomeView = (address, found, remedies) => [
  compensationView(address, found, remedies),
  causeView(address, found),
  found.input && section("Input", messageValueView(found.input)),
  found.result !== undefined &&
    section("Result", valueView(found.result, found.result_object || found.result_files)),
];

function historyView(found, steps, redraw) {
  const { tree, attempts = [] } = found;
  const events = found.events.map((each) => eventView(each, found));
  return [
    answersView(found.answers),
    tree.length > 0 && section("Timeline", treeView(tree, steps.readMs ?? Date.now())),
    found.trimmed && h("p.hint", TRIMMED),
    steps.view(isSealedTask(found), tree, redraw),
    attempts.length > 0 && section("Attempts", attempts.toReversed().map(attemptView)),
    found.routing && section("Why this agent", routingView(found.routing)),
    section("Events", h("ol.timeline", events)),
  ];
}

/**
 * The task with its `tree`, and with the task of an unsettled compensation as `compensator`.
 * `known`: the events that the page already has.
 */
async function read(address, id, known) {
  const request = { details: true, after: known.at(-1)?.generation ?? 0, limit: EVENTS_MAX };
  const found = await client.request(`TASK.GET.${address}.${id}`, request);
  if (found.parent) found.parent.name = await nameOf(found.parent.mail_address);
  if (found.cleanup && isUnsettled(found))
    found.compensator = await client
      .request(`TASK.GET.${address}.${found.cleanup}`, { why: true, limit: 0 })
      .catch(unless("TASK_NOT_FOUND", "TASK_EVICTED"));
  const tree = [];
  let reply;
  do {
    reply = await client.request(`TASK.TREE.${address}.${id}`, { after: reply?.next });
    tree.push(...reply.tasks);
  } while (reply.next);
  const explain = async (node) => {
    const child = await client.request(`TASK.GET.${node.mail_address}.${node.task}`, {
      why: true,
      limit: 1,
    });
    node.why = child.waiting;
  };
  const waiting = tree
    .slice(1)
    .filter((each) => each.task && (each.state === "submitted" || each.waiting));
  await Promise.allSettled(waiting.slice(0, REASONS_MAX).map(explain));
  return { ...found, tree, events: [...known, ...found.events].slice(-EVENTS_MAX) };
}

function headView(address, found, buttons) {
  const {
    agent,
    key,
    parent,
    session,
    cleanup,
    cleanup_of: cleanupOf,
    dead_letter: letter,
  } = found;
  const [name, ...token] = address.split("~");
  const badges = [stateBadge(found), compensationBadge(found)];
  return [
    h(
      "div.bar.heading",
      h("h1", "Task in ", agent ? link(agent, ["agent", agent]) : name, " ", badges),
      h("div.actions", buttons),
    ),
    facts([
      ["msg_id", found.msg_id],
      ["Task id", h("code.id", `${name}/${found.task}`)],
      [
        "Conversation",
        session && link(session, ["conversation", session, "task", found.task, found.created_ms]),
      ],
      ["Running step", !isSealedTask(found) && found.running?.join(", ")],
      [
        "Tags",
        found.tags?.map((tags) => [
          link(tags, ["tasks", address, "all", new URLSearchParams({ tags })]),
          " ",
        ]),
      ],
      ["Mailbox", link(agent || name, ["mailbox", address])],
      ["Parent task", parent && link(parent.name, ["task", parent.mail_address, parent.task])],
      ["Compensation task", cleanup && link(`${cleanup.slice(0, 8)}…`, ["task", address, cleanup])],
      ["Compensates", cleanupOf && link(`${cleanupOf.slice(0, 8)}…`, ["task", address, cleanupOf])],
      ["Fair key", key && link(key, ["tasks", address, "all", new URLSearchParams({ key })])],
      ["Model usage, with subtasks", found.usage && usageText(found.usage)],
      ["Submitted", timeOf(found.created_ms)],
      ["Deadline", timeOf(found.deadline_ms)],
      ["Replay warnings", found.warnings && String(found.warnings)],
      [
        found.more_unread_signals ? "Oldest unread signals" : "Unread signals",
        found.unread_signals?.map((each) => each.name).join(", "),
      ],
      [
        "Dead letter",
        letter && link(letter.mail_address, ["mailbox", [letter.mail_address, ...token].join("~")]),
      ],
    ]),
  ];
}

function causeView(address, { state, reason, waiting }) {
  if (UNFINISHED.includes(state))
    return h(
      "section.verdict.bad",
      h("h2", state === "failed" ? "Why it failed" : `Why it was ${state}`),
      h("p", reason || "No reason was given."),
    );
  if (!waiting || (waiting.code === "answer" && !waiting.repeated)) return null;
  if (waiting.code === "paused") return pauseView(waiting);
  const kind = isPlannedWait(waiting) ? "ok" : "warn";
  return h(
    `section.verdict.${kind}`,
    h("h2", "Why it is waiting"),
    h("p", waitingView(address, waiting)),
  );
}

function pauseView({ text, version, expected, actual, decisions = [] }) {
  const calls = facts([
    ["Expected by the journal", expected],
    ["Called by the function", actual],
    ["Worker version", version],
  ]);
  const advice = h(
    "p.hint",
    "To continue, start a worker whose code matches the journal; no finished step repeats. ",
    "If it has the version that paused the task, also choose Resume.",
    decisions.length > 0 && " Or decide what this call does, with the buttons above.",
  );
  return h("section.verdict.bad", h("h2", "Why it is paused"), h("p", text), calls, advice);
}

function routingView({ capability, min_confidence: threshold, reason, candidates, judge }) {
  const words = (code) => code.replaceAll("_", " ");
  const rows = candidates.map((each) => [
    each.agent || each.mail_address,
    each.confidence.toFixed(2),
    String(each.backlog ?? ""),
    words(each.verdict),
  ]);
  return [
    facts([
      ["Capability", capability],
      ["Reason", words(reason)],
      ["Minimum confidence", threshold.toFixed(2)],
      ...(judge ? [[`Judge ${judge.name}`, judge.outcome + (judge.cached ? ", cached" : "")]] : []),
    ]),
    table(["Agent", "#Confidence", "#Backlog", "Verdict"], rows),
  ];
}

/** The latest traceback is open. */
function attemptView(run, index, all) {
  const { worker, started_ms: startMs, ended_ms: endMs, outcome, reason, traceback } = run;
  const isResumed = all[index + 1] && attemptOf(all[index + 1]) === attemptOf(run);
  const open = index === all.findIndex((each) => each.traceback);
  const times = clockText(startMs) + (endMs ? `, took ${elapsed(endMs - startMs)}` : "");
  const view = h(
    "div.attempt",
    h(
      "div.bar",
      h("b", isResumed ? "Resumed" : `Attempt ${attemptOf(run)}`),
      badge(
        traceback && outcome === "returned"
          ? "failed"
          : isAsking({ state: outcome })
            ? "asked"
            : (outcome ?? "working"),
      ),
      worker && h("span", worker),
      h("span.hint", times),
    ),
    reason && h("p", reason),
    traceback && set(h("details", h("summary", "Traceback"), tracebackView(traceback)), { open }),
  );
  return keyed(view, `attempt ${run.attempt}`);
}

function eventView(
  { generation, state, time_ms: timeMs, reason, event, message, by },
  { created_ms: startMs, input, answers = [] },
) {
  const time = set(h("time.hint", `after ${elapsed(timeMs - startMs)}`), { title: timeOf(timeMs) });
  const isInput = input && generation === 1;
  const details = [
    event !== undefined && valueView(event),
    message && !isInput && messageValueView(message),
    answeredView(answers.find((each) => each.generation === generation && !each.node)),
  ];
  const author = by && h("span.hint", " by ", h("bdi.user", by));
  const summary = h("p", badge(state), " ", time, author, " ", reason);
  return keyed(h(`li.${state}`, summary, details), `event ${generation}`);
}
