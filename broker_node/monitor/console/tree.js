// A task and its subtasks on one time axis: when each has waited, and when a worker has had it.
import { compensationBadge } from "./compensation.js";
import { withLocalTimes } from "./time.js";
import { badge, elapsed, h, keyed, link, set, usageText } from "./ui.js";

// The phases in which time passes, with their class and their name in the legend.
const WAITS = ["waits", "waits"];
const WORKS = ["works", "works"];
const ASKS = ["asks", "waits for an answer"];
// A suspended or paused task keeps the state `working`, so only its runs show when it has worked.
const UNKNOWN = ["waits", "works or is suspended"];
const PHASES = {
  __proto__: null,
  submitted: WAITS,
  working: UNKNOWN,
  "input-required": ASKS,
  "auth-required": ASKS,
};

const sum = (spans) => spans.reduce((total, { fromMs, toMs }) => total + toMs - fromMs, 0);

/** `nodes`: the tasks of TASK.TREE. `nowMs` is the time of the broker. */
export function treeView(nodes, nowMs) {
  const startMs = nodes[0].created_ms;
  const endMs = Math.max(
    startMs + 1,
    ...nodes.map((each) => Math.max(each.updated_ms, each.state in PHASES ? nowMs : 0)),
  );
  const percent = (milliseconds) => `${(100 * milliseconds) / (endMs - startMs)}%`;
  const barView = ({ phase: [kind, text], fromMs, toMs }) => {
    const bar = set(h(`span.${kind}`), { title: `${text}: ${elapsed(toMs - fromMs)}` });
    Object.assign(bar.style, { left: percent(fromMs - startMs), width: percent(toMs - fromMs) });
    return bar;
  };
  const children = Map.groupBy(nodes.slice(1), (each) => each.parent ?? "");
  const rows = (node, depth) => {
    const spans = spansOf(node, endMs);
    const cause = depth > 0 && (withLocalTimes(node.why?.text) ?? node.reason);
    const usage = node.usage ? `, ${usageText(node.usage)}` : "";
    const row = h(
      "li",
      labelView(node, depth),
      h("div.track", spans.filter((each) => each.phase).map(barView)),
      h("span.hint", totalsText(node, spans, endMs) + usage),
      cause && h(node.state === "failed" ? "p.problem" : "p.hint", cause),
    );
    const below = (children.get(node.node) ?? []).flatMap((each) => rows(each, depth + 1));
    return [keyed(row, `node ${node.node}`), ...below];
  };
  const legend = [WAITS, WORKS, ASKS].map(([kind, text]) => h(`span.${kind}`, text));
  return h(
    "figure",
    h("figcaption.legend", legend, h("span", "in total ", h("b", elapsed(endMs - startMs)))),
    h("ul.tree", rows(nodes[0], 0)),
  );
}

function labelView(node, depth) {
  const name = node.agent || node.mail_address;
  const target = depth > 0 && node.task ? link(name, ["task", node.mail_address, node.task]) : name;
  const state = node.waiting ? (node.waiting === "paused" ? "paused" : "waiting") : node.state;
  const label = h("div", depth > 0 && "↳ ", target, " ", badge(state), compensationBadge(node));
  label.style.paddingLeft = `${12 * depth}px`;
  return label;
}

/** The phases of a task. The time between an end and a retry has none. */
function spansOf(node, endMs) {
  const lastMs = node.state in PHASES ? endMs : node.updated_ms;
  return node.times.flatMap(({ state, time_ms: fromMs }, index) => {
    const span = { phase: PHASES[state], fromMs, toMs: node.times[index + 1]?.time_ms ?? lastMs };
    return state === "working" ? divided(span, node) : span;
  });
}

/** Divide a time in the state `working` into the runs of workers and the waits between them. */
function divided(span, { attempt, runs = [] }) {
  if (!attempt) return { ...span, phase: WORKS }; // A client sets its states, without a worker.
  if (!runs.length) return span; // An earlier release has reported it.
  const parts = [];
  let fromMs = span.fromMs;
  const add = (phase, untilMs) => {
    const toMs = Math.min(untilMs, span.toMs);
    if (toMs > fromMs) parts.push({ phase, fromMs, toMs });
    fromMs = Math.max(fromMs, toMs);
  };
  add(UNKNOWN, runs[0].started_ms); // The broker keeps only the latest runs.
  for (const run of runs) {
    add(WAITS, run.started_ms);
    add(WORKS, run.ended_ms ?? Infinity);
  }
  add(WAITS, Infinity);
  return parts;
}

/** The totals also cover the states and runs that are too old for a bar. */
function totalsText(node, spans, endMs) {
  const lastMs = node.state in PHASES ? endMs : node.updated_ms;
  const openMs = lastMs - node.created_ms - sum(spans.filter((each) => !each.phase));
  if (node.attempt && !node.runs) return `open for ${elapsed(openMs)}`;
  const workedMs = node.runs
    ? node.worked_ms + runningMs(node.runs.at(-1), lastMs)
    : sum(spans.filter((each) => each.phase === WORKS));
  return `waited ${elapsed(openMs - workedMs)}, worked ${elapsed(workedMs)}`;
}

const runningMs = (run, nowMs) => (run.ended_ms ? 0 : Math.max(nowMs - run.started_ms, 0));
