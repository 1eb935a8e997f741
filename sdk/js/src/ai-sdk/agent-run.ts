/**
 * One run of an agent inside a task: the adapter passes each call of a model or a tool to it.
 *
 * Each call has a key that is the same in all runs. It consists of the scope, which names this run of the agent, the number of the
 * model response, and for a tool the call as the model has written it.
 */

import { Mq9Error } from "../errors.js";
import { hasCode } from "../failures.js";
import { hash } from "../history.js";
import { KeyedSteps } from "../keyed-steps.js";
import type { Capability } from "../message.js";
import type { RunningTask } from "../running-task.js";
import { newId } from "../sealing.js";
import type { Tokens, Usage } from "../usage.js";
import { type Budget, budgetWithin, checkRoom, restHeaders } from "./budget.js";
import { type Earlier, readEarlier } from "./conversation.js";
import { genAiSpan, type Tracer } from "./spans.js";

const ARGUMENT_CHARS_MAX = 10_000; // with these, a question fits into an event
const PART_CHARS_MAX = 4000; // with these, a part is below its limit, also as sealed JSON
const NAME_CHARS_MAX = 60; // of a tool in the name of a row
const REFUSED_STATUSES = [400, 404, 413, 422]; // of HTTP: the request is too long or not valid, or the model does not exist
// Characters that a person does not see.
const HIDDEN = /[\u007f-\u009f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb\u{e0000}-\u{e007f}]/gu;

/** The options that do not go to the agent. */
export interface RunOptions {
  budget?: Budget;
  /** The tools that use `currentTask()` to ask, wait or call. They are no steps themselves. */
  toolsWithSteps?: readonly string[];
  /** With false, models return whole responses. */
  stream?: boolean;
  /** That of the first step. */
  name?: string;
  tracer?: Tracer;
}

/** @internal */
export interface ToolCall {
  toolName: string;
  toolCallId: string;
  input: unknown;
}

/** `value` is the response as JSON. `model` is the name in the response. @internal */
export interface ModelReply extends Tokens {
  value: unknown;
  model?: string;
}

/** @internal */
export class AgentRun {
  earlier: Earlier = {};
  /** The result of the agent that has taken the task over. */
  handOff?: string;
  readonly #steps: KeyedSteps;
  readonly #budget: Budget;
  readonly #historyForm: string;
  readonly #decisions = new Map<string, boolean>(); // by the name of the question
  readonly #used: Usage = { modelCalls: 0, inputTokens: 0, outputTokens: 0 }; // inside a step, the broker gets it only later
  #scope = "";
  #responses = 0;
  #ofRequest?: unknown; // the error of the latest model call
  #deciding?: unknown; // an error for the worker. The SDK turns the errors of tools into a text for the model

  constructor(
    readonly task: RunningTask,
    readonly options: RunOptions,
  ) {
    this.#steps = new KeyedSteps(task);
    this.#budget = budgetWithin(options.budget ?? {}, task.message.headers);
    this.#historyForm = this.#steps.isInStep ? "" : `ai-sdk ${options.name ?? "agent"}`;
  }

  /** The first step. `prompt` is JSON, and distinguishes this agent from others in the same task. */
  async begin(prompt: unknown): Promise<void> {
    const first = async () => ({
      scope: newId(),
      ...(this.#historyForm ? await readEarlier(this.#steps, this.task.message, this.#historyForm) : {}),
    });
    const { scope, ...earlier } = await this.task.step(this.options.name ?? "agent", first, { input: prompt });
    this.#scope = scope;
    this.earlier = earlier;
  }

  /** The agent has its result. `history` returns the whole conversation as JSON. */
  async end(history: () => unknown): Promise<void> {
    this.#check();
    const { session } = this.earlier;
    if (session) await this.#steps.addHistory({ session, form: this.#historyForm, history: history() });
  }

  /** The error that the worker gets. Another attempt would get the same stored responses, so the SDK would give up again. */
  forWorker(failure: unknown): unknown {
    if (this.#deciding) return this.#deciding;
    const { name = "", statusCode = 0 } = Object(failure);
    const isFinal = this.#ofRequest ? REFUSED_STATUSES.includes(statusCode) : name.startsWith("AI_");
    if (isFinal && failure instanceof Error) this.#steps.makeFinal(failure);
    return failure;
  }

  // --- Models -----------------------------------------------------------------------------------------------------

  /** The stored response, or that of the request. */
  async callModel(model: { modelId: string; provider: string }, request: () => Promise<ModelReply>): Promise<unknown> {
    this.#check();
    const key = `${this.#scope} ${this.#responses}`;
    const response = await this.#watched(this.#steps.step("model", key, () => this.#request(model, request)));
    this.#responses++;
    this.#ofRequest = undefined;
    return response;
  }

  async #request({ modelId, provider }: { modelId: string; provider: string }, request: () => Promise<ModelReply>) {
    if (Object.keys(this.#budget).length) checkRoom(this.#budget, await this.#usage());
    const attributes = { "gen_ai.provider.name": provider.split(".")[0], "gen_ai.request.model": modelId };
    return genAiSpan(this.options.tracer, { operation: "chat", target: modelId, attributes }, async (span) => {
      const reply = await request().catch((failure) => {
        this.#ofRequest = failure;
        throw failure;
      });
      const { model = modelId, inputTokens = 0, outputTokens = 0 } = reply;
      span?.setAttributes({
        "gen_ai.response.model": model,
        "gen_ai.usage.input_tokens": inputTokens,
        "gen_ai.usage.output_tokens": outputTokens,
      });
      this.#used.modelCalls++;
      this.#used.inputTokens += inputTokens;
      this.#used.outputTokens += outputTokens;
      this.task.countModelCall(model, { inputTokens, outputTokens });
      return reply.value;
    });
  }

  /** Add tokens to the live output. Some models send their whole response at once. */
  emitText(text: string): void {
    const characters = [...text];
    for (let start = 0; start < characters.length; start += PART_CHARS_MAX) {
      this.task.emit(characters.slice(start, start + PART_CHARS_MAX).join(""));
    }
  }

  async #usage(): Promise<Usage> {
    const stored = await this.#steps.usage();
    return stored && stored.modelCalls >= this.#used.modelCalls ? stored : this.#used;
  }

  // --- Tools ------------------------------------------------------------------------------------------------------

  /** The stored result, or that of the function, which must be JSON. */
  callTool(call: ToolCall, work: () => Promise<unknown>): Promise<unknown> {
    const { toolName, toolCallId } = call;
    const attributes = { "gen_ai.tool.name": toolName, "gen_ai.tool.call.id": toolCallId, "gen_ai.tool.type": "function" };
    const traced = () => genAiSpan(this.options.tracer, { operation: "execute_tool", target: toolName, attributes }, work);
    return this.#steps.step(`tool ${toolName.slice(0, NAME_CHARS_MAX)}`, this.#keyOf(call), traced);
  }

  /** Around each tool: the worker must get errors such as TaskFailed. */
  async guard<T>(work: () => Promise<T>): Promise<T> {
    this.#check();
    return this.#watched(work());
  }

  /** Ask the caller whether the tool may run. */
  async approve(call: ToolCall): Promise<boolean> {
    const name = this.#questionName(call);
    if (!this.#decisions.has(name)) {
      const question = { approve: call.toolName, arguments: shownArguments(call.input) };
      this.#decisions.set(name, await this.task.ask(question, { name, type: "boolean" }));
    }
    return this.#decisions.get(name) === true;
  }

  /** Whether the caller has refused this call in an earlier run, and the present code does not ask. */
  async wasRefused(call: ToolCall): Promise<boolean> {
    const name = this.#questionName(call);
    return (this.#decisions.has(name) || this.#steps.hasAnswer(name)) && !(await this.approve(call));
  }

  /** The result of a subtask, which gets the rest of the budget. Throws TaskFailed. */
  async callAgent(agent: string | Capability, text: string, call: ToolCall): Promise<unknown> {
    const headers = Object.keys(this.#budget).length ? restHeaders(this.#budget, await this.#usage()) : {};
    return this.task.call(agent, text, { name: `${call.toolName.slice(0, NAME_CHARS_MAX)} ${this.#keyOf(call)}`, headers });
  }

  #questionName(call: ToolCall): string {
    return `approve ${call.toolName.slice(0, NAME_CHARS_MAX)} ${this.#keyOf(call)}`;
  }

  /** Some providers use the same ids in each response. */
  #keyOf({ toolName, toolCallId }: ToolCall): string {
    return hash(JSON.stringify([this.#scope, this.#responses, toolName, toolCallId])).slice(0, 12);
  }

  #check(): void {
    if (this.#deciding) throw this.#deciding;
  }

  async #watched<T>(work: Promise<T>): Promise<T> {
    try {
      return await work;
    } catch (failure) {
      if (failure instanceof Mq9Error || isForWorker(failure)) this.#deciding ??= failure;
      throw failure;
    }
  }
}

/** @internal */
export function isForWorker(failure: unknown): boolean {
  return hasCode(failure, "TASK_FAILED") || hasCode(failure, "RETRY_LATER");
}

/** For a person who decides about the call. */
function shownArguments(input: unknown): unknown {
  const text = (JSON.stringify(input) ?? "null").replace(HIDDEN, "\ufffd");
  const hidden = text.length - ARGUMENT_CHARS_MAX;
  return hidden > 0 ? `${[...text].slice(0, ARGUMENT_CHARS_MAX).join("")} [${hidden} more characters]` : JSON.parse(text);
}
