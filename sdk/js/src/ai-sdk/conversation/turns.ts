/** The turns of a conversation as its entries describe them, and the entries for a change. No IO (docs/design/frameworks.md). */

import { isEqual } from "../../values.js";
import type { Change } from "../contexts.js";

/** @internal */
export interface Entry {
  turn: string;
  task?: string;
  /** Tells the agents of one task apart. */
  agent?: string;
  at: number;
  items?: unknown[];
  key?: string;
  order?: number[];
  /** How the contexts at the end of the turn differ from those of the agent. */
  context?: Change[];
}

/** `pool` has all items that the turn has stored, and `order` the positions of those that count. @internal */
export class Turn {
  readonly pool: unknown[] = [];
  order: number[] = [];
  context?: Change[];
  /** The positions that each call has added. */
  readonly keys = new Map<string, number[]>();

  constructor(
    readonly id: string,
    public task = "",
    public agent = "",
  ) {}

  get items(): unknown[] {
    return this.order.map((position) => this.pool[position]);
  }

  /** `at` is below the size of the pool if the writer did not learn that an earlier entry was stored. */
  apply({
    at,
    items = [],
    order,
    task = this.task,
    agent = this.agent,
    key,
    context,
  }: Entry): void {
    if (at < this.pool.length) {
      this.order = this.order.filter((position) => position < at);
      for (const [name, added] of this.keys)
        if (added.some((position) => position >= at)) this.keys.delete(name);
      this.pool.length = at;
    }
    const added = items.map((item) => this.pool.push(item) - 1);
    this.order = order ?? [...this.order, ...added];
    this.task = task;
    this.agent = agent;
    this.context = context ?? this.context;
    if (key !== undefined) this.keys.set(key, added);
  }

  /** The items replace those with the same key. Undefined: they are the same. */
  entryAdding(items: unknown[], key: string): Entry | undefined {
    const replaced = (this.keys.get(key) ?? []).filter((position) => this.order.includes(position));
    const before = replaced.map((position) => this.pool[position]);
    if (isEqual(before, items)) return undefined;
    const kept = this.order.filter((position) => !replaced.includes(position));
    return { ...this.#entry(items, [...kept, ...this.#positionsOf(items)]), key };
  }

  /** Undefined if the turn has this context. */
  entryWithContext(context: Change[]): Entry | undefined {
    return isEqual(context, this.context) ? undefined : { ...this.#entry([], this.order), context };
  }

  /** An entry without items. */
  entryMarking(key: string): Entry {
    return { ...this.#entry([], this.order), key };
  }

  /** The entry after which the turn has these items; undefined if it has them. */
  entryFor(items: unknown[]): Entry | undefined {
    if (isEqual(items, this.items)) return undefined;
    const added: unknown[] = [];
    const order = items.map((item) => {
      const position = this.pool.findIndex((known) => isEqual(known, item));
      return position >= 0 ? position : this.pool.length + added.push(item) - 1;
    });
    return this.#entry(added, order);
  }

  #entry(items: unknown[], order: number[]): Entry {
    const at = this.pool.length;
    const isAppended = isEqual(order, [...this.order, ...this.#positionsOf(items)]);
    const names = at ? {} : { task: this.task || undefined, agent: this.agent || undefined };
    return { turn: this.id, at, items, ...names, order: isAppended ? undefined : order };
  }

  #positionsOf(added: unknown[]): number[] {
    return added.map((_, index) => this.pool.length + index);
  }
}

/**
 * The turns in these entries by id, the oldest first. A turn that has lost an entry is void.
 * @internal
 */
export function turnsIn(entries: Entry[]): Map<string, Turn> {
  const turns = new Map<string, Turn>();
  for (const entry of entries) {
    const turn = turns.get(entry.turn) ?? new Turn(entry.turn);
    turns.set(turn.id, turn);
    if (entry.at <= turn.pool.length) turn.apply(entry);
    else turns.delete(turn.id);
  }
  return turns;
}

/** One turn of each task: that of the agent, or else the last one. So it continues what other agents have answered. @internal */
export function historyIn(entries: Entry[], agent: string): Turn[] {
  const turns = [...turnsIn(entries).values()];
  const own = turns.filter((turn) => turn.agent === agent);
  return [...new Map([...turns, ...own].map((turn) => [turn.task || turn.id, turn])).values()];
}
