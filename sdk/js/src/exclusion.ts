/** Takes an agent out of routing and discovery, or puts it back. */

import type { CommandClient } from "./commands.js";
import { Forbidden, NotFound, RateLimited } from "./errors.js";
import type { CallOptions } from "./retry.js";
import type { Fields } from "./wire.js";

/** The options of `Client.agentExclude`. */
export interface ExcludeOptions extends CallOptions {
  /** The agent that gets the routed requests and waiting tasks, whatever its card says. */
  successor?: string;
}

interface Exclusion {
  name: string;
  exclusion: "excluded" | "replaced" | "revoked" | "none";
  successor?: string;
}

export async function setExclusion(
  client: CommandClient,
  fields: Exclusion,
  options: CallOptions,
): Promise<Fields> {
  const send = (mailbox?: string) =>
    client.command(
      "AGENT.EXCLUDE",
      [],
      client.ownAgents.withOwner({ ...fields, mailbox }),
      options,
    );
  try {
    return await send();
  } catch (refusal) {
    if (!(refusal instanceof Forbidden) || refusal instanceof RateLimited) throw refusal;
    // Without access control, the agent key of this user may show that it owns the agent.
    const { mailAddress } = await client.mailboxInfo(fields.name, options).catch((failure) => {
      throw failure instanceof Forbidden || failure instanceof NotFound ? refusal : failure;
    });
    return send(mailAddress);
  }
}
