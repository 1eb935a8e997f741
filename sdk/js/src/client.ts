/** The client: connects, closes, reads mailboxes, and adds the calls for tasks, schedules and webhooks to commands.ts. */

/// <reference lib="esnext.disposable" preserve="true" />

import { Agent, type AgentOptions } from "./agent.js";
import { Parcel } from "./attachments.js";
import { CommandClient, recommend } from "./commands.js";
import type { ConnectOptions } from "./connection.js";
import { type ConsumeOptions, Consumer, type WorkOptions } from "./consumer.js";
import { Attachment, type FileSource } from "./content.js";
import { currentTask, isInFunction, runOutside } from "./context.js";
import { DRAIN_TIMEOUT_MS } from "./defaults.js";
import { withEnvironment } from "./environment.js";
import { invalidRequest } from "./errors.js";
import { type ExcludeOptions, setExclusion } from "./exclusion.js";
import { variable } from "./files.js";
import { Heartbeats } from "./heartbeats.js";
import { LeaseKeeper } from "./leases.js";
import type { Address, Capability, Message, Payload } from "./message.js";
import { Inboxes, type ReceiveOptions } from "./receive.js";
import { receiveLoops } from "./receive-loops.js";
import {
  AGENTS,
  PUBLIC_MAILBOXES,
  type PublicMailbox,
  type RegisteredAgent,
  type RegistryWatchOptions,
  type WatchUpdate,
  watchUpdates,
} from "./registry-watch.js";
import type { ReplayOptions } from "./replay/machine.js";
import { checkReplay, type Difference } from "./replay-check.js";
import { type CallOptions, GRACE_MS } from "./retry.js";
import {
  NAME_DEFAULT,
  type Schedule,
  type ScheduleOptions,
  scheduleFields,
  scheduleFrom,
} from "./schedules.js";
import { DEFAULT_URL } from "./servers.js";
import { type WatchOptions, watch } from "./tail.js";
import { submitted, Task, type TaskPage } from "./task.js";
import { submitGroup, TaskGroup } from "./task-group.js";
import {
  type FindOptions,
  findTask,
  type SignalOrSubmitOptions,
  signalHeader,
} from "./task-identity.js";
import {
  type BulkAction,
  type BulkOptions,
  type BulkResult,
  changeTasks,
  countTasks,
  listTasks,
  type TaskCount,
  type TaskFilter,
  type TaskListOptions,
} from "./task-search.js";
import type { Untyped } from "./values.js";
import { type Webhook, type WebhookOptions, webhookFrom } from "./webhooks.js";
import { checkMailbox, type Fields, type SendOptions } from "./wire.js";
import type { WorkFunction } from "./workers.js";

/** @internal */
export const CLOSE_TIMEOUT_MS = 4000; // a broker that does not respond must not delay `close` until the deadlines of the requests
const NEW_TASK = { "mq9-task": "new" };

/**
 * Connect to a broker.
 *
 * `servers` is one URL, a list of URLs, or several URLs separated by commas; without it, the environment variable MQ9_URL, or the
 * broker on this machine. Throws UnavailableError if no server answers, and Forbidden if a server rejects the credentials. After
 * that, the client reconnects automatically.
 */
export async function connect(
  servers: string | Iterable<string> = variable("MQ9_URL") || DEFAULT_URL,
  options: ConnectOptions = {},
): Promise<Client> {
  return Client.connect(servers, options);
}

/** One connection to a broker. */
export class Client extends CommandClient {
  readonly #keeper = new LeaseKeeper(this);
  readonly #inboxes = new Inboxes(this, this.#keeper);
  readonly #consumers = new Set<Consumer>();
  readonly #heartbeats = new Heartbeats(this);

  /** See `connect`. @internal */
  static async connect(
    servers: string | Iterable<string>,
    options: ConnectOptions,
  ): Promise<Client> {
    const urls = typeof servers === "string" ? servers : [...servers];
    const complete = withEnvironment(urls, options);
    const client = new Client(urls, complete);
    await client.sealer.load(complete, client.logger);
    await client.connection.open();
    return client;
  }

  /** Whether the client can be used: it is connected or reconnects. `health` says which. */
  get isConnected(): boolean {
    return !this.connection.isClosed;
  }

  // --- Reading mailboxes ----------------------------------------------------------------------------------------

  /**
   * The next message of a mailbox. Waits until one arrives; after `timeoutMs`, throws RequestTimeout.
   *
   * The caller's next call for the mailbox acknowledges the message, and so does `drain`. If the
   * program fails before, the group gets the message again. It also does if another job calls
   * first, which gets an error. After SIGTERM, a program without its own listener ends at the next
   * call.
   */
  async receive(mailAddress: Address, options: ReceiveOptions = {}): Promise<Message> {
    receiveLoops.add(this, this.#inboxes);
    return this.#inboxes.receive(mailAddress, options);
  }

  /**
   * Send a message that opens a task: `const task = await client.submit("translator", "bonjour"); await task.result()`
   *
   * `ttlMs` is the deadline of the task. The same `msgId` and payload return the same task while it is stored.
   * The fields of the payload can contain files: an Attachment, a File or a Blob.
   */
  async submit(
    mailAddress: Address | Capability,
    payload: Payload,
    options: SendOptions = {},
  ): Promise<Task> {
    const reply = await this.#postTask(mailAddress, payload, options, NEW_TASK);
    return submitted(this, this.names.known(String(mailAddress)), reply, options.sealFor);
  }

  /** Signal the task with this `msgId`, and submit it in the same commit if it does not exist. Throws TaskEnded. */
  async signalOrSubmit(
    mailAddress: Address,
    payload: Payload,
    options: SignalOrSubmitOptions,
  ): Promise<Task> {
    const address = checkMailbox(mailAddress, "signalOrSubmit");
    const headers = { ...NEW_TASK, "mq9-signal": await signalHeader(this, address, options) };
    const reply = await this.#postTask(address, payload, options, headers);
    return submitted(this, this.names.known(address), reply, options.sealFor);
  }

  #postTask(
    to: Address | Capability,
    payload: Payload,
    options: SendOptions,
    headers: Record<string, string>,
  ): Promise<Fields> {
    const parcel = new Parcel(payload, "payload");
    if (parcel.hasFiles) return this.postFiles(to, parcel, options, headers);
    return this.post(to, parcel.value, options, headers).catch(recommend("submitFile"));
  }

  /** The task that was submitted with this `msgId`. Only its user and readers of the mailbox find it. Throws NotFound. */
  async findTask(mailAddress: Address, msgId: string, options: FindOptions = {}): Promise<Task> {
    return findTask(this, checkMailbox(mailAddress, "findTask"), msgId, options);
  }

  /** Open a task whose input is a file; see `sendFile` and `submit`. */
  async submitFile(
    mailAddress: Address | Capability,
    file: FileSource,
    options: SendOptions = {},
  ): Promise<Task> {
    return this.submit(mailAddress, new Attachment(file), options);
  }

  /** The task with this id, for example one that another process has submitted. */
  task(id: string): Task {
    return new Task(this, id);
  }

  /**
   * Open one task for each payload: `const group = await client.submitMany("translator", texts); await group.results()`
   *
   * With the same `msgId` and payloads, a caller that was restarted gets its group again, and the missing tasks are sent. Without
   * `msgId`, a call that fails cancels the tasks that it has sent. `timeoutMs` is the deadline of each request.
   */
  async submitMany(
    mailAddress: Address | Capability,
    payloads: Iterable<Payload>,
    options: Omit<SendOptions, "key"> = {},
  ): Promise<TaskGroup> {
    return submitGroup(this, mailAddress, payloads, this.pinned(mailAddress, options));
  }

  /** The task group with this id, for example one that another process has submitted. */
  taskGroup(id: string): TaskGroup {
    return new TaskGroup(this, id);
  }

  /** The tasks of a mailbox, the latest change first, without their results. */
  async taskList(mailAddress: Address, options: TaskListOptions = {}): Promise<TaskPage> {
    return listTasks(this, String(mailAddress), options);
  }

  /** How many tasks match a filter, by state and by error. */
  async taskCount(
    mailAddress: Address,
    options: TaskFilter & CallOptions = {},
  ): Promise<TaskCount> {
    return countTasks(this, String(mailAddress), options);
  }

  /**
   * Retry, cancel, resume, delete or decide all tasks that match a filter. After an interruption,
   * the same call does the rest.
   */
  async taskBulk(
    mailAddress: Address,
    action: BulkAction,
    options: BulkOptions = {},
  ): Promise<BulkResult> {
    return changeTasks(this, String(mailAddress), action, options);
  }

  /**
   * Read a mailbox in a loop: `for await (const message of client.consume(address))`.
   *
   * The consumer acknowledges a message when the loop requests the next one. With a pattern such as `jobs.>`, the matching
   * mailboxes take turns, also those that are created later.
   */
  consume(mailAddress: Address, options: ConsumeOptions = {}): Consumer {
    return new Consumer(this, this.#keeper, mailAddress, options, undefined, (consumer) =>
      this.#onConsumerStarted(consumer),
    );
  }

  /**
   * Run `work` for each message, in the background, up to `concurrency` at the same time.
   *
   * The function gets what the sender sent. What it returns is the result of the task. If it throws an error, the group gets
   * the message again, after a pause that grows with each attempt; TaskFailed ends the task. The second parameter is a
   * RunningTask, for progress, snapshots and questions. `wait()` of the returned consumer tells when and why it has ended.
   *
   * With a pattern such as `jobs.>`, each matching mailbox gets a worker with these options, also one that is created later.
   */
  work<Input = Untyped, Result = unknown>(
    mailAddress: Address,
    work: WorkFunction<NoInfer<Input>, NoInfer<Result>>,
    options?: WorkOptions,
  ): Consumer;
  work(mailAddress: Address, work: WorkFunction, options?: WorkOptions): Consumer;
  work(mailAddress: Address, work: WorkFunction, options: WorkOptions = {}): Consumer {
    if (typeof work !== "function") {
      throw invalidRequest("`work` needs a function. An agent of the AI SDK needs `agentWorker`");
    }
    const consumer = new Consumer(this, this.#keeper, mailAddress, options, work, (started) =>
      this.#onConsumerStarted(started),
    );
    consumer.start();
    return consumer;
  }

  /**
   * Take an agent out of routing and discovery, until `agentRestore`. Throws NotFound.
   *
   * Without a `successor`, its work goes only to agents with the same job. Messages to its address
   * still arrive.
   */
  async agentExclude(name: string, { successor, ...options }: ExcludeOptions = {}): Promise<void> {
    const exclusion = successor === undefined ? "excluded" : "replaced";
    const { known } = await setExclusion(this, { name, exclusion, successor }, options);
    if (successor && !known)
      this.logger.warn(`no agent "${name}" is registered; only tasks that wait for it will move`);
  }

  /** Exclude an agent as `agentExclude` does, and fix its state at `revoked`. */
  async agentRevoke(name: string, options: CallOptions = {}): Promise<void> {
    await setExclusion(this, { name, exclusion: "revoked" }, options);
  }

  /** Undo `agentExclude` or `agentRevoke`. */
  async agentRestore(name: string, options: CallOptions = {}): Promise<void> {
    await setExclusion(this, { name, exclusion: "none" }, options);
  }

  /** Replay the open tasks of a mailbox with new code, for example in CI. No step runs, and nothing is stored. */
  async checkReplay(
    mailAddress: Address,
    work: WorkFunction,
    options: ReplayOptions = {},
  ): Promise<Difference[]> {
    return checkReplay(this, checkMailbox(mailAddress, "checkReplay"), work, options);
  }

  /** Stop the consumer with the client. The status of an agent depends on its workers. */
  #onConsumerStarted(consumer: Consumer): void {
    for (const each of this.#consumers) if (each.hasEnded) this.#consumers.delete(each);
    this.#consumers.add(consumer);
    if (consumer.isWorker) void this.#heartbeats.countWorker(consumer);
  }

  /**
   * All messages of a mailbox in the order of their ids, and then new ones as they arrive.
   *
   * This belongs to no group: it acknowledges nothing, and each reader gets all messages.
   */
  watch(mailAddress: Address, options: WatchOptions = {}): AsyncGenerator<Message, void, void> {
    return watch(this, mailAddress, options);
  }

  /** All agents, also offline ones, and then their changes. Outlasts reconnects and failovers. */
  agentWatch(
    options: RegistryWatchOptions = {},
  ): AsyncGenerator<WatchUpdate<RegisteredAgent>, void, void> {
    return watchUpdates(this, AGENTS, options);
  }

  /** All public mailboxes, and then their changes. Outlasts reconnects and failovers. */
  mailboxWatch(
    options: RegistryWatchOptions = {},
  ): AsyncGenerator<WatchUpdate<PublicMailbox>, void, void> {
    return watchUpdates(this, PUBLIC_MAILBOXES, options);
  }

  /**
   * Run an agent: create its mailbox and register it, so that others can find and contact it, and send heartbeats. The agent is
   * unregistered when it or the client closes.
   */
  async agent(name: string, description = "", options: AgentOptions = {}): Promise<Agent> {
    return new Agent(this, this.#heartbeats, name, description, options).start();
  }

  // --- Schedules and webhooks, for the owner of a mailbox -------------------------------------------------------

  /**
   * Let the broker send a message: at the times of a cron text, every `when` milliseconds, or once at a Date.
   *
   * The same `name` replaces a schedule. An unchanged one keeps its next time and its pause, so a program can call this at each
   * start.
   */
  async schedule(
    mailAddress: Address,
    when: string | number | Date,
    payload: Payload,
    options: ScheduleOptions = {},
  ): Promise<Schedule> {
    const address = checkMailbox(mailAddress, "schedule");
    const fields = scheduleFields(
      when,
      payload instanceof Blob ? await payload.arrayBuffer() : payload,
      options,
    );
    const { timeoutMs, signal } = options;
    return scheduleFrom(
      (await this.command("SCHEDULE.SET", [address], fields, { timeoutMs, signal })).schedule,
    );
  }

  /** All schedules of a mailbox. */
  async scheduleList(mailAddress: Address, options: CallOptions = {}): Promise<Schedule[]> {
    const schedules: Schedule[] = [];
    let after: string | undefined;
    do {
      const reply = await this.command("SCHEDULE.LIST", [String(mailAddress)], { after }, options);
      schedules.push(...reply.schedules.map(scheduleFrom));
      after = reply.next;
    } while (after);
    return schedules;
  }

  /** Stop the runs of a schedule until `scheduleResume`. Throws NotFound. */
  async schedulePause(
    mailAddress: Address,
    name?: string,
    options: CallOptions = {},
  ): Promise<Schedule> {
    const fields = { name: name ?? NAME_DEFAULT, paused: true };
    return scheduleFrom(
      (await this.command("SCHEDULE.PAUSE", [String(mailAddress)], fields, options)).schedule,
    );
  }

  /** End the pause of a schedule. Throws NotFound. */
  async scheduleResume(
    mailAddress: Address,
    name?: string,
    options: CallOptions = {},
  ): Promise<Schedule> {
    const fields = { name: name ?? NAME_DEFAULT, paused: false };
    return scheduleFrom(
      (await this.command("SCHEDULE.PAUSE", [String(mailAddress)], fields, options)).schedule,
    );
  }

  /** Remove a schedule. The messages of its earlier runs stay. Throws NotFound. */
  async scheduleRemove(
    mailAddress: Address,
    name?: string,
    options: CallOptions = {},
  ): Promise<void> {
    await this.removeFrom(mailAddress, "SCHEDULE.REMOVE", { name: name ?? NAME_DEFAULT }, options);
  }

  /** Set or replace the webhook of a mailbox. Without `secret`, the mailbox keeps its secret, or gets a new one. */
  async webhookSet(
    mailAddress: Address,
    url: string | URL,
    options: WebhookOptions = {},
  ): Promise<Webhook> {
    const { secret, events, consoleUrl } = options;
    const fields = { url: String(url), secret, events, console_url: consoleUrl?.toString() };
    const { webhook } = await this.command("WEBHOOK.SET", [String(mailAddress)], fields, options);
    return webhookFrom(webhook);
  }

  /** The webhook of a mailbox. Throws NotFound. */
  async webhookGet(mailAddress: Address, options: CallOptions = {}): Promise<Webhook> {
    return webhookFrom(
      (await this.command("WEBHOOK.GET", [String(mailAddress)], {}, options)).webhook,
    );
  }

  /** Remove the webhook of a mailbox. Throws NotFound. */
  async webhookRemove(mailAddress: Address, options: CallOptions = {}): Promise<void> {
    await this.removeFrom(mailAddress, "WEBHOOK.REMOVE", {}, options);
  }

  // --- Closing --------------------------------------------------------------------------------------------------

  /**
   * Finish the running work, then close. Call this at the end of the program.
   *
   * Consumers handle the message that they have started, acknowledge what is handled, and return the rest to the group. Running
   * calls get their replies, and new calls are rejected. After `timeoutMs`, the client closes in any case. A function of a worker
   * can call this too: the client then closes when the function has ended.
   */
  async drain({ timeoutMs = DRAIN_TIMEOUT_MS }: { timeoutMs?: number } = {}): Promise<void> {
    if (this.connection.isClosed) return;
    currentTask()?.keepWorker();
    this.drainEndMs = Math.min(performance.now() + timeoutMs, this.drainEndMs ?? Infinity);
    const draining = runOutside(() => this.#drain(timeoutMs));
    if (!isInFunction()) await draining;
  }

  async #drain(timeoutMs: number): Promise<void> {
    let timer: ReturnType<typeof setTimeout> | undefined;
    const late = new Promise<void>((resolve) => {
      timer = setTimeout(resolve, timeoutMs);
    });
    await Promise.race([this.#finishWork(), late]);
    clearTimeout(timer);
    await this.#close(GRACE_MS);
  }

  async #finishWork(): Promise<void> {
    await Promise.all([...this.#consumers].map((consumer) => consumer.drain()));
    await this.#inboxes.close(true);
    await this.#closeReaders();
    await Promise.allSettled([...this.fileCalls, ...this.names.lookups.values()]);
    this.isClosing = true;
    await Promise.allSettled(this.sealedCalls);
    await this.connection.waitIdle();
  }

  /** Close now, and return unacknowledged messages to their groups. */
  close(): Promise<void> {
    return this.#close(CLOSE_TIMEOUT_MS);
  }

  async #close(timeoutMs: number): Promise<void> {
    if (!this.isClosing && !this.connection.isClosed) {
      const limit = setTimeout(() => void this.connection.close(), timeoutMs);
      await Promise.all([...this.#consumers].map((consumer) => consumer.stop()));
      await this.#inboxes.close(false);
      await this.#closeReaders();
      clearTimeout(limit);
    }
    this.isClosing = true;
    this.#keeper.close();
    receiveLoops.remove(this);
    await this.connection.close();
  }

  /**
   * Close the client without draining: JavaScript does not say whether a block ended with an error.
   * Call `drain` at its normal end.
   */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  async #closeReaders(): Promise<void> {
    await Promise.all([...this.#heartbeats.agents].map((agent) => agent.close()));
    await Promise.all([...this.#consumers].map((consumer) => consumer.close()));
  }
}
