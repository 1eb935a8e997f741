/** Stores the rows of a run in their order: one request is in flight, with all rows that have collected. */

import { RequestError } from "./errors.js";
import { newRow, type Row } from "./replay/journal.js";
import type { NewRow, RowExtras, StepStore } from "./step-store.js";
import type { Fields } from "./wire.js";

const ROWS_MAX = 100; // of a request
const EVENTS_MAX = 100; // of a row

interface Write extends NewRow {
  resolve(): void;
  reject(failure: unknown): void;
}

export class JournalWriter {
  readonly #queue: Write[] = [];
  #tail: Promise<unknown> = Promise.resolve();
  #orphans: Fields[] = []; // the events of rejected rows

  constructor(private readonly store: StepStore) {}

  /** Sets `number` and `dueMs` of the row. */
  async write(row: Row, extras: RowExtras = {}): Promise<void> {
    const writes: Promise<void>[] = [];
    const events = row.order ?? [];
    // The last two can belong to the row itself.
    while (events.length > EVENTS_MAX)
      writes.push(this.#add(newRow("calls", {}, { order: events.splice(0, EVENTS_MAX - 2) }), {}));
    await Promise.all([...writes, this.#add(row, extras)]);
  }

  /** Send a request after the rows so far. */
  inOrder<T>(request: () => Promise<T>): Promise<T> {
    const result = this.#tail.then(request);
    this.#tail = result.catch(() => {}); // its caller gets the error
    return result;
  }

  #add(row: Row, extras: RowExtras): Promise<void> {
    return new Promise((resolve, reject) => {
      this.#queue.push({ row, extras, resolve, reject });
      void this.inOrder(() => this.#send(this.#queue.splice(0, ROWS_MAX)));
    });
  }

  async #send(writes: Write[]): Promise<void> {
    const [first] = writes;
    if (first && this.#orphans.length)
      first.row.order = [...this.#orphans.splice(0), ...(first.row.order ?? [])];
    try {
      if (first) await this.store.add(writes);
      for (const { resolve } of writes) resolve();
    } catch (failure) {
      if (writes.length > 1 && failure instanceof RequestError) {
        for (const each of writes) await this.#send([each]); // the error may concern one row, or their total size
      } else {
        for (const each of writes) this.#onRejected(each, failure);
      }
    }
  }

  #onRejected({ row, reject }: Write, failure: unknown): void {
    const events = row.order ?? [];
    const own = events.findLastIndex((event) => event.is === "row");
    this.#orphans.push(...(own < 0 ? events : events.slice(0, own)));
    reject(failure);
  }
}
