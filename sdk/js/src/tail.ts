/**
 * Reads a mailbox without a consumer group: returns every message and records nothing at the broker.
 *
 * A FETCH without a group returns the messages from a position on, the most urgent first, limited in number and size. A reply
 * clearly below the limits contains all messages, and the position can move behind them. A reply near the limits may lack less
 * urgent messages with smaller ids. Then the tail reads with QUERY, which returns messages in order of their ids.
 */

import type { CommandClient } from "./commands.js";
import { UnavailableError } from "./errors.js";
import type { Address, Message } from "./message.js";
import { Backoff, Closed, Event } from "./retry.js";
import { checkSealOptions } from "./sealing.js";
import type { StartOptions } from "./wire.js";

const MESSAGES_MAX = 1000; // of one reply
const COMPLETE_BELOW_BYTES = 2 << 20; // the size limit did not cut a reply that is smaller than this
const WAIT_MS = 5000; // one FETCH waits this long for new messages

export interface WatchOptions extends StartOptions {
  /** The messages that are already stored come in the order of their priorities. */
  urgentFirst?: boolean;
  /** Ends the loop with the reason of the signal. */
  signal?: AbortSignal;
}

/** All messages from the start position on, and then new ones as they arrive. */
export async function* watch(
  client: CommandClient,
  mailAddress: Address,
  options: WatchOptions,
): AsyncGenerator<Message, void, void> {
  checkSealOptions(options);
  const { urgentFirst, signal, tags } = options;
  let start: StartOptions = {
    deliver: options.deliver,
    fromId: options.fromId,
    fromTime: options.fromTime,
  };
  let last: Message | undefined; // the message with the highest id
  for (let backoff = new Backoff(); ; ) {
    try {
      if (start.deliver === "latest") {
        // An id, so that the tail misses no message between the first two reads.
        start = {
          deliver: "from_id",
          fromId: (await client.mailboxInfo(mailAddress, { signal })).lastMsgId + 1,
        };
      }
      const fetched = { ...start, tags, signal, numMsgs: MESSAGES_MAX, maxWaitMs: WAIT_MS };
      let { messages, sizeBytes } = await client.fetchLeased(mailAddress, fetched);
      if (messages.length >= MESSAGES_MAX || sizeBytes >= COMPLETE_BELOW_BYTES) {
        const since = last?.createTimeMs ?? start.fromTime;
        const page = await client.query(mailAddress, { since, tags, signal, limit: MESSAGES_MAX });
        const following = page.filter((message) => message.msgId >= (start.fromId ?? 0));
        if (following.length) messages = following;
      }
      if (!urgentFirst) messages.sort((one, other) => one.msgId - other.msgId);
      for (const message of messages) {
        if (!last || message.msgId > last.msgId) last = message;
      }
      if (last) start = { deliver: "from_id", fromId: last.msgId + 1 };
      backoff = new Backoff();
      yield* messages;
    } catch (failure) {
      if (!(failure instanceof UnavailableError) || failure instanceof Closed) throw failure;
      client.logger.warn(`cannot read ${mailAddress}: ${failure}; retrying`);
      await new Event().wait(backoff.next());
    }
  }
}
