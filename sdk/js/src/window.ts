/**
 * The window of a consumer: a FETCH that stays open, so that each message arrives at once and needs no request of its own.
 *
 * A window saves requests while messages arrive one by one. For many messages at once, ordinary FETCHes are cheaper, because one
 * reply contains all of them. So a consumer alternates:
 *
 *     a FETCH has found the last messages    a window opens
 *     it is full, and the workers are fast   it grows, up to BEYOND_WORKERS more than there are workers
 *         and it cannot grow                 it closes, and the consumer fetches the rest in batches
 *     many messages arrive together          it closes too
 *     the workers have become slow           it shrinks: other members of the group can have the messages
 *
 * A consumer whose messages must not arrive unasked has a window only while it is idle.
 */

import type { CommandClient, FetchOptions } from "./commands.js";
import type { OpenRequest } from "./connection.js";
import { Mq9Error } from "./errors.js";
import type { Reply } from "./frames.js";
import type { InflightMessages } from "./inflight.js";
import type { Message } from "./message.js";
import { Event, ResponseLost } from "./retry.js";
import { fetchBody, replyFields, streamedMessage } from "./wire.js";

export const FETCH_MESSAGES_MAX = 1000;
const BEYOND_WORKERS = 16; // messages that the window holds while all workers are busy, so that they never wait for the network
const CLOSE_TIMEOUT_MS = 2000;
const END = "NATS/1.0 204";

/** Gets a message. `outcome` is the subject that acknowledges it. */
type Take = (message: Message, outcome: string) => void;

/** One window, from its first request to its end. */
export class Window {
  /** The connection broke, perhaps while a message was on its way. */
  isLost = false;
  /** `close` has returned. Messages can still arrive from a cluster, or from a broker that is very slow. */
  isClosed = false;
  readonly #request: OpenRequest;
  readonly #sizeMax: number;
  readonly #changed = new Event();
  readonly #ended = new Event();
  readonly #replies: (Reply | Mq9Error)[] = [];
  #reading = Promise.resolve(); // opening a sealed message takes time, and the order must stay
  #size = 0;
  #isBlocked = false;
  #isFull = false; // at some time since the last change of the size
  #fence = "";
  #sameFence = 0; // the latest messages with this fencing token: they have waited together in the mailbox

  constructor(
    private readonly client: CommandClient,
    private readonly mailAddress: string,
    private readonly options: FetchOptions & { hasMailboxLease: boolean },
    private readonly inflight: InflightMessages,
    private readonly isWanted: () => boolean,
    private readonly take: Take,
  ) {
    this.#sizeMax = Math.min(inflight.workers + BEYOND_WORKERS, FETCH_MESSAGES_MAX);
    this.#request = client.openFetch(mailAddress, (reply) => {
      if (this.#replies.push(reply) === 1) this.#reading = this.#reading.then(() => this.#read());
    });
  }

  /** Open the window, or change its size. Returns false if the consumer must close it. */
  fit(): boolean {
    const size = this.#wantedSize();
    if (size <= 0) return false;
    if (size !== this.#size) this.#resize(size);
    return true;
  }

  #wantedSize(): number {
    const { window: soon, workers } = this.inflight;
    const size = this.#size;
    if (this.#ended.isSet || this.#isBlocked || !this.isWanted()) return 0;
    if (this.#isFull && size === this.#sizeMax && soon > size) return 0;
    const capacity = Math.min(soon, this.#sizeMax);
    if (!size || 2 * soon < size) return capacity - this.inflight.outside(this);
    const least = size < workers ? size + 1 : Math.min(2 * size, this.#sizeMax); // a smaller step is not worth a request
    if (!this.#isFull || capacity < least) return size;
    const larger = capacity - this.inflight.outside(this);
    return larger >= least ? larger : size;
  }

  #resize(size: number): void {
    this.#size = size;
    this.#isFull = false;
    this.#request.send(
      fetchBody({ ...this.options, numMsgs: size || 1 }, size, this.options.hasMailboxLease),
    );
  }

  /** The messages in flight have changed. If the window needs another size, end `wait`. */
  check(): void {
    if (this.#wantedSize() !== this.#size) this.wake();
  }

  /** The consumer has dropped a message, which would keep its place in this window until its lease ends. */
  onDropped(): void {
    this.#isBlocked = true;
    this.wake();
  }

  /** End `wait`. */
  wake(): void {
    this.#changed.set();
  }

  /** Wait until the window may need another size or has ended, or `timeoutMs` has passed. */
  async wait(timeoutMs?: number): Promise<void> {
    await this.#changed.wait(timeoutMs);
    this.#changed.clear();
  }

  /** Get no more messages. All that were on their way have arrived when this method returns. */
  async close(): Promise<void> {
    // Also after the last reply, because a request that was on its way may have opened the window again.
    if (this.#size) {
      this.#resize(0);
      await this.#ended.wait(CLOSE_TIMEOUT_MS);
    }
    this.isClosed = true;
    this.#end();
  }

  #end(): void {
    if (this.#ended.isSet) return;
    this.#request.end();
    this.#ended.set();
    this.wake();
  }

  async #read(): Promise<void> {
    for (const reply of this.#replies.splice(0)) {
      try {
        if (reply instanceof Mq9Error) throw reply;
        if (reply.replyTo) await this.#onMessage(reply);
        else this.#onLastReply(reply);
      } catch (failure) {
        // The next FETCH gets the same error, unless it concerns only the window.
        this.isLost ||= failure instanceof ResponseLost;
        this.#end();
      }
    }
  }

  async #onMessage({ headers, data, replyTo }: Reply): Promise<void> {
    const message = streamedMessage(headers, data);
    await this.client.received([message], this.mailAddress, true);
    this.#sameFence = message.fence === this.#fence ? this.#sameFence + 1 : 1;
    this.#fence = message.fence;
    this.take(message, replyTo);
    // Fast workers finish the first messages of a full window before the last ones arrive.
    this.#isFull ||=
      this.inflight.unfinishedCount >= this.#size || 2 * this.#sameFence > this.#size;
    this.check();
  }

  #onLastReply({ headers, data }: Reply): void {
    if (!headers.startsWith(END)) replyFields(data); // throws the error of the reply
    this.#end();
  }
}
