/** A Capability in requests and in the history of a task, and the decisions of the broker. No IO. */

import { invalidRequest } from "./errors.js";
import { hash } from "./history.js";
import { type Address, Capability, publicAddress } from "./message.js";
import { candidatesIn, type Fields, type SendOptions } from "./wire.js";

export const CAPABILITY = "mq9-capability";
export const ROUTE_ID = "mq9-route-id";
const NAME_BYTES_MAX = 128; // of a description in the name of a row

/** The agent that the broker has chosen for a capability, and why. */
export interface Routing {
  capability: string;
  minConfidence: number;
  agent: string;
  mailAddress: string;
  confidence: number;
  /** Why the agent was chosen, for example `best_fit`, `least_backlog` or `conversation`. */
  reason: string;
  /** The chosen agent, and then the nearest ones. */
  candidates: RoutingCandidate[];
}

/** An agent that the broker has considered. */
export interface RoutingCandidate {
  agent: string;
  mailAddress: string;
  confidence: number;
  /** `chosen`, or why not: for example `below_threshold`, `offline` or `full`. */
  verdict: string;
  backlog?: number;
}

export function routingFrom(fields: Fields): Routing {
  const {
    capability,
    min_confidence: minConfidence,
    agent,
    mail_address: mailAddress,
    confidence,
    reason,
  } = fields;
  return {
    capability,
    minConfidence,
    agent,
    mailAddress,
    confidence,
    reason,
    candidates: candidatesIn(fields),
  };
}

/** The inverse of `candidatesIn`. */
export function candidateFields(candidates: RoutingCandidate[] = []): Fields {
  return {
    candidates: candidates.map(({ mailAddress, ...others }) => ({
      ...others,
      mail_address: mailAddress,
    })),
  };
}

/** The headers that replace the address; none for an address. Throws INVALID_REQUEST. */
export function capabilityHeaders(
  to: Address | Capability,
  { sealFor }: SendOptions,
): Record<string, string> {
  if (!(to instanceof Capability)) return {};
  if (sealFor !== undefined && sealFor !== null)
    throw invalidRequest("`sealFor` and `Capability` exclude each other");
  const filter = JSON.stringify(filterOf(to));
  return { [CAPABILITY]: wordsOf(to), ...(filter !== "{}" && { "mq9-agent-filter": filter }) };
}

/** An address or a capability as rows and keys name it: short, and without a secret. */
export function recipientName(to: Address | Capability): string {
  if (!(to instanceof Capability)) return publicAddress(String(to));
  const words = wordsOf(to);
  return new TextEncoder().encode(words).length <= NAME_BYTES_MAX
    ? words
    : hash(words).slice(0, 32);
}

/** What distinguishes capabilities with the same description, because it selects other agents. Usually empty. */
export function selectionOf(to: Address | Capability): string {
  if (!(to instanceof Capability)) return "";
  const { tags, owner, verified } = filterOf(to);
  return tags || owner || verified ? JSON.stringify([tags?.sort() ?? [], owner, verified]) : "";
}

function wordsOf({ description }: Capability): string {
  return description.trim().replace(/\s+/g, " ");
}

/** The filter, with only what the program has set. */
function filterOf({ filter }: Capability) {
  const minConfidence = filter.minConfidence ?? undefined;
  if (
    minConfidence !== undefined &&
    !(typeof minConfidence === "number" && minConfidence >= 0 && minConfidence <= 1)
  ) {
    throw invalidRequest(`\`minConfidence\` must be a number from 0 to 1; it is ${minConfidence}`);
  }
  const tags = typeof filter.tags === "string" ? [filter.tags] : [...(filter.tags ?? [])];
  return {
    owner: filter.owner || undefined,
    verified: filter.verified || undefined,
    tags: tags.length ? tags : undefined,
    wait_for_offline: filter.waitForOffline || undefined,
    min_confidence: minConfidence,
  };
}
