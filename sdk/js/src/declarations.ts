/** What a registration declares for routing: docs/design/routing.md#declarations. */

import type { AgentMailbox } from "./agent-mailbox.js";
import type { Client } from "./client.js";
import { NotFound } from "./errors.js";
import type { Fields } from "./wire.js";

/** The options `replaces` and `temporary` of one agent. */
export class Declarations {
  constructor(
    private readonly client: Client,
    private replaces: string | undefined,
    private readonly isTemporary: boolean | undefined,
  ) {}

  /** The headers for the REGISTER. */
  async headers(own: AgentMailbox): Promise<Record<string, string>> {
    const headers: Record<string, string> = this.isTemporary ? { "mq9-temporary": "1" } : {};
    if (!this.replaces) return headers;
    const old: Record<string, string> = { name: this.replaces };
    try {
      const found = await this.client.command("AGENT.RESOLVE", [], old);
      old.mailbox = own.withToken(found.mail_address); // It shows that this program is the owner.
    } catch (failure) {
      if (!(failure instanceof NotFound)) throw failure;
    }
    return { ...headers, "mq9-replaces": JSON.stringify(old) };
  }

  /** Warn if the reply does not confirm the replacement. */
  onRegistered(reply: Fields): void {
    if (this.replaces && !reply.replaced)
      this.client.logger.warn(
        `the agent ${this.replaces} is not replaced: an exclusion prevents it`,
      );
    this.replaces = undefined; // A later registration must not undo a rollback.
  }
}
