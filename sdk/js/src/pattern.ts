/** Keeps one consumer, a member, for each mailbox that matches a pattern. */

import type { CommandClient } from "./commands.js";
import type { Consumer } from "./consumer.js";
import { type Mq9Error, UnavailableError } from "./errors.js";
import { Event } from "./retry.js";

const RETRY_MS = 1000;
const MEMBER_ERRORS = ["MAILBOX_NOT_FOUND", "FORBIDDEN"]; // they end only the consumer of one mailbox

export function isPattern(text: string): boolean {
  return text.split(".").some((token) => token === "*" || token === ">");
}

/** @internal */
export class Pattern {
  hasMatched = false;
  readonly #members = new Map<string, Consumer>();
  readonly #isStopping = new Event();
  readonly #matching = new AbortController();
  #failure?: Mq9Error;

  constructor(
    private readonly client: CommandClient,
    private readonly pattern: string,
    private readonly untilEmpty: boolean,
    private readonly newMember: (address: string) => Consumer,
  ) {}

  /** Start and stop members until `drain`. With `untilEmpty`, only the first list counts. */
  async follow(): Promise<void> {
    let pauseMs = await this.#match();
    this.hasMatched = true;
    if (!this.#members.size)
      this.client.logger.warn(`no mailbox that the client may list matches ${this.pattern} yet`);
    while (!this.untilEmpty || this.#members.size) {
      await this.#isStopping.wait(pauseMs);
      if (this.#failure) throw this.#failure;
      if (this.#isStopping.isSet) return;
      if (this.untilEmpty) continue;
      pauseMs = await this.#match().catch((failure) => {
        if (this.#isStopping.isSet || (failure instanceof UnavailableError && !failure.retryable))
          throw failure;
        this.client.logger.warn(
          `cannot list the mailboxes of ${this.pattern}: ${failure}; retrying`,
        );
        return RETRY_MS;
      });
    }
  }

  /** Start no more members, and let them take no more messages. */
  drain(): void {
    this.#isStopping.set();
    this.#matching.abort();
    for (const member of this.#members.values()) void member.drain();
  }

  /** Wait until the members have ended, or stop them at this event. */
  async finish(isCancelled: Event): Promise<void> {
    const members = [...this.#members.values()];
    await Promise.race([
      Promise.allSettled(members.map((member) => member.wait())),
      isCancelled.wait(),
    ]);
    await Promise.all(members.map((member) => member.stop()));
  }

  /** Make the members agree with the list of the broker. Returns the pause until the next list. */
  async #match(): Promise<number> {
    const reply = await this.client.command(
      "MAILBOX.MATCH",
      [],
      { pattern: this.pattern },
      { signal: this.#matching.signal },
    );
    const addresses = new Set<string>(reply.addresses);
    for (const [address, member] of this.#members) if (!addresses.has(address)) void member.stop();
    for (const address of addresses)
      if (!this.#members.has(address) && !this.#isStopping.isSet) void this.#run(address);
    return reply.again_ms;
  }

  async #run(address: string): Promise<void> {
    const member = this.newMember(address);
    this.#members.set(address, member);
    member.start();
    await member.wait().catch((failure) => {
      if (!MEMBER_ERRORS.includes(failure.code)) this.#failure = failure;
    });
    this.#members.delete(address);
  }
}
