// The steps and signals of a task on one time axis. The page knows all, but draws and reads the results of only the latest ones.
import { answeredView } from "./answered.js";
import { folded, mayStartForm, Scopes } from "./folding.js";
import { jsonText } from "./json.js";
import { client, unless } from "./session.js";
import { clockText, timeText } from "./time.js";
import { button, count, elapsed, h, json, keyed, link, onOpen, plural } from "./ui.js";
import { section, set, usageText } from "./ui.js";
import { isSealed } from "./values.js";

const PAGE = 100; // steps that the page draws at first, and then in addition
const FOLDED_ROWS = 10; // with a fan-out, the page reads so many rows for each one that it draws
const PREVIEW_CHARS = 120;
// The fields in the value of a row: docs/design/replay.md#journal.
const CLIENT_FIELDS = [
  ...["result", "parts", "bytes", "default", "id", "node", "reason", "state", "candidates"],
  "as_json",
  ...["fits", "unfit", "types", "subclasses", "class", "base"], // what a replay needs to restore the type
];
// For each kind of row: its word, and the class of its bar.
const KINDS = {
  __proto__: null,
  step: ["step", "works"],
  failure: ["failed attempt", "fails"],
  sleep: ["sleep", "waits"],
  wait: ["waits for the signal", "waits"],
  signal: ["has finished waiting for", "waits"], // also after its deadline
  arrival: ["signal", "asks"], // no row: the function may take a signal later, or never
  answer: ["answer", "asks"],
  subtask: ["subtask", "works"],
  result: ["subtask", "works"],
  "fan-out": ["fan-out", "works"],
  timeout: ["timeout", "waits"],
  send: ["message", "works"],
  cleanup: ["registers compensation", "works"],
  patch: ["patch marker", "works"],
  warning: ["replay warning", "asks"],
  repair: ["operator's decision", "asks"],
};

/** The rows of TASK.STEPS of one task, and its signals. */
export class Steps {
  rows = [];
  readMs; // the broker's time at the latest reading
  #signals = []; // in the form of rows
  #journal = []; // also the rows that only a replay needs
  #scopes = new Scopes();
  #path;
  #round;
  #last; // the number of the last row that the page has read
  #shown = PAGE;
  #failures = new Map(); // by name: the failed attempts of a step that has no result yet

  constructor(address, id) {
    this.#path = `${address}.${id}`;
  }

  /** Read the new rows. A trimmed task has none. */
  async read() {
    this.readMs = undefined;
    await this.#readRows()
      .then(() => this.#readValues())
      .then(() => this.#readSignals())
      .catch(unless("UNAVAILABLE", "TASK_EVICTED"));
  }

  async #readRows() {
    for (let hasMore = true; hasMore; ) {
      const reply = await client.request(`TASK.STEPS.${this.#path}`, { after: this.#last });
      const isOutdated = this.#last > 0 && reply.round !== this.#round; // a retry has dropped rows
      this.#round = reply.round;
      this.readMs = reply.now_ms;
      if (isOutdated) this.#forget();
      else for (const row of reply.steps ?? []) this.#add(row);
      hasMore = isOutdated || Boolean(reply.next);
    }
  }

  async #readSignals() {
    for (let reply = { more: true }; reply.more; ) {
      reply = await client.request(`TASK.SIGNALS.${this.#path}`, {
        after: this.#signals.at(-1)?.number,
      });
      for (const each of reply.signals) this.#signals.push({ ...each, kind: "arrival" });
    }
  }

  #forget() {
    [this.rows, this.#journal, this.#last] = [[], [], undefined];
    [this.#failures, this.#scopes] = [new Map(), new Scopes()];
  }

  #add(row) {
    if (row.kind !== "checkpoint") this.#journal.push(row);
    this.#last = row.number;
    if (["checkpoint", "calls"].includes(row.kind)) return; // only for the replay
    const failures = this.#failures.get(row.name) ?? 0;
    if (row.kind === "failure") this.#failures.set(row.name, failures + 1);
    if (row.kind === "step") this.#failures.delete(row.name);
    row.tries = ["step", "failure"].includes(row.kind) ? failures + 1 : 0;
    this.rows.push(row);
  }

  async #readValues() {
    const starts = this.rows.filter(mayStartForm).slice(-this.#shown);
    const hasPairs = this.rows.some((each) => each.kind === "subtask");
    const latest = starts.length
      ? this.#journal.slice(-FOLDED_ROWS * this.#shown)
      : this.rows.slice((hasPairs ? -2 : -1) * this.#shown);
    const earlierStarts = starts.filter((each) => each.number < latest[0].number);
    const missing = [...earlierStarts, ...latest].filter((each) => !each.isRead);
    while (missing.length) {
      const request = {
        after: missing[0].number - 1,
        limit: Math.min(missing.at(-1).number - missing[0].number + 1, PAGE),
        values: true,
      };
      const { steps = [] } = await client.request(`TASK.STEPS.${this.#path}`, request);
      const found = new Map(steps.map((each) => [each.number, each]));
      if (!found.has(missing[0].number)) return; // a retry has dropped it
      while (found.has(missing[0]?.number)) {
        const row = missing.shift();
        Object.assign(row, found.get(row.number), { isRead: true });
      }
    }
    if (starts.length) await this.#scopes.add(this.#journal);
  }

  /** `tree`: the tasks of TASK.TREE. `redraw` is called when more rows have to be drawn. */
  view(isSealedTask, tree, redraw) {
    const steps = folded(this.rows, this.#scopes);
    const latest = [...this.#signals.slice(-this.#shown), ...steps.slice(-this.#shown)];
    const rows = latest.sort((one, other) => one.time_ms - other.time_ms).slice(-this.#shown);
    if (!rows.length) return null;
    const startMs = rows.reduce((first, each) => Math.min(first, beginOf(each)), Infinity);
    const spanMs = Math.max(1, rows.at(-1).time_ms - startMs);
    const percent = (timeMs) => (100 * Math.min(timeMs - startMs, spanMs)) / spanMs;
    const showMore = async () => {
      this.#shown *= 2;
      await this.#readValues().catch(() => {}); // the rows appear without results
      redraw();
    };
    const all = steps.length + this.#signals.length;
    const hidden = all - rows.length;
    const rowView = (row) => {
      const [word, kind] = KINDS[row.kind] ?? [row.kind, "works"];
      const bar = h(`span.${kind}`);
      const endMs = kind === "waits" ? endOfWait(row, this.rows) : row.time_ms;
      const [left, right] = [beginOf(row), endMs].map(percent);
      Object.assign(bar.style, { left: `${left}%`, width: `${Math.max(0, right - left)}%` });
      const badge = h(row.kind === "failure" ? "span.badge.failed" : "span.badge", word);
      const hasName = !isSealedTask || row.kind === "repair";
      const label = h("div", badge, " ", hasName && h("b", nameView(row, tree)));
      if (row.kind !== "arrival") label.dataset.number = row.number; // a retry can begin there
      const cost = [timesOf(row), row.model, row.usage && usageText(row.usage, { isOfStep: true })]
        .filter(Boolean)
        .join(", ");
      const times = set(h("span.hint", cost), { title: timeText(row.time_ms) });
      const outcome = !isSealedTask && [
        row.error && h("p.problem", row.error),
        row.items ? this.#itemsView(row, rowView, showMore) : this.#resultView(row),
      ];
      const answered = row.kind === "answer" && answeredView(row.value?.types);
      const view = h("li", label, h("div.track", bar), times, outcome, answered);
      return keyed(view, `${row.kind === "arrival" ? "signal" : "step"} ${row.number}`);
    };
    const total = h(
      "span",
      hidden > 0 && `the latest ${count(rows.length)} of `,
      h("b", count(all)),
      " in total",
    );
    const figure = h(
      "figure.steps",
      h("figcaption.legend", total),
      hidden > 0 && h("div.bar", button("Show earlier steps", showMore)),
      h("ul.tree", rows.map(rowView)),
    );
    return section("Steps", figure);
  }

  #itemsView(row, rowView, showMore) {
    if (row.total === undefined) return null;
    const total = plural(row.total, "item");
    const summary = row.isPartlyRead ? total : `${count(row.done)} of ${total} done`;
    if (!row.items.size) return h("p.hint", summary);
    const itemView = ([position, rows]) => [
      h("p.hint", `Item ${position + 1}`),
      h("ul.tree", rows.map(rowView)),
    ];
    const items = [...row.items].sort(([one], [other]) => one - other);
    return onOpen(h("details", h("summary", summary)), () =>
      h(
        "div.items",
        row.isPartlyRead && button("Show earlier items", showMore),
        items.map(itemView),
      ),
    );
  }

  /** A long result has one line, and is drawn completely only if a person opens it. */
  #resultView(row) {
    const result = resultOf(row);
    if (row.object) return h("p.hint", "The result is large, and stored as an object.");
    if (result === undefined || isSealed(result)) return null;
    const text = typeof result === "string" ? result : jsonText(result);
    if (text.length <= PREVIEW_CHARS && !text.includes("\n")) return h("p.result", text);
    const summary = h("summary.result", `${text.slice(0, PREVIEW_CHARS)}…`);
    return onOpen(h("details", summary), () => json(result));
  }
}

/** A subtask without a name has the address of its agent. */
function nameView({ kind, name, value }, tree) {
  if (kind !== "result") return name;
  const text = tree.find((each) => each.mail_address === name)?.agent || name;
  const node = value?.node && tree.find((each) => each.node === value.node);
  return node?.task ? link(text, ["task", node.mail_address, node.task]) : text;
}

const beginOf = (row) => row.time_ms - (row.duration_ms ?? 0);

/** A wait for a signal ends with the row that takes it, which can be long before its deadline. */
function endOfWait(row, rows) {
  if (row.kind !== "wait") return row.due_ms ?? row.time_ms;
  const isItsEnd = (each) =>
    each.kind === "signal" && each.name === row.name && each.number > row.number;
  return rows.find(isItsEnd)?.time_ms ?? row.due_ms ?? Infinity;
}

/** The clients store an object with `result`. Workers that use HTTP can store the result itself. */
function resultOf({ kind, value }) {
  if (kind === "arrival") return value;
  if (!["step", "answer", "result"].includes(kind)) return undefined;
  const isOfClient =
    value?.constructor === Object &&
    Object.keys(value).every((each) => CLIENT_FIELDS.includes(each));
  return isOfClient ? value.result : value;
}

function timesOf({ kind, tries, duration_ms: durationMs = 0, due_ms: dueMs, time_ms: timeMs }) {
  const due = dueMs && timeText(dueMs);
  if (kind === "step")
    return `took ${elapsed(durationMs)}${tries > 1 ? `, ${tries} attempts` : ""}`;
  if (["fan-out", "result"].includes(kind) && durationMs) return `took ${elapsed(durationMs)}`;
  if (kind === "failure")
    return `took ${elapsed(durationMs)}${due ? `, backoff ${elapsed(dueMs - timeMs)}` : ""}`;
  return due ? `until ${due}` : clockText(timeMs);
}
