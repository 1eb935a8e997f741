/** Runs an agent: its mailbox, its registration, and its reports. */

import { knownKey } from "./agent-key.js";
import { AgentMailbox } from "./agent-mailbox.js";
import { addressOf, cleanName } from "./agent-names.js";
import type { Client } from "./client.js";
import type { CommandOptions } from "./commands.js";
import type { ConsumeOptions, Consumer, WorkOptions } from "./consumer.js";
import { Declarations } from "./declarations.js";
import { invalidRequest, NotFound, UnavailableError } from "./errors.js";
import type { Heartbeats } from "./heartbeats.js";
import { type MailboxSettings, settingsFields } from "./mailbox-options.js";
import { type Message, publicAddress } from "./message.js";
import type { ReceiveOptions } from "./receive.js";
import { inputSchemas } from "./schemas.js";
import type { Untyped } from "./values.js";
import { type Fields, randomHex } from "./wire.js";
import type { WorkFunction } from "./workers.js";

// DISCOVER does not return an agent that is silent for three times this period. It is longer than in other languages, because a
// function that blocks the event loop also stops the heartbeats.
const SILENCE_S = 40;
const TTL_S = 86_400; // an agent that stays away for a day is removed

/** The settings among them change the mailbox at each start. */
export interface AgentOptions extends Omit<MailboxSettings, "timeoutMs" | "signal"> {
  /** The address of its mailbox; by default, it is made from the name. */
  mailbox?: string;
  /**
   * The agent key: only programs with the same key can run the agent and read its mailbox. By default, it is in the environment
   * variable MQ9_AGENT_KEY, or in a file that all programs of this user on this machine share. Browsers have only this option.
   */
  key?: string;
  /** More fields for the registry, for example `tags`. */
  card?: Record<string, unknown>;
  /** The name of an earlier version, which is excluded with this agent as its successor. */
  replaces?: string;
  /** Routing forgets the agent as soon as it stops. For experiments and previews. */
  temporary?: boolean;
}

/**
 * A registered agent. Several programs can run the same agent, and share its messages. The broker tracks these *instances*: the
 * agent stays registered until the last one ends, and has the card of the newest one.
 */
export class Agent {
  /** The address of its mailbox. Other programs can only send to it. The program that runs the agent can also read it. */
  address: string;
  /** The id of the lease to which the broker has attached the agent, or empty. @internal */
  leaseId = "";
  /** The broker may lack its latest report. @internal */
  isReportDue = false;
  /** Whether the agent's latest report says that its last worker has failed. @internal */
  isUnavailable = false;
  readonly #mailbox: AgentMailbox;
  readonly #declarations: Declarations;
  readonly #settings: object;
  #complete = ""; // the address with its owner token
  #inputFields?: Fields; // the schema of a typed input; empty if the broker has refused it
  #hasReport = false; // the agent has had more to report than its schema
  readonly #card: Record<string, unknown>;
  readonly #report: Record<string, unknown> = {};
  #reportsSent = 0;
  #hasWarned = false;
  #registering?: Promise<void>; // again, after the start
  #isClosed = false;
  #release?: () => void; // ends this instance in `ownAgents`

  /** @internal */
  constructor(
    private readonly client: Client,
    private readonly heartbeats: Heartbeats,
    readonly name: string,
    description: string,
    { mailbox, card, key, replaces, temporary, ...settings }: AgentOptions,
  ) {
    if (!cleanName(name)) throw invalidRequest("an agent needs a name");
    this.address = publicAddress(mailbox || addressOf(name));
    this.#mailbox = new AgentMailbox(client, name, mailbox, key);
    this.#declarations = new Declarations(client, replaces, temporary);
    this.#settings = settingsFields(settings);
    this.#card = {
      instance: randomHex(8),
      program: programName(),
      ...card,
      name,
      heartbeat: SILENCE_S,
      ttl: TTL_S,
    };
    if (description) this.#card.description = description;
  }

  /** @internal */
  async start(): Promise<this> {
    try {
      await this.#register();
    } catch (failure) {
      this.#release?.();
      throw failure;
    }
    this.heartbeats.add(this);
    return this;
  }

  /** End the heartbeats, and unregister the agent if no other program runs it. The client calls this when it closes. */
  async close(): Promise<void> {
    if (this.#isClosed) return;
    this.#isClosed = true;
    this.heartbeats.remove(this);
    try {
      await this.#registering?.catch(() => {}); // its caller gets the error
      await this.client.command("AGENT.UNREGISTER", [], this.#identity);
    } catch (failure) {
      if (failure instanceof NotFound) return; // a repeated request does not find the agent any more
      this.heartbeats.replaceLease();
      this.client.logger.warn(
        `agent ${this.name} is not unregistered, and expires later: ${failure}`,
      );
    } finally {
      this.#release?.();
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  /** Create the mailbox, if it does not exist, and register the agent. */
  async #register(): Promise<void> {
    this.#complete = await this.#mailbox.open();
    this.address = publicAddress(this.#complete);
    // With access control, a request without the token is forbidden, and the client tries no key.
    const key = this.client.needsCredentials ? "" : await knownKey();
    const release = this.client.ownAgents.add(this.name, this.#complete, key);
    this.#release?.(); // of the previous registration
    this.#release = release;
    if (Object.values(this.#settings).some((value) => value !== undefined)) {
      await this.client.command("MAILBOX.UPDATE", [this.#complete], this.#settings);
    }
    const headers = await this.#declarations.headers(this.#mailbox);
    try {
      const reply = await this.#attach((options) =>
        this.client.register({ ...this.#card, mailbox: this.#complete }, { ...options, headers }),
      );
      this.#declarations.onRegistered(reply);
      this.#warnOf(reply.other_programs?.[0]);
    } catch (failure) {
      if (failure instanceof UnavailableError) this.heartbeats.replaceLease(); // the broker may have registered the agent
      throw failure;
    }
  }

  /** Send a REGISTER or a REPORT, which also attaches the agent to the lease, unless it has stopped. */
  async #attach(send: (options: CommandOptions) => Promise<Fields>): Promise<Fields> {
    const { leaseId } = this.heartbeats;
    const reply = await send(this.#isClosed ? {} : { leaseId });
    this.leaseId = reply.leased ? leaseId : "";
    return reply;
  }

  get #identity(): object {
    return { name: this.name, mailbox: this.#complete, instance: this.#card.instance };
  }

  /** Copies of one program share an agent on purpose. Two different ones probably have the same name by accident. */
  #warnOf(program: unknown): void {
    if (!program || this.#hasWarned) return;
    this.#hasWarned = true;
    const effect = `the program ${program} also runs the agent ${JSON.stringify(this.name)}, and gets a part of its messages`;
    this.client.logger.warn(`${effect}: different agents need different names`);
  }

  /** Tell the registry the state of the agent, for example `{ status: "busy" }`. The fields stay until they are replaced. */
  async report(fields: Record<string, unknown> = {}): Promise<void> {
    Object.assign(this.#report, fields);
    this.#hasReport = true;
    await this.reportOrRegister();
  }

  /** Send all reported fields. Register again if the broker does not know this instance. @internal */
  async reportOrRegister(): Promise<void> {
    const hasSchema = Boolean(this.#inputFields?.mq9_input_schema);
    try {
      await this.#sendReport();
    } catch (failure) {
      const isRefused = !(failure instanceof NotFound || failure instanceof UnavailableError);
      if (isRefused && hasSchema) {
        this.#inputFields = {}; // a policy or a quota can refuse the schema
        return this.reportOrRegister();
      }
      if (!(failure instanceof NotFound) || this.#isClosed) throw failure;
      // The broker does not know this instance.
      this.#registering ??= this.#register().finally(() => {
        this.#registering = undefined;
      });
      await this.#registering;
      await this.#sendReport();
    }
  }

  async #sendReport(): Promise<void> {
    const number = ++this.#reportsSent;
    this.isUnavailable = this.heartbeats.hasLostWorkers(this);
    this.#hasReport ||= this.isUnavailable;
    const status = this.isUnavailable ? { status: "unavailable" } : {};
    const report = {
      program: this.#card.program,
      ...this.#schemaFields(),
      ...this.#report,
      ...status,
      ...this.#identity,
    };
    this.isReportDue = true;
    await this.#attach((options) => this.client.command("AGENT.REPORT", [], report, options));
    this.isReportDue = number !== this.#reportsSent; // a newer report may have overtaken this one
  }

  /** What a typed input adds to a report. The schema alone must not replace what the program has sent with `agentReport`. */
  #schemaFields(): Fields | undefined {
    if (!this.#inputFields || this.#hasReport) return this.#inputFields;
    return { ...this.#inputFields, mq9_schema_only: true };
  }

  /** The next message of the agent; see `Client.receive`. */
  async receive(options: ReceiveOptions = {}): Promise<Message> {
    return this.client.receive(this.address, options);
  }

  /** The messages of the agent; see `Client.consume`. */
  consume(options: ConsumeOptions = {}): Consumer {
    return this.client.consume(this.address, options);
  }

  /** Run a function for each message of the agent; see `Client.work`. */
  work<Input = Untyped, Result = unknown>(
    work: WorkFunction<NoInfer<Input>, NoInfer<Result>>,
    options?: WorkOptions,
  ): Consumer;
  work(work: WorkFunction, options?: WorkOptions): Consumer;
  work(work: WorkFunction, options: WorkOptions = {}): Consumer {
    const inputSchema = inputSchemas.get(work);
    if (inputSchema?.properties && !options.sealedOnly) {
      this.#inputFields = { mq9_input_schema: inputSchema };
      this.reportOrRegister().catch(() => {}); // the next heartbeat repeats it
    }
    return this.client.work(this.address, work, { ...options, agentName: this.name });
  }
}

/** The file name of the program, so that others see who runs the agent. Browsers have none. */
function programName(): string | undefined {
  const { process } = globalThis as { process?: { argv?: string[] } };
  return process?.argv?.[1]?.split(/[\\/]/).at(-1) || undefined;
}
