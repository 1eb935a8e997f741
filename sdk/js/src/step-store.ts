/** Reads and stores the rows of a task: large values are objects, and those of a sealed task are sealed for this agent. */

import { notSealed, payloadTooLarge } from "./errors.js";
import { newRow, type Row } from "./replay/journal.js";
import { newHead, newId } from "./sealing.js";
import type { SendItems } from "./sends.js";
import type { TaskLink } from "./task-link.js";
import { discardIncompleteOrder, restoreMarkers } from "./unordered-journal.js";
import { type ModelCall, usageFields } from "./usage.js";
import { isEqual, Json, storedJson } from "./values.js";
import type { Fields } from "./wire.js";

export const INLINE_BYTES_MAX = 128 * 1024; // each later run loads all rows, and a larger value only if it needs it

/** What the broker gets together with a row. */
export interface RowExtras {
  sends?: SendItems;
  durationMs?: number;
  modelCalls?: ModelCall[];
  delayMs?: number;
  atMs?: number;
}

export interface NewRow {
  row: Row;
  extras: RowExtras;
}

/** The rows of the task `name`, which is in the mailbox of `link`. */
export class StepStore {
  /** How often a retry has dropped rows. */
  round = 0;
  /** The rows can have an answer for another input. */
  hasCorrectedInput = false;
  /** The number of the last row before the latest corrected input. */
  correctedAt = 0;
  /** The number of the last row before the latest retry. */
  retriedAt = 0;
  /** The rows that the broker has, in their order. */
  rows: Row[] = [];
  /** Whether this run has loaded or stored rows, and so knows the time of the broker. */
  hasJournal = false;
  #offsetMs = Date.now() - performance.now();

  /** `isEarlierTask`: its sealed rows belong to another first message of the same caller. */
  constructor(
    private readonly link: TaskLink,
    readonly name: string,
    private readonly isEarlierTask = false,
  ) {}

  /** The time of the broker. */
  nowMs(): number {
    return Math.round(performance.now() + this.#offsetMs);
  }

  /** A reply contains the time of the broker. */
  onReply(reply: Fields): void {
    this.#offsetMs = reply.now_ms - performance.now();
    this.link.isDeliveryPaused = Boolean(reply.delivery_paused);
  }

  /** All rows, in their order. */
  async load(): Promise<Row[]> {
    const rows: Row[] = [];
    let reply: Fields = {};
    do {
      const fields = { after: reply.next, values: true, repairs: this.#needsRepairs };
      reply = await this.link.read("TASK.STEPS", this.name, fields);
      for (const item of reply.steps ?? []) rows.push(...this.#trusted(rowFrom(item)));
    } while (reply.next);
    this.round = reply.round ?? 0;
    this.retriedAt = reply.retried_at ?? 0;
    this.hasCorrectedInput = Boolean(reply.corrected);
    this.correctedAt = reply.corrected_at ?? 0;
    this.hasJournal = true;
    this.rows = rows;
    this.onReply(reply);
    // The broker must not be able to change the order.
    if (this.link.seal && !this.isEarlierTask)
      for (const row of rows) if (row.order) row.plain = await this.value(row);
    discardIncompleteOrder(rows);
    restoreMarkers(rows);
    return rows;
  }

  /** The broker hides the `repair` rows of a sealed task from workers that do not know them. */
  get #needsRepairs(): true | undefined {
    return this.link.seal && true;
  }

  /** The broker writes `repair` rows, and must not give a sealed call the outcome of another. */
  #trusted(row: Row): Row[] {
    const { kind, name, key, number } = row;
    if (kind !== "repair" || !this.link.seal) return [row];
    return name === "run" ? [newRow(kind, { name, key }, { number })] : [];
  }

  /** Whether the broker has the rows that this run knows, and no retry has happened. */
  async isCurrent(link: TaskLink): Promise<boolean> {
    const reply = await link.read("TASK.STEPS", this.name, {
      after: this.rows.at(-1)?.number,
      limit: 1,
      repairs: this.#needsRepairs,
    });
    this.onReply(reply);
    return (
      reply.count === this.rows.length &&
      (reply.round ?? 0) === this.round &&
      (reply.retried_at ?? 0) === this.retriedAt
    );
  }

  /** The broker has appended these rows with a wait. */
  onAppended(rows: Row[]): void {
    for (const row of rows)
      this.rows.push(Object.assign(row, { number: (this.rows.at(-1)?.number ?? 0) + 1 }));
  }

  /** The value of a row. Throws NOT_SEALED if this agent has not sealed it for this row. */
  async value(row: Row): Promise<Fields> {
    const { seal, client } = this.link;
    if (row.plain) return row.plain;
    const stored = row.isObject ? await this.link.downloadJson(row.value) : row.value;
    if (!seal || row.isOwn) return stored ?? {};
    const owner = { ...seal, id: this.isEarlierTask ? "" : seal.id, agent: client.sealer.ownName };
    const { value, head } = await client.sealer.openValue(stored, "step", owner);
    const content = value as Fields;
    const isForRow = head.caller === seal.agent && isEqual(content.row, signedFields(row));
    const hasOwnOrder = !row.order || isEqual(content.order, row.order);
    if (!isForRow || !hasOwnOrder) throw notSealed("the value belongs to another step");
    return content;
  }

  /** Store rows in one commit with their `sends`. Sets their `number` and `dueMs`. */
  async add(rows: NewRow[]): Promise<void> {
    const { link } = this;
    const steps: Fields[] = [];
    let headers: Record<string, string> | undefined;
    for (const { row, extras } of rows) {
      const { durationMs, modelCalls, delayMs, atMs } = extras;
      const item: Fields = {
        ...(await this.item(row)),
        duration_ms: durationMs,
        delay_ms: delayMs,
        at_ms: atMs,
      };
      if (modelCalls?.length)
        Object.assign(item, usageFields(modelCalls, { isSealed: Boolean(link.seal) }));
      const json = new TextEncoder().encode(item.value?.text);
      if (json.length > Math.min(INLINE_BYTES_MAX, link.client.objects.payloadMax() / 2)) {
        if (rows.length > 1) throw payloadTooLarge("a row with an object needs its own request");
        [item.value, headers] = await link.uploadJson(json);
      }
      steps.push(item);
    }
    const sends = rows.flatMap(({ extras }) => extras.sends ?? []);
    const reply = await link.sendUpdate(
      { steps, sends: sends.length ? await Promise.all(sends) : undefined },
      headers,
    );
    this.hasJournal = true;
    this.onReply(reply);
    for (const [index, { row, extras }] of rows.entries()) {
      row.number = reply.last_step - rows.length + 1 + index;
      row.dueMs = extras.delayMs === undefined ? (extras.atMs ?? 0) : reply.now_ms + extras.delayMs;
      this.rows.push(row);
    }
  }

  /** A row as an element of `steps`. */
  async item(row: Row): Promise<Fields> {
    const { seal, client } = this.link;
    const { kind, name, key, place, ref, error, order } = row;
    let value: object | undefined = row.value;
    if (seal) {
      const head = { ...newHead("step", seal.address, newId(), seal.id), caller: seal.agent };
      const content = storedJson({ ...value, row: signedFields(row), order }, "step");
      value = await client.sealer.sealValue(client.sealer.ownName, head, content);
    }
    const json = value && new Json(storedJson(value, "step"));
    return {
      kind,
      name,
      key,
      place: place || undefined,
      ref: ref || undefined,
      error: error || undefined,
      order,
      value: json,
    };
  }
}

function rowFrom(item: Fields): Row {
  const {
    kind,
    name,
    key = "",
    place = 0,
    ref = 0,
    value,
    error,
    number,
    due_ms: dueMs = 0,
    object: isObject,
  } = item;
  return {
    kind,
    name,
    key,
    place,
    ref,
    value,
    error,
    number,
    dueMs,
    isObject,
    timeMs: item.time_ms,
    attempt: item.attempt,
    round: item.round,
    order: item.order,
  };
}

function signedFields({ kind, name, key, place, ref }: Row): unknown[] {
  return [kind, name, key, place, ref];
}
