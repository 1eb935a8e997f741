/** Runs the function of a worker in a unit test: without a broker, with scripted answers, subtasks and signals. */

import { CLEANUP_OF } from "./cleanup.js";
import { type RetryLater, TaskFailed } from "./errors.js";
import { asTaskFailed, deciding, hasCode } from "./failures.js";
import { resultIn } from "./history.js";
import type { Lease } from "./leases.js";
import type { Payload } from "./message.js";
import { fits } from "./questions.js";
import { Event } from "./retry.js";
import { CAPABILITY } from "./routing.js";
import { RunningTask } from "./running-task.js";
import { CONTINUED, RECORD } from "./snapshots.js";
import { StandIn, type StoredTask } from "./stand-in.js";
import type { StepFunction } from "./steps.js";
import { decodePayload, jsonCopy } from "./values.js";
import { pause } from "./waits.js";
import { base64, encodeMessage, type Fields, fromBase64, messageFrom } from "./wire.js";
import type { WorkFunction } from "./workers.js";

const ADDRESS = "simulation";
const RUNS_MAX = 1000;
const LEASE = {
  mailAddress: ADDRESS,
  groupName: "default",
  fence: "simulated",
  lengthMs: 30_000,
} as Lease;

/** What the world around a function does. */
export interface Script {
  /** By the name of the question, or else by its text: the answer, or a function of the question. Without one, the deadline passes. */
  answers?: Record<string, unknown>;
  /** By address, or by the description of a Capability: the result, or a function of the payload, which can throw TaskFailed. */
  subtasks?: Record<string, unknown>;
  /** Names with their values. They have arrived before the task begins. */
  signals?: Record<string, unknown> | [name: string, value: unknown][];
  /** The worker crashes after each step, before its next new work. So the function repeats what it does outside its steps. */
  crashAfterEachStep?: boolean;
}

/** What a simulated task has done. */
export interface Outcome {
  state: "completed" | "failed" | "rejected" | "canceled";
  // biome-ignore lint/suspicious/noExplicitAny: the program defines it
  result: any;
  reason: string;
  /** The stored steps, and then those of the clean-up. */
  steps: { name: string; result: unknown }[];
  questions: unknown[];
  subtasks: { address: string; value: unknown }[];
  sent: { address: string; value: unknown }[];
  output: unknown[];
  progress: unknown[];
  runs: number;
  /** How long the task has waited. This time passes at once. */
  elapsedMs: number;
}

/**
 * Run a function for one task until it has ended: `const { result } = await simulate(book, "Paris", { answers: { day: "Monday" } })`
 *
 * Throws an ordinary error of the function, and an error for a question, a subtask or a wait that the script does not end.
 */
export function simulate(
  work: WorkFunction,
  payload: Payload,
  script: Script = {},
): Promise<Outcome> {
  return new Simulation(work, payload, script).run();
}

/** A message for the next run. */
interface Delivery {
  value: unknown;
  headers: Record<string, string>;
}

class Simulation {
  readonly #broker: StandIn;
  readonly #questions: unknown[] = [];
  readonly #subtasks: Outcome["subtasks"] = [];
  #runs = 0;
  #scriptError?: unknown;

  constructor(
    private readonly work: WorkFunction,
    private readonly payload: Payload,
    private readonly script: Script,
  ) {
    this.#broker = new StandIn(script.crashAfterEachStep ?? false, (item) => this.#runChild(item));
  }

  async run(): Promise<Outcome> {
    const broker = this.#broker;
    const { signals: given = [] } = this.script;
    const signals = (Array.isArray(given) ? given : Object.entries(given)).map(
      ([name, value], index) => {
        return { number: index + 1, name, value, time_ms: broker.nowMs };
      },
    );
    const task: StoredTask = { rows: [], signals };
    const { state, result = null, reason = "" } = await this.#runTask("task", task, {});
    const output = broker.parts;
    if (state !== "completed" && task.rows.some(({ kind }) => kind === "cleanup")) {
      await this.#runTask("cleanup", { rows: [], signals: [] }, { [CLEANUP_OF]: "task" });
    }
    const rows = [...broker.tasks.values()]
      .flatMap((each) => each.rows)
      .filter(({ kind }) => kind === "step");
    return {
      state,
      result,
      reason,
      steps: rows.map(({ name, value, object }) => ({
        name,
        result: object ? value : resultIn(value),
      })),
      questions: this.#questions,
      subtasks: this.#subtasks,
      sent: broker.sends.map(sentValue),
      output,
      progress: broker.events,
      runs: this.#runs,
      elapsedMs: broker.elapsedMs,
    };
  }

  /** Returns the TASK.UPDATE with which the task ends. */
  async #runTask(name: string, task: StoredTask, headers: Record<string, string>): Promise<Fields> {
    const broker = this.#broker;
    broker.tasks.set(name, task);
    let delivery: Delivery = { value: this.payload, headers: {} };
    for (let attempt = 1; attempt <= RUNS_MAX; attempt++) {
      const [raw, all] = encodeMessage(delivery.value, {
        ...headers,
        ...delivery.headers,
        "mq9-attempt": String(attempt),
      });
      await this.#runOnce({
        msg_id: attempt,
        task: `${ADDRESS}/${name}`,
        headers: all,
        payload: base64(raw),
      });
      if (this.#scriptError) throw this.#scriptError;
      const { state, wait, pause } = broker.lastUpdate;
      if (pause)
        throw new Error(
          `the task is paused: ${pause.reason}; expected ${pause.expected}, and got ${pause.actual}`,
        );
      if (state === "input-required") {
        const answer = await this.#answer(broker.lastUpdate);
        if (!answer) return { state: "failed", reason: "nobody has answered before the deadline" };
        delivery = answer;
      } else if (state) {
        return broker.lastUpdate;
      } else if (wait) {
        delivery = this.#continuation(wait);
      }
    }
    throw new Error(`the task has not ended after ${RUNS_MAX} runs`);
  }

  async #runOnce(item: Fields): Promise<void> {
    const broker = this.#broker;
    const hasCrashed = new Event();
    Object.assign(broker, {
      lastUpdate: {},
      parts: [],
      isCrashDue: false,
      onCrash: () => hasCrashed.set(),
    });
    this.#runs += 1;
    const task = new SimulatedTask(broker, item);
    try {
      await task.load();
      const running = task.execute(this.work, task.message.value);
      const result = await Promise.race([
        running,
        hasCrashed.wait().then(() => task.waitForSteps()),
      ]);
      await task.end();
      await task.flushOutput();
      if (!task.isSuspended && !broker.isCrashDue) await task.complete(result);
    } catch (thrown) {
      await task.end();
      const failure = deciding(thrown, (each) => task.isFinal(each));
      if (hasCode<RetryLater>(failure, "RETRY_LATER"))
        broker.elapsedMs += task.withinTimeouts(failure, thrown).delayMs;
      else if (!task.isFinal(failure) && !task.isSuspended) throw failure;
      else if (!task.isSuspended && !broker.isCrashDue) await task.fail(asTaskFailed(failure));
    }
  }

  /** Undefined if the question has no answer and no default. */
  async #answer({
    event: question,
    ask = {},
    wait,
    snapshot,
  }: Fields): Promise<Delivery | undefined> {
    const { answers = {} } = this.script;
    const key = [snapshot[RECORD].marks?.at(-1).name, question].find((each) =>
      Object.hasOwn(answers, each),
    );
    this.#questions.push(question);
    if (key !== undefined) {
      const value = await scripted(answers[key], question);
      if (!fits(value, ask))
        throw new Error(
          `the answer in the script does not fit the question ${JSON.stringify(question)}`,
        );
      return { value, headers: {} };
    }
    const deadlineMs = this.#broker.nowMs + (ask.timeout_ms ?? Number.POSITIVE_INFINITY);
    if (wait?.until_ms < deadlineMs) return this.#continuation(wait);
    if (!ask.timeout_ms) throw new Error(`the script has no answer to ${JSON.stringify(question)}`);
    this.#broker.elapsedMs += ask.timeout_ms;
    return "default" in ask
      ? { value: ask.default, headers: { "mq9-default": "true" } }
      : undefined;
  }

  #continuation({ until_ms: untilMs, signals }: Fields): Delivery {
    if (!untilMs) throw new Error(`the script has no further signal ${signals?.join(" or ")}`);
    this.#broker.elapsedMs += Math.max(0, untilMs - this.#broker.nowMs);
    return { value: this.payload, headers: { [CONTINUED]: "true" } };
  }

  async #runChild(item: Fields): Promise<Fields> {
    const { subtasks = {} } = this.script;
    const { address, value } = sentValue(item);
    this.#subtasks.push({ address, value });
    try {
      if (!Object.hasOwn(subtasks, address))
        throw new Error(`the script has no subtask for ${address}`);
      return {
        state: "completed",
        result: jsonCopy(await scripted(subtasks[address], value), "result"),
      };
    } catch (failure) {
      if (failure instanceof TaskFailed) return { state: failure.state, reason: failure.reason };
      this.#scriptError ??= failure; // the function must not be able to catch it
      return { state: "failed", reason: String(failure) };
    }
  }
}

/** A crash comes before the next step, and lets the running steps end. */
class SimulatedTask extends RunningTask {
  readonly #broker: StandIn;
  readonly #steps: unknown[] = [];

  constructor(broker: StandIn, item: Fields) {
    super(broker, messageFrom(item), () => LEASE, { giveUp() {}, isLimited: true });
    this.#broker = broker;
  }

  protected override stepWrapper<T>(work: StepFunction<T>): StepFunction<T> {
    if (this.stepKey) return work;
    return (step) => {
      if (this.#broker.isCrashDue) return new Promise<T>(() => this.#broker.onCrash());
      const result = work(step);
      this.#steps.push(result);
      return result;
    };
  }

  async waitForSteps(): Promise<void> {
    await Promise.allSettled(this.#steps);
    await pause(0); // their rows
  }
}

function scripted(entry: unknown, input: unknown): unknown {
  return typeof entry === "function" ? entry(input) : entry;
}

function sentValue({ to, payload, encoding, headers }: Fields): {
  address: string;
  value: unknown;
} {
  return {
    address: to || headers[CAPABILITY],
    value: decodePayload(
      encoding ? fromBase64(payload) : new TextEncoder().encode(payload),
      headers,
    ),
  };
}
