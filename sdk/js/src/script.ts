/** What a test says about the world of a function: answers, results of subtasks, and signals. */

import { invalidRequest } from "./errors.js";

/** What the world around a function does. Each value can be an `After` or an `InOrder`. */
export interface Script {
  /** By the name of the question, or else by its text: the answer, or a function of the question. Without one, the deadline passes. */
  answers?: Record<string, unknown>;
  /** By address, or by the description of a Capability: the result, or a function of the payload, which can throw TaskFailed. */
  subtasks?: Record<string, unknown>;
  /** Names with their values. Without `After`, they have arrived before the task begins. */
  signals?: Record<string, unknown> | [name: string, value: unknown][];
  /**
   * Cancels the task when it has stored this step, or has begun this sleep, wait, question or
   * subtask. Its compensation then runs.
   */
  cancelAt?: string;
  /** The worker crashes after each step, before its next new work. So the function repeats what it does outside its steps. */
  crashAfterEachStep?: boolean;
}

/**
 * A value that comes late: `new After(86_400_000, true)`
 *
 * The time counts from the question, from the start of the subtask, or for a signal from the start
 * of the task.
 */
export class After {
  constructor(
    readonly delayMs: number,
    readonly value: unknown = true,
  ) {
    if (!(Number.isFinite(delayMs) && delayMs >= 0))
      throw invalidRequest(`\`After\` needs milliseconds first, and not ${delayMs}`);
  }
}

/**
 * An answer of one user, for `approvers` and `lastAnswer`: `new AnswerBy("ana", true, { groups: ["finance"] })`
 *
 * Other answers in a script have no user, and count also for a question with approvers.
 */
export class AnswerBy {
  constructor(
    readonly user: string,
    readonly value: unknown = true,
    readonly options: { groups?: readonly string[]; onBehalfOf?: string } = {},
  ) {}

  /** @internal */
  isAmong(approvers: string[]): boolean {
    const groups = (this.options.groups ?? []).map((name) => `group:${name}`);
    return [this.user, ...groups].some((name) => approvers.includes(name));
  }
}

/** One value for each question or subtask with the same name, or several signals. */
export class InOrder {
  readonly values: unknown[];

  constructor(...values: unknown[]) {
    this.values = values;
  }
}

type Timed = Pick<After, "delayMs" | "value">;

/** Supplies the answers or the subtasks of one simulation. @internal */
export class ScriptedValues {
  readonly #usedCounts = new Map<string, number>();

  constructor(private readonly entries: Record<string, unknown> = {}) {}

  has(key: unknown): key is string {
    return Object.hasOwn(this.entries, String(key));
  }

  /** The value can be a function: see `resolved`. */
  next(key: string): Timed {
    const entry = this.entries[key];
    if (!(entry instanceof InOrder)) return timed(entry);
    const index = this.#usedCounts.get(key) ?? 0;
    if (index === entry.values.length)
      throw new Error(
        `the function needs value ${index + 1} for "${key}", but the script has only ${index}`,
      );
    this.#usedCounts.set(key, index + 1);
    return timed(entry.values[index]);
  }
}

/** Call a function of the script, which can return an `After` too. @internal */
export async function resolved({ delayMs, value }: Timed, input: unknown): Promise<Timed> {
  const given = timed(await (typeof value === "function" ? value(input) : value));
  return { delayMs: delayMs + given.delayMs, value: given.value };
}

/** The signals of a script, in the order of their arrival. @internal */
export function signalsOf({ signals = [] }: Script): (Timed & { name: string })[] {
  const entries = Array.isArray(signals) ? signals : Object.entries(signals);
  const all = entries.flatMap(([name, entry]) => {
    const values = entry instanceof InOrder ? entry.values : [entry];
    return values.map((value) => ({ name, ...timed(value) }));
  });
  return all.sort((one, other) => one.delayMs - other.delayMs);
}

function timed(value: unknown): Timed {
  return value instanceof After ? value : { delayMs: 0, value };
}
