/** Watches the registry and the public directory. docs/design/watching.md has the protocol. */

import type { CommandClient } from "./commands.js";
import type { Agents } from "./message.js";
import { followRequest } from "./task.js";
import type { Fields } from "./wire.js";

const WAIT_MS = 5000; // one request waits this long for a change

export interface RegistryWatchOptions {
  /** Only names or addresses that begin with this text. */
  prefix?: string;
  /** Ends the loop with the reason of the signal. */
  signal?: AbortSignal;
}

/** New or changed agents or mailboxes, and the names of removed ones. */
export interface WatchUpdate<Member> {
  /**
   * Whether the update is a snapshot. If so, `changed` has all members and replaces what the
   * program knows. The first update is one, and another can follow at any time.
   */
  isSnapshot: boolean;
  changed: Member[];
  removed: string[];
}

/** An agent as `agentDiscover` returns it. */
export type RegisteredAgent = Agents["agents"][number];

/** A mailbox in the public directory. */
export interface PublicMailbox {
  mailAddress: string;
  desc: string;
  /** The lifetime of the mailbox; 0 means unlimited. */
  ttlMs: number;
}

/** What a watch reads: its command, and the members in a reply. */
interface Listing<Member> {
  command: string;
  membersIn(reply: Fields): Member[];
}

export const AGENTS: Listing<RegisteredAgent> = {
  command: "AGENT.WATCH",
  membersIn: (reply) => reply.agents,
};

export const PUBLIC_MAILBOXES: Listing<PublicMailbox> = {
  command: "MAILBOX.WATCH",
  membersIn: (reply) =>
    reply.mailboxes.map((item: Fields) => ({
      mailAddress: item.mail_address,
      desc: item.desc ?? "",
      ttlMs: (item.ttl ?? 0) * 1000,
    })),
};

/** A snapshot, and then the changes. All pages of a snapshot are one update. */
export async function* watchUpdates<Member>(
  client: CommandClient,
  { command, membersIn }: Listing<Member>,
  { prefix, signal }: RegistryWatchOptions,
): AsyncGenerator<WatchUpdate<Member>, void, void> {
  const fields: Fields = { max_wait_ms: WAIT_MS, prefix: prefix || undefined };
  const request = () => client.command(command, [], fields, { signal, waitMs: WAIT_MS });
  let isSnapshot = false;
  let changed: Member[] = [];
  for (;;) {
    const reply = await followRequest(client, command, Number.POSITIVE_INFINITY, request);
    fields.after = reply.cursor;
    if (reply.snapshot) {
      isSnapshot = true;
      changed = []; // drops the pages of an unfinished snapshot
    }
    changed.push(...membersIn(reply));
    if (reply.more) continue;
    const { removed } = reply;
    if (isSnapshot || changed.length || removed.length) yield { isSnapshot, changed, removed };
    isSnapshot = false;
    changed = [];
  }
}
