/** The broker of a simulation: the commands of a worker for one task, in memory. simulation.ts runs the function. */

import { addressOf } from "./agent-names.js";
import { CommandClient, type CommandOptions } from "./commands.js";
import { Names } from "./names.js";
import { Objects } from "./objects.js";
import { CAPABILITY } from "./routing.js";
import { jsonCopy, parseJson, storedCopy } from "./values.js";
import { pause, SETTLE_MS, Suspended } from "./waits.js";
import { type Fields, OBJECT } from "./wire.js";

const PAYLOAD_BYTES_MAX = 64 * 1024 * 1024;

/** What the broker has of a task. */
export interface StoredTask {
  rows: Fields[];
  signals: Fields[];
  snapshot?: unknown;
}

/** What the stand-in needs of its simulation. */
export interface World {
  /** Returns the state of a new subtask at its end, with the time until then as `delayMs`. */
  runChild(item: Fields, name?: string): Promise<Fields>;
  onStored(row: Fields): void;
  /** See `Waits.maySuspendFor`. */
  maySuspendFor(child: string): boolean;
}

/** @internal */
export class StandIn extends CommandClient {
  override lingerMs = 0;
  override busyMsMax = 1000;
  override readonly names = new Names(
    async (name) => name,
    (lookup) => lookup,
  );
  override readonly objects = new Objects(
    async (_target, payload, _options, headers) => this.#onPart(payload, headers),
    () => PAYLOAD_BYTES_MAX,
    this.names,
    (address) => address,
  );
  readonly tasks = new Map<string, StoredTask>();
  readonly sends: Fields[] = [];
  readonly events: unknown[] = [];
  /** The live output of the latest run. */
  parts: unknown[] = [];
  /** The request with which the latest run has ended. */
  lastUpdate: Fields = {};
  /** How far the clock is ahead. */
  elapsedMs = 0;
  /** Whether the worker crashes at its next new work. */
  isCrashDue = false;
  onCrash = () => {};
  readonly #children = new Map<string, Fields>(); // what TASK.GET returns, by address and key
  readonly #objectParts = new Map<string, string>();

  constructor(private readonly world: World) {
    super("nats://127.0.0.1", {}); // the client never connects
  }

  get nowMs(): number {
    return Date.now() + this.elapsedMs;
  }

  advance(untilMs: number): void {
    this.elapsedMs += Math.max(0, untilMs - this.nowMs);
  }

  /** When the field `wait` of a TASK.UPDATE resumes its task. Infinity if nothing will. */
  wakeMs(task: StoredTask, wait: Fields = {}): number {
    const {
      until_ms: untilMs = Infinity,
      children = [],
      signals = [],
      signals_after: after,
    } = wait;
    const signal = task.signals.slice(after).find(({ name }) => signals.includes(name));
    const endsMs = children.map((id: string) => this.#endMs(id));
    return Math.min(untilMs, signal?.time_ms ?? Infinity, ...endsMs);
  }

  #endMs(child: string): number {
    return this.#children.get(child)?.updated_ms ?? 0;
  }

  /** The state of a subtask. If a run stays in its worker to wait for it, the clock moves here. */
  async #child(id: string, fields: Fields, { signal }: CommandOptions): Promise<Fields> {
    const isOpen = (child: string) => this.#endMs(child) > this.nowMs;
    if (isOpen(id) && fields.max_wait_ms) {
      await pause(SETTLE_MS, signal);
      const open = [...this.#children.keys()].filter(isOpen);
      if (open.includes(id) && !this.world.maySuspendFor(id))
        this.advance(Math.min(...open.map((child) => this.#endMs(child))));
    }
    if (isOpen(id)) return { state: "working", parts: [] };
    return jsonCopy({ parts: [], ...this.#children.get(id) }, "") as Fields;
  }

  override async command(
    name: string,
    [address, id = ""]: string[] = [],
    body = {},
    options: CommandOptions = {},
  ) {
    const fields = jsonCopy(body, "") as Fields;
    const task = this.tasks.get(id);
    if (name === "AGENT.RESOLVE") return { mail_address: fields.name };
    if (!task) return this.#child(`${address}/${id}`, fields, options);
    return {
      ...(storedCopy(await this.#execute(name, task, fields, options), "") as Fields),
      now_ms: this.nowMs,
    };
  }

  async #execute(
    name: string,
    task: StoredTask,
    fields: Fields,
    { headers, signal }: CommandOptions,
  ): Promise<Fields> {
    switch (name) {
      case "TASK.UPDATE":
        return this.#update(task, fields, Boolean(headers?.[OBJECT]));
      case "TASK.SUBMIT":
        return this.#submit(task, fields);
      case "TASK.STEPS":
        return { steps: task.rows };
      case "TASK.SIGNALS":
        if (fields.max_wait_ms) await pause(fields.max_wait_ms, signal);
        return {
          signals: task.signals.slice(fields.after).filter((each) => each.time_ms <= this.nowMs),
        };
      case "TASK.EMIT":
        if (fields.first === fields.number) this.parts = [];
        this.parts.push(
          ...fields.parts.filter((_: unknown, index: number) => !fields.labels?.[index]?.type),
        );
        return {};
      default:
        return { snapshot: task.snapshot, steps: task.rows.length, backlog: true, answers: [] };
    }
  }

  #update(task: StoredTask, fields: Fields, isObject: boolean): Fields {
    const { steps = [], sends = [], state, wait } = fields;
    const endsStep = steps.some(({ kind }: Fields) => kind === "step" || kind === "failure");
    if (!endsStep) this.#crashIfDue();
    for (const row of steps) {
      const dueMs = row.delay_ms === undefined ? row.at_ms : this.nowMs + row.delay_ms;
      task.rows.push({ ...row, number: task.rows.length + 1, due_ms: dueMs, object: isObject });
      this.world.onStored(row);
    }
    this.sends.push(...sends);
    if ("snapshot" in fields) task.snapshot = fields.snapshot;
    if (state || wait || fields.pause) this.lastUpdate = fields;
    else if ("event" in fields) this.events.push(fields.event);
    return { last_step: task.rows.length };
  }

  async #submit({ rows }: StoredTask, { key, sends: [item] }: Fields): Promise<Fields> {
    const task = new TextEncoder().encode(key).toBase64().replaceAll("/", "-");
    const address = item.to || addressOf(item.headers[CAPABILITY] ?? "");
    const id = `${address}/${task}`;
    const duplicate = this.#children.has(id);
    if (!duplicate) {
      this.#crashIfDue();
      const named = rows.find(
        ({ kind, name, ref }) => kind === "subtask" && key === `${name}.${ref}`,
      );
      const { delayMs, ...end } = await this.world.runChild(item, named?.name);
      const endMs = delayMs ? this.nowMs + Math.ceil(delayMs) : undefined;
      this.#children.set(id, { ended: true, updated_ms: endMs, ...end });
    }
    return { mail_address: address, task, node: id, duplicate };
  }

  /** The function never sees this error. */
  #crashIfDue(): void {
    if (!this.isCrashDue) return;
    this.onCrash();
    throw new Suspended();
  }

  /** OBJECT.PUT has headers, and OBJECT.GET has none. */
  #onPart(payload: Uint8Array, headers?: Record<string, string>): Fields {
    if (headers) {
      this.#objectParts.set(`${headers[OBJECT]} ${headers["mq9-part"]}`, payload.toBase64());
      return {};
    }
    const { id, part } = parseJson(new TextDecoder().decode(payload));
    return { data: this.#objectParts.get(`${id} ${part}`) };
  }
}
