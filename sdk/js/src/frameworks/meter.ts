/** Counts the model calls of one run of a task, and checks its budgets before each call. */

import { newContext } from "../context.js";
import { KeyedSteps } from "../keyed-steps.js";
import type { RunningTask } from "../running-task.js";
import { type Tokens, type Usage, usageIn } from "../usage.js";
import type { Fields } from "../wire.js";
import {
  type Budget,
  checkCapacity,
  restHeaders,
  type SharedBudgets,
  sharedHeaders,
  sharedIn,
} from "./budget.js";
import { Queue } from "./queue.js";

const NO_USAGE: Usage = { modelCalls: 0, inputTokens: 0, outputTokens: 0 };

const meters = new WeakMap<RunningTask, Meter>();
const meteredCalls = newContext<{ isOpen: boolean }>();

/** What a call has used, and the name of the model in its response. @internal */
export interface Bill extends Tokens {
  model?: string;
}

/** Whether the caller works for a model call that is counted already. @internal */
export function isMetered(): boolean {
  return meteredCalls.getStore()?.isOpen ?? false;
}

/** All agents of the run share it, so it also knows the calls inside a tool, which the broker gets only later. @internal */
export class Meter {
  /** A model has answered, in this run or an earlier one. */
  hasResponse = false;
  readonly #shared: SharedBudgets;
  readonly #claims = new Queue();
  readonly #earlier = { ...NO_USAGE }; // what the task has used besides `billed`, at least; without the calls of subtasks
  readonly #billed = { ...NO_USAGE };
  #runningCalls = 0;

  constructor(
    private readonly task: RunningTask,
    private readonly steps: KeyedSteps,
  ) {
    this.#shared = sharedIn(task.message.headers);
  }

  static of(task: RunningTask): Meter {
    const meter = meters.get(task) ?? new Meter(task, new KeyedSteps(task));
    meters.set(task, meter);
    return meter;
  }

  /**
   * Inside a step: call a model if the budget permits it. After `onBilled`, the call counts even if
   * it fails.
   */
  async call<T>(
    model: string,
    budget: Budget,
    request: (onBilled: (bill: Bill) => void) => Promise<T>,
  ): Promise<T> {
    await this.#claims.run(async () => {
      if (this.#isLimited(budget)) await this.#check(budget);
      this.#runningCalls++;
    });
    const call: { isOpen: boolean; bill?: Bill } = { isOpen: true };
    const onBilled = (bill: Bill) => {
      call.bill = { ...call.bill, ...bill };
    };
    try {
      return await meteredCalls.run(call, () => request(onBilled));
    } finally {
      call.isOpen = false;
      this.#runningCalls--;
      if (call.bill) this.#add(model, call.bill);
    }
  }

  #add(requested: string, { model = requested, ...billed }: Bill): void {
    this.#billed.modelCalls++;
    this.#billed.inputTokens += billed.inputTokens ?? 0;
    this.#billed.outputTokens += billed.outputTokens ?? 0;
    this.task.countModelCall(model, billed);
  }

  /** The rest, for any agent, and the budgets that adapters share with parallel subtasks. */
  async headersForSubtask(budget: Budget): Promise<Record<string, string>> {
    if (!this.#isLimited(budget)) return {};
    const { ancestors, own } = await this.#claims.run(() => this.#claim(0));
    return {
      ...restHeaders(budget, own),
      ...sharedHeaders({ ...this.#shared, [ancestors.length]: budget }),
    };
  }

  #isLimited(budget: Budget): boolean {
    return Object.keys({ ...budget, ...this.#shared }).length > 0;
  }

  async #check(budget: Budget): Promise<void> {
    const { ancestors, own } = await this.#claim(1);
    try {
      for (const [depth, used] of ancestors.entries())
        checkCapacity(this.#shared[depth] ?? {}, used, false);
      checkCapacity(budget, own, this.hasResponse);
    } catch (failure) {
      await this.#claim(0);
      throw failure;
    }
  }

  /** The usage of each tree that contains the task, with running calls and so many more. */
  async #claim(more: number): Promise<{ ancestors: Usage[]; own: Usage }> {
    for (;;) {
      const knownCalls = this.#earlier.modelCalls;
      const reply = await this.#announce(this.#used(more).modelCalls);
      if (!reply.usage) {
        this.#learn((await this.steps.usage()) ?? NO_USAGE);
        return { ancestors: [], own: this.#used(more) };
      }
      const ancestors: Usage[] = reply.usage.map(
        (usage: Fields) => usageIn({ usage }).usage ?? NO_USAGE,
      );
      const tree = ancestors.pop() ?? NO_USAGE;
      this.#learn({ ...tree, modelCalls: reply.stored_calls });
      if (this.#earlier.modelCalls === knownCalls)
        return { ancestors, own: { ...this.#used(more), modelCalls: tree.modelCalls } };
    }
  }

  /** The reply has no `usage` for a plain message, or in a simulation. */
  async #announce(modelCalls: number): Promise<Fields> {
    if (!this.task.id) return {};
    return this.task.run.link.command("TASK.USAGE", { model_calls: modelCalls });
  }

  #used(more: number): Usage {
    const sum = (name: keyof Usage) => this.#earlier[name] + this.#billed[name];
    const modelCalls = sum("modelCalls") + this.#runningCalls + more;
    return { modelCalls, inputTokens: sum("inputTokens"), outputTokens: sum("outputTokens") };
  }

  #learn(stored: Usage): void {
    for (const name of Object.keys(NO_USAGE) as (keyof Usage)[]) {
      this.#earlier[name] = Math.max(this.#earlier[name], stored[name] - this.#billed[name]);
    }
  }
}
