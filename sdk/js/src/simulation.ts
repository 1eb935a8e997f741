/** Runs the function of a worker in a unit test: without a broker, with scripted answers, subtasks and signals. */

import { ANSWERED } from "./answer-records.js";
import { CLEANUP_OF } from "./cleanup.js";
import { type RetryLater, TaskFailed } from "./errors.js";
import { asTaskFailed, deciding, hasCode } from "./failures.js";
import { inputJson, resultIn } from "./history.js";
import type { Lease } from "./leases.js";
import type { Payload } from "./message.js";
import { fits } from "./questions.js";
import { Event } from "./retry.js";
import { CAPABILITY } from "./routing.js";
import { RunningTask } from "./running-task.js";
import { AnswerBy, resolved, type Script, ScriptedValues, signalsOf } from "./script.js";
import { CONTINUED, RECORD } from "./snapshots.js";
import { StandIn, type StoredTask } from "./stand-in.js";
import type { StepFunction } from "./steps.js";
import { asciiJson, decodePayload, jsonCopy, printedJson } from "./values.js";
import { pause, Suspended } from "./waits.js";
import { encodeMessage, type Fields, messageFrom } from "./wire.js";
import type { WorkFunction } from "./workers.js";

const ADDRESS = "simulation";
const RUNS_MAX = 1000;
const CANCELABLE_KINDS = ["step", "sleep", "wait", "signal"]; // the rows at which `cancelAt` applies
const CANCELED = { state: "canceled", reason: "the test has canceled the task" };
const LEASE = {
  mailAddress: ADDRESS,
  groupName: "default",
  fence: "simulated",
  lengthMs: 30_000,
} as Lease;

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
  /** Where a replay has differed from the first run, or can differ. */
  warnings: string[];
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

interface ScriptedAnswer {
  dueMs: number;
  value: unknown;
  from?: AnswerBy;
}

/** A replay does not match its journal. @internal */
export class Paused extends Error {}

/** One task from its start to its end. @internal */
export class Simulation {
  /** Where the crash with the given number has happened. */
  crashPoint = "";
  readonly #broker: StandIn;
  readonly #answers: ScriptedValues;
  readonly #children: ScriptedValues;
  readonly #questions: unknown[] = [];
  readonly #subtasks: Outcome["subtasks"] = [];
  /** The answers to open questions, by `question_key`. A task asks again if another wait ends first. */
  readonly #lateAnswers = new Map<string, ScriptedAnswer>();
  #task?: SimulatedTask;
  #runs = 0;
  #stepCount = 0;
  #scriptError?: unknown;
  #phase: "task" | "canceled" | "cleanup" = "task";
  /** What the function has returned just before a crash. */
  #lostResult?: string;
  readonly #warnings: string[] = [];

  /** The worker crashes once after `crashNumber` steps, or else after the last line. 0: never. */
  constructor(
    private readonly work: WorkFunction,
    private readonly payload: Payload,
    private readonly script: Script,
    private readonly crashNumber = 0,
  ) {
    this.#answers = new ScriptedValues(script.answers);
    this.#children = new ScriptedValues(script.subtasks);
    this.#broker = new StandIn({
      runChild: (item, name) => this.#runChild(item, name),
      onStored: (row) => this.#onStored(row),
      maySuspendFor: (child) => Boolean(this.#task?.run.waits.maySuspendFor(child)),
    });
  }

  async run(): Promise<Outcome> {
    const broker = this.#broker;
    const startMs = broker.nowMs;
    const signals = signalsOf(this.script).map(({ name, value, delayMs }, index) => {
      const sent = jsonCopy(value, "signal");
      return { number: index + 1, name, value: sent, time_ms: startMs + Math.ceil(delayMs) };
    });
    const task: StoredTask = { rows: [], signals };
    const { state, result = null, reason = "" } = await this.#runTask("task", task, {});
    const { cancelAt } = this.script;
    if (cancelAt !== undefined && this.#phase !== "canceled")
      throw new Error(
        `the task is ${state}, and has not reached cancelAt: "${cancelAt}". ${reason}`.trim(),
      );
    this.#phase = "cleanup";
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
      warnings: this.#warnings,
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
        payload: raw.toBase64(),
      });
      if (this.#scriptError) throw this.#scriptError;
      const { state, wait, pause } = broker.lastUpdate;
      if (state === "input-required" && this.#cancelsAt(...namesOfQuestion(broker.lastUpdate)))
        this.#questions.push(broker.lastUpdate.event);
      if (this.#phase === "canceled") return CANCELED;
      if (pause)
        throw new Paused(
          `the task is paused: ${pause.reason}; expected ${pause.expected}, and got ${pause.actual}`,
        );
      if (state === "input-required") {
        const answer = await this.#answer(task, broker.lastUpdate);
        if (!answer) return { state: "failed", reason: "nobody has answered before the deadline" };
        delivery = answer;
      } else if (state) {
        return broker.lastUpdate;
      } else if (wait) {
        delivery = this.#continuation(task, wait);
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
    this.#task = task;
    try {
      await task.load();
      task.run.onUnfitAnswer = (problem) => {
        this.#scriptError ??= problem;
      };
      const running = task.execute(this.work, task.message.value);
      const result = await Promise.race([
        running,
        hasCrashed.wait().then(() => task.waitForSteps()),
      ]);
      await task.end();
      await task.flushOutput();
      if (!task.isSuspended && !broker.isCrashDue) this.#onReturned(result);
      if (!task.isSuspended && !broker.isCrashDue) await task.complete(result);
    } catch (thrown) {
      await task.end();
      if (this.#phase === "canceled") return;
      const failure = deciding(thrown, (each) => task.isFinal(each));
      if (hasCode<RetryLater>(failure, "RETRY_LATER"))
        broker.elapsedMs += task.withinTimeouts(failure, thrown).delayMs;
      else if (!task.isFinal(failure) && !task.isSuspended) throw failure;
      else if (!task.isSuspended && !broker.isCrashDue) await task.fail(asTaskFailed(failure));
    }
  }

  #onStored({ kind, name, error }: Fields): void {
    if (kind === "warning") this.#warnings.push(error);
    if (CANCELABLE_KINDS.includes(kind)) this.#cancelsAt(name);
    if (kind !== "step") return;
    this.#stepCount += 1;
    if (this.script.crashAfterEachStep) this.#broker.isCrashDue = true;
    if (this.#stepCount === this.crashNumber) this.#crash(`step ${this.#stepCount}, "${name}"`);
  }

  /** The function has returned, and its result is not stored yet. */
  #onReturned(result: unknown): void {
    if (!this.crashNumber || this.#phase !== "task") return;
    const json = inputJson(result ?? null, "result");
    if (!this.crashPoint) {
      this.#lostResult = json;
      this.#crash("the last line");
    } else if (this.#lostResult && this.#lostResult !== json) {
      this.#warnings.push("a replay has returned another result than the first run");
    }
  }

  #crash(point: string): void {
    this.crashPoint = point;
    this.#broker.isCrashDue = true;
  }

  /** Cancel the task if the script has one of these names. Its run then ends as in a crash. */
  #cancelsAt(...names: unknown[]): boolean {
    const { cancelAt } = this.script;
    if (this.#phase !== "task" || cancelAt === undefined || !names.includes(cancelAt)) return false;
    this.#phase = "canceled";
    this.#broker.isCrashDue = true;
    return true;
  }

  /** Undefined if the question has no answer and no default. */
  async #answer(task: StoredTask, asked: Fields): Promise<Delivery | undefined> {
    const broker = this.#broker;
    const { event: question, ask = {}, wait, question_key: key } = asked;
    const { nowMs } = broker;
    const answer = this.#lateAnswers.get(key) ?? (await this.#scriptedAnswer(asked, nowMs));
    const deadlineMs = nowMs + (ask.timeout_ms ?? Infinity);
    const endMs = Math.min(answer?.dueMs ?? Infinity, deadlineMs);
    if (endMs > nowMs && broker.wakeMs(task, wait) < endMs) {
      if (answer) this.#lateAnswers.set(key, answer);
      return this.#continuation(task, wait);
    }
    if (endMs === Infinity) throw new Error(`the script has no answer to ${printedJson(question)}`);
    this.#lateAnswers.delete(key);
    broker.elapsedMs += Math.max(0, endMs - nowMs);
    const recorded = (fields: Fields) => ({
      [ANSWERED]: asciiJson({ ...fields, time_ms: broker.nowMs }, "record"),
    });
    if (answer && answer.dueMs <= deadlineMs) {
      const { value, from } = answer;
      return {
        value,
        headers: recorded({ user: from?.user, on_behalf_of: from?.options.onBehalfOf }),
      };
    }
    if (!("default" in ask)) return undefined;
    return {
      value: ask.default,
      headers: { "mq9-default": "true", ...recorded({ default: true }) },
    };
  }

  async #scriptedAnswer(asked: Fields, nowMs: number): Promise<ScriptedAnswer | undefined> {
    const { event: question, ask = {} } = asked;
    this.#questions.push(question);
    const key = namesOfQuestion(asked).find((each) => this.#answers.has(each));
    if (key === undefined) return undefined;
    const { delayMs, value: given } = await resolved(this.#answers.next(key), question);
    const from = given instanceof AnswerBy ? given : undefined;
    const value = from ? from.value : given;
    if (from && ask.approvers && !from.isAmong(ask.approvers))
      throw new Error(`${from.user} is no approver of the question ${printedJson(question)}`);
    if (!fits(value, ask))
      throw new Error(
        `the answer in the script does not fit the question ${printedJson(question)}`,
      );
    return { dueMs: nowMs + Math.ceil(delayMs), value, from };
  }

  #continuation(task: StoredTask, wait: Fields): Delivery {
    const wakeMs = this.#broker.wakeMs(task, wait);
    if (wakeMs === Infinity)
      throw new Error(`the script has no further signal ${wait.signals?.join(" or ")}`);
    this.#broker.advance(wakeMs);
    return { value: this.payload, headers: { [CONTINUED]: "true" } };
  }

  async #runChild(item: Fields, name?: string): Promise<Fields> {
    const { address, value } = sentValue(item);
    this.#subtasks.push({ address, value });
    if (this.#cancelsAt(address, name)) {
      this.#broker.onCrash();
      throw new Suspended();
    }
    let delayMs = 0;
    try {
      if (!this.#children.has(address)) throw new Error(`the script has no subtask for ${address}`);
      const entry = this.#children.next(address);
      delayMs = entry.delayMs; // also if its function throws
      const end = await resolved(entry, value);
      delayMs = end.delayMs;
      if (end.value instanceof TaskFailed) throw end.value;
      return { delayMs, state: "completed", result: jsonCopy(end.value, "result") };
    } catch (failure) {
      if (failure instanceof TaskFailed)
        return { delayMs, state: failure.state, reason: failure.reason };
      this.#scriptError ??= failure; // the function must not be able to catch it
      return { state: "failed", reason: String(failure) };
    }
  }
}

/**
 * The name and the text of the question in a TASK.UPDATE, and the tool that it is about. Only its
 * snapshot has the name.
 */
function namesOfQuestion({ event, snapshot }: Fields): unknown[] {
  return [snapshot[RECORD].marks?.at(-1).name, event, event?.approve ?? event?.call];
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

function sentValue({ to, payload, encoding, headers }: Fields): {
  address: string;
  value: unknown;
} {
  return {
    address: to || headers[CAPABILITY],
    value: decodePayload(
      encoding ? Uint8Array.fromBase64(payload) : new TextEncoder().encode(payload),
      headers,
    ),
  };
}
