// Joins the rows of a journal into what the function has written: one row for a fan-out, and one for a subtask.
// docs/design/replay.md has the rows.
import { listIn } from "./schema.js";

const START = ":start";
const DONE = ":done";
const SCOPE_BYTES = 6;

export const mayStartForm = ({ kind, name }) => kind === "step" && name.endsWith(START);
const formName = ({ name }) => name.slice(0, name.lastIndexOf(":"));

/** Knows the item of a fan-out to which each row belongs. */
export class Scopes {
  #ofCalls = new Map(); // the number of the scope, by the id of the call
  #places = new Map(); // by that number: {path, start, position}; the coordinator has no position
  #known = new WeakSet(); // the first rows of fan-outs

  /** Learn from the rows whose values the page has read. */
  async add(rows) {
    for (const event of rows.flatMap((row) => listIn(row.order)))
      if (event?.is === "call") this.#ofCalls.set(event.id, event.scope);
    if (!crypto.subtle) return; // a remote page without TLS lists the items' steps separately
    for (const start of rows.filter(mayStartForm)) {
      const { id, keys } = start.value?.result ?? {};
      if (!Array.isArray(keys) || this.#known.has(start)) continue;
      this.#known.add(start);
      const outer = this.placeOf(start)?.path;
      const path = outer ? `${outer}/${id}` : `${id}`;
      const items = keys.map((_, position) => ({ path: `${path}.${position}`, start, position }));
      await Promise.all([{ path, start }, ...items].map((each) => this.#addPlace(each)));
    }
  }

  async #addPlace(place) {
    const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(place.path));
    const number = new Uint8Array(digest, 0, SCOPE_BYTES).reduce(
      (sum, byte) => 256 * sum + byte,
      0,
    );
    this.#places.set(number + 1, place);
  }

  placeOf(row) {
    const call = listIn(row.order).find((event) => event?.is === "row");
    return this.#places.get(this.#ofCalls.get(call?.id));
  }
}

/** The rows for people. One of the kind `fan-out` has `items`: the rows for each position. */
export function folded(rows, scopes) {
  const top = [];
  const names = new Set(rows.map((each) => each.name));
  const fanOuts = new Map(); // by their first row, and the latest one also by the name of its other rows
  const subtasks = new Map(); // those without a result, by scope and name
  for (const row of rows) {
    const { start, position, path } = scopes.placeOf(row) ?? {};
    const owner = fanOuts.get(start);
    const key = `${path}\n${row.name}`;
    const add = (shown) => {
      const list = owner && position !== undefined ? listAt(owner.items, position) : top;
      list.push(shown);
      return shown;
    };
    if (owner) extend(owner, row);
    if (isFanOut(row, names)) {
      const total = row.value?.result.keys.length;
      const fields = { kind: "fan-out", name: formName(row), total, done: 0, items: new Map() };
      const fanOut = add({ ...row, ...fields });
      fanOuts.set(row, fanOut).set(fanOut.name + DONE, fanOut);
    } else if (fanOuts.has(row.name) && position === undefined) {
      addDecision(owner ?? fanOuts.get(row.name), row);
    } else if (mayStartForm(row) && row.value?.result?.deadline_ms) {
      add({ ...row, kind: "timeout", name: formName(row), due_ms: row.value.result.deadline_ms });
    } else if (row.kind === "subtask") {
      listAt(subtasks, key).push(add({ ...row }));
    } else if (row.kind === "result" && subtasks.get(key)?.length) {
      const subtask = subtasks.get(key).shift();
      const { kind, value, error, object } = row;
      extend(Object.assign(subtask, { kind, value, error, object }), row);
    } else add(row);
  }
  return top.sort((one, other) => one.time_ms - other.time_ms);
}

/** A user who may not read values has only the names. */
function isFanOut(row, names) {
  if (!mayStartForm(row)) return false;
  return row.value ? Array.isArray(row.value.result?.keys) : names.has(formName(row) + DONE);
}

function addDecision(fanOut, row) {
  extend(fanOut, row);
  fanOut.error = row.error;
  fanOut.done += listIn(row.value?.result).length;
  fanOut.isPartlyRead ||= !row.isRead;
}

function listAt(map, key) {
  if (!map.has(key)) map.set(key, []);
  return map.get(key);
}

/** Let a joined row end with a later one. */
function extend(joined, { time_ms: endMs }) {
  joined.duration_ms = (joined.duration_ms ?? 0) + endMs - joined.time_ms;
  joined.time_ms = endMs;
}
