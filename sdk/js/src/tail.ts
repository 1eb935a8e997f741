/**
 * Reads a mailbox without a consumer group: returns every message and records nothing at the broker.
 *
 * The tail waits with FETCH. Its reply has the most urgent messages first and can be cut, so it can
 * lack messages with smaller ids. The position moves behind it only if its ids follow the position
 * without a gap, or the broker confirms that none is missing. Otherwise the tail reads
 * with QUERY until it has caught up.
 */

import type { CommandClient } from "./commands.js";
import { UnavailableError } from "./errors.js";
import type { Address, Message } from "./message.js";
import { MESSAGES_MAX, QueryPages } from "./queries.js";
import { Backoff, Closed, Event } from "./retry.js";
import { checkSealOptions } from "./sealing.js";
import type { StartOptions } from "./wire.js";
import { listedTags } from "./wire.js";

const PRIORITIES = ["critical", "urgent", "normal", "low"];
const WAIT_MS = 5000; // one FETCH waits this long for new messages

export interface WatchOptions extends StartOptions {
  /** Each page of stored messages comes in the order of their priorities. */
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
  const tail = new Tail(client, mailAddress, options);
  const rank = ({ priority }: Message) => PRIORITIES.indexOf(priority);
  for (let backoff = new Backoff(); ;) {
    try {
      const messages = await tail.read();
      if (options.urgentFirst) messages.sort((one, other) => rank(one) - rank(other));
      backoff = new Backoff();
      yield* messages;
    } catch (failure) {
      if (!(failure instanceof UnavailableError) || failure instanceof Closed) throw failure;
      client.logger.warn(`cannot read ${mailAddress}: ${failure}; retrying`);
      await new Event().wait(backoff.next());
    }
  }
}

function byId(one: Message, other: Message): number {
  return one.msgId - other.msgId;
}

/** A position in a mailbox. */
class Tail {
  readonly #client: CommandClient;
  readonly #address: Address;
  #start: WatchOptions;
  #pages: QueryPages;
  #isBehind = false; // The last page has ended before the end of the mailbox.

  constructor(client: CommandClient, mailAddress: Address, options: WatchOptions) {
    const { deliver, fromId, fromTime, tags, signal } = options;
    this.#client = client;
    this.#address = mailAddress;
    this.#start = { deliver, fromId, fromTime, signal, tags: listedTags(tags) };
    this.#pages = this.#pagesFromStart();
  }

  /** The next messages in order of their ids. Waits some time for the first one. */
  async read(): Promise<Message[]> {
    if (this.#start.deliver === "latest") {
      // An id, so that the tail misses no message between the first two reads.
      const info = await this.#client.mailboxInfo(this.#address, { signal: this.#start.signal });
      this.#moveTo(info.lastMsgId + 1);
    }
    if (this.#isBehind) return await this.#readPage([]);
    const options = { ...this.#start, numMsgs: MESSAGES_MAX, maxWaitMs: WAIT_MS };
    const { messages, isComplete } = await this.#client.fetchLeased(this.#address, options);
    const fetched = messages.sort(byId);
    const [first, last] = [fetched.at(0), fetched.at(-1)];
    if (!first || !last) return [];
    // A FETCH from beyond the end gets the next new message, as in a recreated mailbox.
    if (first.msgId < this.#pages.fromId) this.#moveTo(first.msgId);
    const hasGaps = last.msgId - this.#pages.fromId + 1 !== fetched.length;
    if (hasGaps && !isComplete) return await this.#readPage(fetched);
    this.#moveTo(last.msgId + 1);
    return fetched;
  }

  /** The next page, with the `fetched` messages that have left it meanwhile. */
  async #readPage(fetched: Message[]): Promise<Message[]> {
    const pages = this.#pages;
    const { messages, next } = await pages.read();
    for (const message of messages) {
      if (message.task) message.task = `${message.mailAddress}/${message.task}`;
    }
    this.#isBehind = next !== undefined;
    const ids = new Set(messages.map(({ msgId }) => msgId));
    messages.push(...fetched.filter(({ msgId }) => msgId < pages.fromId && !ids.has(msgId)));
    this.#moveTo(pages.fromId);
    return messages.sort(byId);
  }

  #moveTo(fromId: number): void {
    this.#start = { ...this.#start, deliver: "from_id", fromId, fromTime: undefined };
    this.#pages = this.#pagesFromStart();
  }

  #pagesFromStart(): QueryPages {
    const { deliver, fromId, fromTime, tags, signal } = this.#start;
    return new QueryPages(this.#client, this.#address, {
      fromId: deliver === "from_id" ? fromId : undefined,
      since: deliver === "from_time" ? fromTime : undefined,
      tags,
      signal,
    });
  }
}
