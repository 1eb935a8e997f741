/** The most that a task and its subtasks may use of language models. The worker and the caller can each set a budget. */

import { invalidRequest, TaskFailed } from "../errors.js";
import type { Usage } from "../usage.js";
import { header } from "../wire.js";

const HEADERS = { modelCalls: "budget-model-calls", tokens: "budget-tokens" } as const;
const SHARED_HEADER = "budget-shared";
const LIMITS = ["modelCalls", "tokens"] as const;

/** The adapter checks it before each call, so the last call can exceed `tokens`. */
export interface Budget {
  modelCalls?: number;
  tokens?: number;
}

/** Throws INVALID_REQUEST. */
export function checkBudget(budget: Budget): void {
  const isLimit = ([name, limit]: [string, unknown]) =>
    name in HEADERS && (limit === undefined || (Number.isInteger(limit) && Number(limit) >= 0));
  if (typeof budget !== "object" || !Object.entries(budget).every(isLimit)) {
    throw invalidRequest(
      "a budget needs whole numbers: budget: { modelCalls: 20, tokens: 100_000 }",
    );
  }
}

/** The lower limits of this budget, that of an enclosing agent, and that in the headers of a task. Throws TaskFailed. */
export function budgetWithin(own: Budget, outer: Budget, headers: Record<string, string>): Budget {
  const budget: Budget = {};
  for (const name of LIMITS) {
    const text = header(headers, HEADERS[name])?.trim();
    if (text !== undefined && !/^[0-9]{1,15}$/.test(text)) {
      throw new TaskFailed(
        `the header ${HEADERS[name]} must be a whole number, such as 5000; it is ${text.slice(0, 60)}`,
      );
    }
    const limit = Math.min(
      own[name] ?? Infinity,
      outer[name] ?? Infinity,
      Number(text ?? Infinity),
    );
    if (limit < Infinity) budget[name] = limit;
  }
  return budget;
}

/** The headers that give a subtask what is left. */
export function restHeaders(budget: Budget, usage: Usage): Record<string, string> {
  const used = { modelCalls: usage.modelCalls, tokens: usage.inputTokens + usage.outputTokens };
  const names = LIMITS.filter((name) => name in budget);
  return Object.fromEntries(
    names.map((name) => [HEADERS[name], String(Math.max(0, (budget[name] ?? 0) - used[name]))]),
  );
}

/** The budgets of the ancestors of a subtask, by their depth. */
export type SharedBudgets = Record<number, Budget>;

export function sharedHeaders(budgets: SharedBudgets): Record<string, string> {
  const limits = Object.entries(budgets).map(([depth, budget]) => [
    depth,
    LIMITS.map((name) => budget[name] ?? null),
  ]);
  return { [SHARED_HEADER]: JSON.stringify(Object.fromEntries(limits)) };
}

/** The inverse of `sharedHeaders`. Throws TaskFailed. */
export function sharedIn(headers: Record<string, string>): SharedBudgets {
  try {
    const limits: Record<string, (number | null)[]> = JSON.parse(
      header(headers, SHARED_HEADER) || "{}",
    );
    const budgets = Object.entries(limits).map(([depth, [modelCalls, tokens]]) => {
      const budget = { modelCalls: modelCalls ?? undefined, tokens: tokens ?? undefined };
      checkBudget(budget);
      return [depth, budget];
    });
    return Object.fromEntries(budgets);
  } catch (failure) {
    throw new TaskFailed(`the header ${SHARED_HEADER} is not valid: ${failure}`);
  }
}

/** Throws TaskFailed unless the task may call a model once more. `usage` includes this call. */
export function checkCapacity(
  { modelCalls, tokens }: Budget,
  usage: Usage,
  hasResponse: boolean,
): void {
  if (modelCalls !== undefined && usage.modelCalls > modelCalls) {
    throw new TaskFailed(`the task has used its budget of ${modelCalls} model calls`);
  }
  if (tokens === undefined) return;
  const used = usage.inputTokens + usage.outputTokens;
  if (used >= tokens)
    throw new TaskFailed(`the task has used ${used} tokens, and its budget is ${tokens}`);
  if (hasResponse && !used) {
    throw new TaskFailed(
      "the task has a budget of tokens, but its model reports none: turn on its usage for streams",
    );
  }
}
