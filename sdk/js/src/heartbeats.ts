/** Keeps all agents of a client online with one timer and one KEEPALIVE. docs/design/liveness.md has the protocol. */

import type { Agent } from "./agent.js";
import type { CommandClient } from "./commands.js";
import type { Consumer } from "./consumer.js";
import { randomHex } from "./wire.js";

export const HEARTBEAT_MS = 10_000;
const CHECK_MS = 1000; // a heartbeat follows this long after a reconnect
const REPORTS_AT_ONCE = 32; // enough to share commits and writes

/** The lease of one client. @internal */
export class Heartbeats {
  leaseId = randomHex(16);
  /** The agents that run. */
  readonly agents = new Set<Agent>();
  readonly #reporting = new Set<Agent>(); // their REPORT is in the queue, or in progress
  readonly #queue: Agent[] = [];
  readonly #workers = new Map<string, number>(); // how many run, by public address
  readonly #unserved = new Set<string>(); // own mailboxes whose last worker has ended with an error
  #senders = 0;
  #timer?: ReturnType<typeof setInterval>;

  constructor(private readonly client: CommandClient) {}

  add(agent: Agent): void {
    if (!this.agents.size) this.#start();
    this.#unserved.delete(agent.address);
    this.agents.add(agent);
  }

  remove(agent: Agent): void {
    this.agents.delete(agent);
    if (!this.agents.size) clearInterval(this.#timer);
  }

  /** The lease may hold an instance that does not run. It lapses, and the others move with the next heartbeat. */
  replaceLease(): void {
    this.leaseId = randomHex(16);
  }

  /** Count a worker until it ends. Its error does not end the program, so its agent continues. */
  async countWorker(worker: Consumer): Promise<void> {
    const address = this.client.ownAgents.addressFor(worker.mailAddress);
    this.#workers.set(address, (this.#workers.get(address) ?? 0) + 1);
    this.#unserved.delete(address);
    const failure = await worker.outcome();
    const others = (this.#workers.get(address) ?? 1) - 1;
    if (others) {
      this.#workers.set(address, others);
      return;
    }
    this.#workers.delete(address);
    if (!failure || !this.client.ownAgents.has(address)) return;
    this.#unserved.add(address);
    const running = new Set([...this.agents].map((agent) => agent.address));
    for (const each of this.#unserved) if (!running.has(each)) this.#unserved.delete(each);
  }

  /** Whether the agent must report that it is unavailable. */
  hasLostWorkers(agent: Agent): boolean {
    return this.#unserved.has(agent.address);
  }

  #start(): void {
    let generation = this.client.generation;
    let sentMs = performance.now();
    this.#timer = setInterval(() => {
      if (performance.now() - sentMs < HEARTBEAT_MS && generation === this.client.generation)
        return;
      generation = this.client.generation;
      sentMs = performance.now();
      void this.#beat();
    }, CHECK_MS);
  }

  /** Renew the lease, and start a REPORT for each agent that it does not cover. */
  async #beat(): Promise<void> {
    await this.#renew();
    for (const agent of this.agents) {
      const isReported = !agent.isReportDue && agent.isUnavailable === this.hasLostWorkers(agent);
      const isCovered = isReported && agent.leaseId === this.leaseId;
      if (isCovered || this.#reporting.has(agent)) continue;
      this.#reporting.add(agent);
      this.#queue.push(agent);
      if (this.#senders < REPORTS_AT_ONCE) void this.#sendReports();
    }
  }

  async #renew(): Promise<void> {
    const lease = this.leaseId;
    const leased = [...this.agents].filter((agent) => agent.leaseId === lease);
    if (!leased.length) return;
    let count: number | undefined;
    try {
      count = (
        await this.client.command("AGENT.KEEPALIVE", [], { lease }, { timeoutMs: HEARTBEAT_MS })
      ).agents;
    } catch (failure) {
      this.client.logger.warn(
        `the heartbeat of ${leased.length} agents has failed: ${failure}; retrying`,
      );
      return;
    }
    if (count === undefined) return; // a shard has not replied
    const running = leased.filter((agent) => this.agents.has(agent));
    if (count < running.length) for (const agent of running) agent.leaseId = "";
  }

  async #sendReports(): Promise<void> {
    this.#senders += 1;
    for (let agent = this.#queue.shift(); agent; agent = this.#queue.shift()) {
      try {
        if (this.agents.has(agent)) await agent.reportOrRegister();
      } catch (failure) {
        if (this.agents.has(agent))
          this.client.logger.warn(`agent ${agent.name}: ${failure}; retrying`);
      }
      this.#reporting.delete(agent);
    }
    this.#senders -= 1;
  }
}
