/**
 * Live output: how the client sends the parts that a function emits. docs/build/web.md has the rules.
 *
 * The function never waits for its parts. A request costs the broker far more than a part in it, so
 * the first part leaves at once, and those of the next BATCH_MS share one request. The wait ends
 * early for a full request, a restart, a subtask and a flush. Only one request is in flight.
 *
 * Parts are a preview of the result, and must not cost the work. So if the broker rejects parts, or is not available at the end of
 * the attempt, the client drops them and logs a warning.
 */

import type { CommandClient } from "./commands.js";
import { runOutside } from "./context.js";
import { DeliveryLost, RequestError, TaskEnded, UnavailableError } from "./errors.js";
import { forRequest } from "./labels.js";
import type { Lease } from "./leases.js";
import { Closed, Event, TIMER_MAX_MS } from "./retry.js";
import { type Head, newHead, newId, sealedValueBytes, type TaskSeal } from "./sealing.js";
import { parseJson } from "./values.js";

const PART_BYTES_MAX = 64 * 1024; // as JSON; the limit of the broker
const REQUEST_PARTS_MAX = 1000; // the limit of the broker
const REQUEST_BYTES_MAX = 128 * 1024; // of the parts of one request; well below the maximum payload
export const UNSENT_BYTES_MAX = 1024 * 1024; // with more, the client drops the oldest parts
const BATCH_MS = 90; // no part may wait for 100 ms, and timers are a little late

const encoder = new TextEncoder();

interface Unsent {
  json: string;
  label?: string;
  /** The size of the part in a request: a sealed part is larger than its JSON. */
  sizeBytes: number;
}

interface Content {
  parts: unknown[];
  labels?: unknown[];
}

/** Sends the parts of one attempt in their order. */
export class PartSender {
  readonly #unsent = new Map<number, Unsent>(); // by number; unlike an array, it removes its oldest item in constant time
  readonly #idle = new Event(); // no request is in flight, and no part is unsent
  readonly #batchEnded = new Event();
  #batchEndMs = 0; // until this value of `performance.now`, parts wait for others
  #isClosed = false;
  #closing?: AbortController; // from the first request on, because aborting is expensive
  #unsentBytes = 0;
  #number = 1; // of the first unsent part
  #first?: number; // the parts before this number are void
  #isRestartUnsent = false;
  #isFlushing = false;
  #hasWarned = false;

  /** `task` is the id without the address. `lease` returns undefined if the lease has ended. */
  constructor(
    private readonly client: CommandClient,
    private readonly task: string,
    private readonly lease: () => Lease | undefined,
    private readonly seal?: TaskSeal,
    private readonly batches = false,
  ) {
    this.#idle.set();
  }

  /** Send a part, which is the result of `withLabel`. Throws PAYLOAD_TOO_LARGE. */
  add(part: string): void {
    const { json, label } = forRequest(part);
    const sizeBytes = this.#sentBytes(json) + (label ? this.#sentBytes(label) : 0);
    if (sizeBytes > PART_BYTES_MAX) {
      throw new RequestError(
        "PAYLOAD_TOO_LARGE",
        `payload too large: a part has ${sizeBytes} bytes, the limit is ${PART_BYTES_MAX}`,
      );
    }
    if (this.#isClosed) return;
    this.#unsent.set(this.#number + this.#unsent.size, { json, label, sizeBytes });
    this.#unsentBytes += sizeBytes;
    while (this.#unsentBytes > UNSENT_BYTES_MAX) {
      this.#takeOldest();
      this.#warn("the function emits them faster than the broker takes them");
    }
    this.#start();
  }

  #sentBytes(json: string): number {
    const jsonBytes = encoder.encode(json).length;
    return this.seal ? sealedValueBytes(partHead(this.seal), jsonBytes) : jsonBytes;
  }

  /** Make all earlier parts void. */
  restart(): void {
    if (this.#isClosed) return;
    while (this.#unsent.size) this.#takeOldest();
    this.#first = this.#number;
    this.#isRestartUnsent = true;
    this.#start();
  }

  /** A subtask's question goes straight to the readers, and would overtake waiting parts. */
  sendNow(): void {
    if (!this.#unsent.size) return;
    this.#batchEndMs = 0;
    this.#batchEnded.set();
  }

  #start(): void {
    if (!this.#batchLeftMs()) this.#batchEnded.set();
    if (!this.#idle.isSet) return;
    this.#idle.clear();
    void this.#sendAll();
  }

  /** Wait until the broker has all parts, or has not answered within the deadline of a call. `timeoutMs` can be infinite. */
  async flush(timeoutMs: number): Promise<void> {
    this.#isFlushing = true;
    this.#batchEnded.set();
    await this.#idle.wait(Math.max(0, Math.min(timeoutMs, TIMER_MAX_MS)));
    this.#isFlushing = false;
    if (!this.#idle.isSet) this.#warn("the attempt is near its time limit");
  }

  /** The attempt has ended: drop all parts. */
  close(): void {
    this.#unsent.clear();
    this.#isRestartUnsent = false;
    this.#isClosed = true;
    this.#batchEnded.set();
    this.#closing?.abort();
  }

  async #sendAll(): Promise<void> {
    while (this.#unsent.size || this.#isRestartUnsent) {
      if (this.#batchLeftMs()) {
        this.#batchEnded.clear();
        await runOutside(() => this.#batchEnded.wait(this.#batchLeftMs()));
      }
      const numbers = { number: this.#number, first: this.#first };
      this.#isRestartUnsent = false;
      try {
        await this.#send(numbers, await this.#contentOf(this.#takeBatch()));
      } catch (failure) {
        this.#warn(failure); // the next parts may be accepted
      }
    }
    this.#idle.set();
  }

  /** How long the unsent parts still wait for others. */
  #batchLeftMs(): number {
    const hasFullRequest =
      this.#unsent.size >= REQUEST_PARTS_MAX || this.#unsentBytes >= REQUEST_BYTES_MAX;
    const isUrgent = this.#isFlushing || this.#isRestartUnsent || hasFullRequest;
    return isUrgent ? 0 : Math.max(0, this.#batchEndMs - performance.now());
  }

  /** The parts of the next request. */
  #takeBatch(): Unsent[] {
    const parts: Unsent[] = [];
    for (let sizeBytes = 0; this.#unsent.size && parts.length < REQUEST_PARTS_MAX;) {
      sizeBytes += (this.#unsent.get(this.#number) as Unsent).sizeBytes;
      if (sizeBytes > REQUEST_BYTES_MAX) break;
      parts.push(this.#takeOldest());
    }
    // Parts that did not fit have waited already. The part after a restart is a first one.
    const beginsBatch = this.batches && parts.length > 0 && !this.#unsent.size;
    this.#batchEndMs = beginsBatch ? performance.now() + BATCH_MS : 0;
    return parts;
  }

  #takeOldest(): Unsent {
    const part = this.#unsent.get(this.#number) as Unsent;
    this.#unsent.delete(this.#number);
    this.#unsentBytes -= part.sizeBytes;
    this.#number += 1;
    return part;
  }

  async #contentOf(batch: Unsent[]): Promise<Content> {
    const parts = await Promise.all(batch.map(({ json }) => this.#valueOf(json)));
    if (!batch.some(({ label }) => label)) return { parts };
    return {
      parts,
      labels: await Promise.all(batch.map(({ label }) => (label ? this.#valueOf(label) : null))),
    };
  }

  async #valueOf(json: string): Promise<unknown> {
    return this.seal
      ? this.client.sealer.sealValue(this.seal.agent, partHead(this.seal), json)
      : parseJson(json);
  }

  /** Send one request. Repeat it while the function runs and no broker is available: the broker ignores known numbers. */
  async #send(numbers: { number: number; first?: number }, content: Content): Promise<void> {
    if (this.#isClosed) return;
    this.#closing ??= new AbortController();
    const { signal } = this.#closing;
    for (let lease = this.lease(); lease; lease = this.lease()) {
      try {
        await this.client.command(
          "TASK.EMIT",
          [lease.mailAddress, this.task],
          { fence: lease.fence, ...numbers, ...content },
          { signal },
        );
        return;
      } catch (failure) {
        if (
          signal.aborted ||
          failure instanceof Closed ||
          failure instanceof DeliveryLost ||
          failure instanceof TaskEnded
        )
          break;
        if (!(failure instanceof UnavailableError)) throw failure;
        if (!this.#isFlushing) continue;
        this.#warn(failure);
        break;
      }
    }
    this.close();
  }

  #warn(reason: unknown): void {
    if (!this.#hasWarned)
      this.client.logger.warn(`parts of the live output of a task are dropped: ${reason}`);
    this.#hasWarned = true;
  }
}

function partHead({ address, id }: TaskSeal): Head {
  return newHead("part", address, newId(), id);
}
