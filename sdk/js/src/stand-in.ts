/** The broker of a simulation: the commands of a worker for one task, in memory. simulation.ts runs the function. */

import { addressOf } from "./agent-names.js";
import { CommandClient, type CommandOptions } from "./commands.js";
import { Names } from "./names.js";
import { Objects } from "./objects.js";
import { FORMAT } from "./replay/journal.js";
import { CAPABILITY } from "./routing.js";
import { jsonCopy, parseJson } from "./values.js";
import { pause, Suspended } from "./waits.js";
import { base64, type Fields, OBJECT } from "./wire.js";

const PAYLOAD_BYTES_MAX = 64 * 1024 * 1024;

/** What the broker has of a task. */
export interface StoredTask {
  rows: Fields[];
  signals: Fields[];
  snapshot?: unknown;
}

/** @internal */
export class StandIn extends CommandClient {
  override lingerMs = 0;
  override busyMsMax = 1000;
  override readonly names = new Names(async (name) => name);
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

  /** `runChild` returns the state of a new subtask at its end. */
  constructor(
    private readonly crashesAfterSteps: boolean,
    private readonly runChild: (item: Fields) => Promise<Fields>,
  ) {
    super("nats://127.0.0.1", {}); // the client never connects
  }

  get nowMs(): number {
    return Date.now() + this.elapsedMs;
  }

  override async command(
    name: string,
    [address, id = ""]: string[] = [],
    body = {},
    options: CommandOptions = {},
  ) {
    const fields = jsonCopy(body, "") as Fields;
    const task = this.tasks.get(id);
    if (!task) return jsonCopy(this.#children.get(`${address}/${id}`), "") as Fields;
    return {
      ...(jsonCopy(await this.#execute(name, task, fields, options), "") as Fields),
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
        return this.#submit(fields);
      case "TASK.STEPS":
        return { steps: task.rows, journal: FORMAT };
      case "TASK.SIGNALS":
        if (fields.max_wait_ms) await pause(fields.max_wait_ms, signal);
        return { signals: task.signals.slice(fields.after) };
      case "TASK.EMIT":
        if (fields.first === fields.number) this.parts = [];
        this.parts.push(
          ...fields.parts.filter((_: unknown, index: number) => !fields.labels?.[index]?.type),
        );
        return {};
      default:
        return { snapshot: task.snapshot, steps: task.rows.length, backlog: true };
    }
  }

  #update(task: StoredTask, fields: Fields, isObject: boolean): Fields {
    const { steps = [], sends = [], state, wait } = fields;
    const endsStep = steps.some(({ kind }: Fields) => kind === "step" || kind === "failure");
    if (!endsStep) this.#crashIfDue();
    for (const row of steps) {
      const dueMs = row.delay_ms === undefined ? row.at_ms : this.nowMs + row.delay_ms;
      task.rows.push({ ...row, number: task.rows.length + 1, due_ms: dueMs, object: isObject });
      if (row.kind === "step") this.isCrashDue = this.crashesAfterSteps;
    }
    this.sends.push(...sends);
    if ("snapshot" in fields) task.snapshot = fields.snapshot;
    if (state || wait || fields.pause) this.lastUpdate = fields;
    else if ("event" in fields) this.events.push(fields.event);
    return { last_step: task.rows.length, journal: FORMAT };
  }

  async #submit({ key, sends: [item] }: Fields): Promise<Fields> {
    const task = base64(new TextEncoder().encode(key)).replaceAll("/", "-");
    const address = item.to || addressOf(item.headers[CAPABILITY] ?? "");
    const id = `${address}/${task}`;
    const duplicate = this.#children.has(id);
    if (!duplicate) {
      this.#crashIfDue();
      this.#children.set(id, { ended: true, ...(await this.runChild(item)) });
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
      this.#objectParts.set(`${headers[OBJECT]} ${headers["mq9-part"]}`, base64(payload));
      return {};
    }
    const { id, part } = parseJson(new TextDecoder().decode(payload));
    return { data: this.#objectParts.get(`${id} ${part}`) };
  }
}
