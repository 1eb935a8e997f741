/** Remembers the owner tokens of the agents that this program runs, and forgets agents that have ended (docs/design/routing.md). */

import { ADDRESS_BYTES_MAX, hashedAddress, ownerToken } from "./agent-names.js";
import { publicAddress } from "./message.js";

const ENDED_AGENTS_MAX = 1024;

/** The mailbox for the messages that an agent could not process. A private one has the same owner token. */
export function deadLetterAddress(address: string): string {
  const target = publicAddress(address);
  const dead = `${target}.dead`;
  return (
    (dead.length > ADDRESS_BYTES_MAX ? `${hashedAddress(target)}.dead` : dead) +
    address.slice(target.length)
  );
}

/** The complete addresses that the agent key gives for a public one. Dead letters have the token of their source. */
export function derivedAddresses(key: string, address: string): string[] {
  const sources = key ? new Set([address, address.replace(/\.dead$/, "")]) : [];
  return [...sources].map((source) => `${address}~${ownerToken(key, source)}`);
}

function isDerivable(key: string, complete: string): boolean {
  const address = publicAddress(complete);
  return address === complete || derivedAddresses(key, address).includes(complete);
}

interface OwnAgent {
  readonly id: string;
  readonly name: string;
  readonly addresses: [mailbox: string, deadLetters: string]; // complete
  instances: number; // that run
  needsToken: boolean; // its mailbox may exist, and the agent key does not give the token
}

interface OwnMailbox {
  complete: string;
  readonly agents: Map<string, OwnAgent>; // by id; empty if only the agent key has opened it
}

/**
 * The complete addresses of the agents that this program runs on one broker or cluster. So the program can use the public ones,
 * which it also finds in the registry, with each of its clients.
 */
export class OwnAgents {
  static readonly #all = new Map<string, OwnAgents>(); // by the servers
  readonly #mailboxes = new Map<string, OwnMailbox>(); // by public address
  readonly #names = new Map<string, OwnAgent>();
  readonly #ended = new Set<OwnAgent>(); // those that may be forgotten, the oldest first
  hasForgotten = false;

  constructor(private readonly endedMax = ENDED_AGENTS_MAX) {}

  static of(servers: string): OwnAgents {
    const agents = OwnAgents.#all.get(servers) ?? new OwnAgents();
    OwnAgents.#all.set(servers, agents);
    return agents;
  }

  /** Count an instance of an agent. Call the result once, when it ends. `key` is the agent key of the user. */
  add(name: string, address: string, key: string): () => void {
    const id = `${address} ${name}`;
    const agent: OwnAgent = this.#mailboxes.get(publicAddress(address))?.agents.get(id) ?? {
      id,
      name,
      addresses: [address, deadLetterAddress(address)],
      instances: 0,
      needsToken: false,
    };
    agent.instances++;
    agent.needsToken = !agent.addresses.every((each) => isDerivable(key, each));
    this.#ended.delete(agent);
    this.#names.set(name, agent);
    for (const each of agent.addresses) this.open(each).agents.set(id, agent);
    return () => {
      agent.instances--;
      this.#retireIfUnused(agent);
    };
  }

  /** This program can read the mailbox at this complete address. */
  open(complete: string): OwnMailbox {
    const address = publicAddress(complete);
    const mailbox = { complete, agents: this.#mailboxes.get(address)?.agents ?? new Map() };
    this.#mailboxes.set(address, mailbox);
    return mailbox;
  }

  /** The owner token of this mailbox is of no more use, unless an agent still runs there. */
  onMailboxRemoved(mailAddress: string): void {
    const address = publicAddress(mailAddress);
    const agents = [...(this.#mailboxes.get(address)?.agents.values() ?? [])];
    if (!agents.length) this.#mailboxes.delete(address);
    for (const agent of agents) {
      if (!agent.needsToken || publicAddress(agent.addresses[0]) !== address) continue;
      agent.needsToken = false;
      this.#retireIfUnused(agent);
    }
  }

  #retireIfUnused(agent: OwnAgent): void {
    if (agent.instances || agent.needsToken) return;
    this.#ended.add(agent);
    const [oldest] = this.#ended;
    if (oldest && this.#ended.size > this.endedMax) this.#forget(oldest);
  }

  #forget(agent: OwnAgent): void {
    this.hasForgotten = true;
    this.#ended.delete(agent);
    if (this.#names.get(agent.name) === agent) this.#names.delete(agent.name);
    for (const address of agent.addresses.map((each) => publicAddress(each))) {
      const agents = this.#mailboxes.get(address)?.agents;
      agents?.delete(agent.id);
      if (!agents?.size) this.#mailboxes.delete(address);
    }
  }

  complete(address: string): string {
    return this.#mailboxes.get(address)?.complete ?? address;
  }

  has(address: string): boolean {
    return this.#mailboxes.has(address);
  }

  /** The public address for an address, or for the name of one of these agents. */
  addressFor(text: string): string {
    return publicAddress(this.#names.get(text)?.addresses[0] ?? text);
  }

  /** The body of a command about an agent, with the complete address if this program runs the agent. */
  withOwner(fields: { name?: string; mailbox?: unknown }): object {
    const mailbox = fields.mailbox
      ? String(fields.mailbox)
      : this.#names.get(fields.name ?? "")?.addresses[0];
    return mailbox ? { ...fields, mailbox: this.complete(mailbox) } : fields;
  }
}
