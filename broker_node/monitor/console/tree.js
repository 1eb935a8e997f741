// A task and its subtasks on one time axis: when each has waited, and when it has worked.
import { badge, elapsed, h, link, set, usageText } from "./ui.js";

// The states in which time passes, with their class and their name in the legend.
const ASKS = ["asks", "waits for an answer"];
const PHASES = {
  __proto__: null,
  submitted: ["waits", "waits"],
  working: ["works", "works"],
  "input-required": ASKS,
  "auth-required": ASKS,
};

/** `nodes`: the tasks of TASK.TREE. */
export function treeView(nodes, nowMs) {
  const startMs = nodes[0].created_ms;
  const endMs = Math.max(
    startMs + 1,
    ...nodes.map((each) => Math.max(each.updated_ms, each.state in PHASES ? nowMs : 0)),
  );
  const percent = (milliseconds) => `${(100 * milliseconds) / (endMs - startMs)}%`;
  const children = Map.groupBy(nodes.slice(1), (each) => each.parent ?? "");
  const rows = (node, depth) => {
    const spans = node.times
      .map((each, index) => ({
        ...each,
        ms: (node.times[index + 1]?.time_ms ?? endMs) - each.time_ms,
      }))
      .filter((each) => each.state in PHASES);
    const bars = spans.map(({ state, time_ms: timeMs, ms }) => {
      const [kind, text] = PHASES[state];
      const bar = set(h(`span.${kind}`), { title: `${text}: ${elapsed(ms)}` });
      Object.assign(bar.style, { left: percent(timeMs - startMs), width: percent(ms) });
      return bar;
    });
    const total = (works) =>
      elapsed(
        spans.reduce((sum, each) => sum + ((each.state === "working") === works ? each.ms : 0), 0),
      );
    const name = node.agent || node.mail_address;
    const target =
      depth > 0 && node.task ? link(name, ["task", node.mail_address, node.task]) : name;
    const label = h(
      "div",
      depth > 0 && "↳ ",
      target,
      " ",
      badge(node.waiting ? "waiting" : node.state),
    );
    label.style.paddingLeft = `${12 * depth}px`;
    const cause = depth > 0 && (node.why?.text ?? node.reason);
    const usage = node.usage ? `, ${usageText(node.usage)}` : "";
    const times = h("span.hint", `waited ${total(false)}, worked ${total(true)}${usage}`);
    const row = h(
      "li",
      label,
      h("div.track", bars),
      times,
      cause && h(node.state === "failed" ? "p.problem" : "p.hint", cause),
    );
    return [row, ...(children.get(node.node) ?? []).flatMap((each) => rows(each, depth + 1))];
  };
  const legend = [...new Set(Object.values(PHASES))].map(([kind, text]) => h(`span.${kind}`, text));
  return h(
    "figure",
    h("figcaption.legend", legend, h("span", "in total ", h("b", elapsed(endMs - startMs)))),
    h("ul.tree", rows(nodes[0], 0)),
  );
}
