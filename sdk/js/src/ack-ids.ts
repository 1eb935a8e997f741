/**
 * The idempotency keys of ACKs with a fencing token.
 *
 * An ACK ends its lease. So the token alone cannot tell the broker whether a repeated ACK has ended the lease itself, or another
 * worker has got the messages. With the id of the first attempt, the reply is a success in the first case, and DELIVERY_LOST in the
 * second one. An ACK keeps its id until it has a final reply, also if the program repeats the call after a timeout.
 */

import { RequestError } from "./errors.js";
import type { IdSource } from "./wire.js";

const UNANSWERED_MAX = 4096; // bounds the memory for calls that the program does not repeat

const decoder = new TextDecoder();

/** The ids of the ACKs of one client that have no final reply. */
export class AckIds {
  readonly #unanswered = new Map<string, string>(); // by the body of the request, the oldest first

  constructor(private readonly ids: IdSource) {}

  /** Call `send` with the headers for this request. */
  async withId(
    body: Uint8Array,
    send: (headers: Record<string, string>) => Promise<unknown>,
  ): Promise<void> {
    const key = decoder.decode(body);
    const id = this.#unanswered.get(key) ?? this.ids.next();
    this.#unanswered.set(key, id);
    if (this.#unanswered.size > UNANSWERED_MAX)
      this.#unanswered.delete(this.#unanswered.keys().next().value as string);
    try {
      await send({ "mq9-msg-id": id });
    } catch (failure) {
      if (failure instanceof RequestError) this.#unanswered.delete(key);
      throw failure;
    }
    this.#unanswered.delete(key);
  }
}
