// Says whether the work of an ended task is undone. See docs/design/replay.md#compensation.
import { timeText, withLocalTimes } from "./time.js";
import { h, link } from "./ui.js";

// For each state: its badge, the class of the badge, and what has become of the compensation.
const STATES = {
  __proto__: null,
  open: ["compensation unfinished", "submitted", "has not finished"],
  failed: ["compensation failed", "failed", "has failed"],
  canceled: ["compensation canceled", "failed", "was canceled"],
  lost: ["compensation missing", "failed", "is missing, and may not have run"],
  completed: ["compensated", "canceled", "has succeeded"],
  waived: ["compensation waived", "canceled", "was waived"],
};

/** Only an operator can settle it. */
export const isGivenUp = ({ compensation }) =>
  ["failed", "canceled", "lost"].includes(compensation);
export const isUnsettled = (task) => task.compensation === "open" || isGivenUp(task);
export const unsettledSubtasks = ({ tree }) => tree.slice(1).filter(isUnsettled);

/** `task`: an item of a list with `why`, or a node of a tree. */
export function compensationBadge({ compensation }) {
  const [text, kind] = STATES[compensation] ?? [];
  return text ? [" ", h(`span.badge.${kind}`, text)] : null;
}

const waiverView = ({ by, time_ms: timeMs }) => [
  by ? h("bdi.user", by) : "Somebody",
  ` waived the compensation, ${timeText(timeMs)}.`,
];

/** `found`: the task with its `tree` and its `compensator`. `buttons` are the remedies. */
export function compensationView(address, found, buttons) {
  const subtasks = unsettledSubtasks(found);
  const waivers = (found.waivers ?? []).map((each) => h("p.hint", waiverView(each)));
  if (!isUnsettled(found) && !subtasks.length) return waivers;

  const { compensation, compensator } = found;
  const title = isUnsettled(found)
    ? `The compensation ${STATES[compensation][2]}`
    : "A subtask is not compensated";
  const cause = isUnsettled(found) && compensator && [
    h("p", withLocalTimes(compensator.waiting?.text) ?? compensator.reason),
    h("p", link("See the compensation task", ["task", address, compensator.task])),
  ];
  const remedy =
    compensation === "open"
      ? "Wait for it, or cancel the compensation task and then waive it."
      : "Run the compensation again, or waive it.";
  return h(
    `section.verdict.${[found, ...subtasks].some(isGivenUp) ? "bad" : "warn"}`,
    h("h2", title),
    cause,
    subtasks.map(subtaskView),
    h("p.hint", "The work may not be undone, so the task cannot start over. ", remedy),
    waivers,
    buttons.length > 0 && h("p.actions", buttons),
  );
}

function subtaskView({ agent, mail_address: address, task, compensation }) {
  const name = agent || address;
  const subtask = task ? link(name, ["task", address, task]) : name;
  return h("p", "The compensation of the subtask in ", subtask, ` ${STATES[compensation][2]}.`);
}
