// The page of one task: why it waits or has failed, what it got and returned, and what its workers did.
import { answeredView, answersView } from "./answered.js";
import { askButton, notify } from "./dialog.js";
import { jsonText } from "./json.js";
import {
  answerFields,
  answerIn,
  answerSubtask,
  answerTask,
  isAsking,
  questionIn,
  questionView,
} from "./questions.js";
import { client, nameOf, unless } from "./session.js";
import { UNFINISHED } from "./states.js";
import { Steps } from "./steps.js";
import { ACTIONS, attemptOf, isOpen, isPlannedWait, stateBadge, waitingView } from "./tasks.js";
import { tracebackView } from "./traceback.js";
import { treeView } from "./tree.js";
import { badge, elapsed, facts, h, link, Place, plural, section, set } from "./ui.js";
import { table, usageText } from "./ui.js";
import { isSealed, isSealedMessage, messageValueView, SEALED, valueView } from "./values.js";

const POLL_MS = 3000; // steps, subtasks and the reason to wait change without an event of the task
const PAUSE_MS = 200; // between two requests, so that a busy task does not keep the browser busy
const EVENTS_MAX = 1000;
const REASONS_MAX = 10; // subtasks for which the page asks why they wait
const OUTPUT_CHARS = 100_000;

const pause = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));
const timeOf = (milliseconds) => milliseconds && new Date(milliseconds).toLocaleString();
const isSealedTask = ({ input }) => Boolean(input) && isSealedMessage(input);

export async function task({ parts: [address, id], refresh, isShown }) {
  let found = await read(address, id, []);
  if (found.moved_to) return task({ parts: [found.moved_to, id], refresh, isShown });
  const steps = new Steps(address, id);
  await steps.read();
  const output = h("div");
  const redraw = () => views().forEach((view, index) => places[index].update(view));
  const views = () => [
    headView(address, found, steps, refresh),
    causeView(address, found),
    questionViews(address, found, refresh),
    found.input && section("Input", messageValueView(found.input)),
    found.result !== undefined &&
      section("Result", valueView(found.result, found.result_object || found.result_files)),
    answersView(found.answers),
    found.tree.length > 0 && section("Timeline", treeView(withWaits(found), Date.now())),
    found.trimmed &&
      h(
        "p.hint",
        "To free space, the broker has evicted the steps, signals and live output of this task.",
      ),
    steps.view(isSealedTask(found), found.tree, redraw),
    found.attempts?.length > 0 && section("Attempts", found.attempts.toReversed().map(attemptView)),
    found.routing && section("Why this agent", routingView(found.routing)),
    section(
      "Events",
      h(
        "ol.timeline",
        found.events.map((each) => eventView(each, found)),
      ),
    ),
  ];
  const places = views().map((view) => new Place(view));
  const follow = async () => {
    while (isOpen(found) && isShown()) {
      try {
        await client.request(`TASK.GET.${address}.${id}`, {
          after: found.generation,
          limit: 1,
          max_wait_ms: POLL_MS,
          why: true, // Otherwise the result would count as delivered to its caller.
        });
        if (isShown() && !document.hidden) {
          found = await read(address, id, found.events);
          await steps.read();
        }
      } catch {
        await pause(POLL_MS); // the broker restarts, or the task is gone: the new page tells
        return isShown() && refresh();
      }
      if (found.moved_to) return isShown() && refresh();
      redraw();
      await pause(document.hidden ? POLL_MS : PAUSE_MS);
    }
  };
  follow();
  showOutput(address, id, output, isShown);
  return places.map((each) => each.element).toSpliced(5, 0, output); // below the result
}

/** The task with its `tree`. `known`: the events that the page already has. */
async function read(address, id, known) {
  const request = { details: true, after: known.at(-1)?.generation ?? 0, limit: EVENTS_MAX };
  const found = await client.request(`TASK.GET.${address}.${id}`, request);
  if (found.parent) found.parent.name = await nameOf(found.parent.mail_address);
  const tree = [];
  let reply;
  do {
    reply = await client
      .request(`TASK.TREE.${address}.${id}`, { after: reply?.next })
      .catch(unless("UNAVAILABLE", "UNKNOWN_COMMAND"));
    tree.push(...(reply?.tasks ?? []));
  } while (reply?.next);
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

/** The tree, in which the task itself waits from the end of each attempt that has ended with a wait. */
function withWaits({ tree: [own, ...others], attempts = [] }) {
  const waits = attempts
    .filter((each) => ["waiting", "paused"].includes(each.outcome))
    .map((each) => ({ state: "submitted", time_ms: each.ended_ms }));
  const times = [...own.times, ...waits].sort((one, other) => one.time_ms - other.time_ms);
  return [{ ...own, times }, ...others];
}

/** Where a task that runs again begins. The values are JSON for `from_step`. */
function startField(found, steps) {
  const label = ({ number, kind, name }) =>
    `#${number}: ${kind} ${isSealedTask(found) ? "" : name} (repeats it and all later steps)`;
  const options = [
    ...(found.cleanup ? [] : [["Where it stopped", "null"]]), // the compensation has undone the steps
    ["The beginning (repeats all steps)", '""'],
    ...steps.rows.map((row) => [label(row), String(row.number)]),
  ];
  return { label: "Retry from", name: "from_step", kind: "select", options };
}

/** Its id changes with the signal that the task waits for, so that `Place` replaces it. */
function signalButton(address, { task, waiting }, refresh) {
  const [awaited = ""] = waiting?.signals ?? [];
  const [value, format] = answerFields([{}]);
  const fields = [
    { label: "Name", name: "name", value: awaited, required: true },
    { ...value, label: "Value (default: true)", rows: 3, required: false },
    format,
  ];
  const send = async (values) => {
    const json = values.answer ? answerIn(values) : "true";
    await client.request(
      `TASK.SIGNAL.${address}.${task}`,
      `{"name":${JSON.stringify(values.name)},"value":${json}}`,
    );
    notify("Signal sent.");
    refresh();
  };
  const text = "The signal is buffered until the task waits for it.";
  return set(askButton("Send a signal", text, "Send the signal", send, { fields }), {
    id: `signal-${awaited}`,
  });
}

function headView(address, found, steps, refresh) {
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
  const buttons = ACTIONS.filter((each) => each.one && each.suitable(found)).map(
    ({ one, text, participle, run, ...options }) => {
      const action = async (values) => {
        await run(address, found, values);
        notify(`Task ${participle}.`);
        refresh();
      };
      const hasStart = options.canBeginAtStep && steps.rows.length > 0;
      const view = askButton(
        one,
        text,
        one,
        action,
        hasStart ? { ...options, fields: [startField(found, steps)] } : options,
      );
      // With another id, `Place` replaces the button when the task pauses again.
      return options.isDecision ? set(view, { id: `${options.action}-${found.generation}` }) : view;
    },
  );
  if (isOpen(found) && !isSealedTask(found)) buttons.unshift(signalButton(address, found, refresh));
  return [
    h(
      "div.bar.heading",
      h("h1", "Task in ", agent ? link(agent, ["agent", agent]) : name, " ", stateBadge(found)),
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

/** Each has its own id, so that `Place` replaces the buttons if the agent asks the same again. */
function questionViews(address, found, refresh) {
  const view = (id, question, send) =>
    set(questionView(question, send, refresh), { id: `question-${id}` });
  const others = found.tree
    .slice(found.question_id ? 0 : 1)
    .flatMap(({ question, agent, mail_address, reason }) =>
      question ? { ...question, task: found.task, agent, mail_address, reason } : [],
    );
  return [
    isAsking(found) &&
      !found.question_id && // such a question stays in the tree while other branches run
      view(found.generation, { ...questionIn(found), agent: found.agent }, (answer) =>
        answerTask(address, found, answer),
      ),
    others.map((each) =>
      view(each.id, each, (answer) => answerSubtask(address, found, each, answer)),
    ),
  ];
}

/** The latest traceback is open. */
function attemptView(run, index, all) {
  const { worker, started_ms: startMs, ended_ms: endMs, outcome, reason, traceback } = run;
  const isResumed = all[index + 1] && attemptOf(all[index + 1]) === attemptOf(run);
  const open = index === all.findIndex((each) => each.traceback);
  const times = `${new Date(startMs).toLocaleTimeString()}${endMs ? `, took ${elapsed(endMs - startMs)}` : ""}`;
  return h(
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
}

function eventView(
  { generation, state, time_ms: timeMs, reason, event, message },
  { created_ms: startMs, input, answers = [] },
) {
  const time = set(h("time.hint", `after ${elapsed(timeMs - startMs)}`), { title: timeOf(timeMs) });
  const isInput = input && generation === 1;
  const details = [
    event !== undefined && valueView(event),
    message && !isInput && messageValueView(message),
    answeredView(answers.find((each) => each.generation === generation && !each.node)),
  ];
  return h(`li.${state}`, h("p", badge(state), " ", time, " ", reason), details);
}

/** Write the live output of the current attempt into `place`, until the task ends. */
async function showOutput(address, id, place, isShown) {
  const view = set(h("pre.output"), { tabIndex: 0 });
  place.append(section("Live output", view));
  place.hidden = true;
  let text = "";
  for (let reply = {}; !reply.ended && isShown(); await pause(PAUSE_MS)) {
    try {
      reply = await client.request(`TASK.STREAM.${address}.${id}`, {
        after: reply.next,
        max_wait_ms: POLL_MS,
      });
    } catch (failure) {
      if (failure.code === "TASK_EVICTED") return;
      await pause(POLL_MS); // the cursor stays valid while a broker restarts
      continue;
    }
    if (!reply.parts.length) continue;
    text = reply.parts.reduce(withPart, text).slice(-OUTPUT_CHARS);
    const isAtEnd = view.scrollTop + view.clientHeight >= view.scrollHeight - 1;
    view.replaceChildren(h("span", text));
    place.hidden = !text;
    if (isAtEnd) view.scrollTop = view.scrollHeight;
  }
}

function withPart(text, { kind, value = "", omitted }) {
  if (kind === "restart") return "";
  if (isSealed(value)) return SEALED;
  const gap = omitted ? `[${plural(omitted, "part")} omitted]\n` : "";
  return text + gap + (typeof value === "string" ? value : `${jsonText(value)}\n`);
}
