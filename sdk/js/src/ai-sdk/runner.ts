/** Runs a copy of an agent, whose models and tools are steps. The agent of the program does not change. */

import { type ModelMessage, ToolLoopAgent } from "ai";
import { currentTask } from "../context.js";
import { invalidRequest, TaskFailed } from "../errors.js";
import { AgentRun, type RunOptions } from "./agent-run.js";
import { checkBudget } from "./budget.js";
import { stepModel } from "./models.js";
import { genAiSpan } from "./spans.js";
import { fromStored, toStored } from "./stored-values.js";
import { REFUSAL, stepTools } from "./tools.js";

// biome-ignore lint/suspicious/noExplicitAny: the program defines the options, the tools and the output
type AnyAgent = ToolLoopAgent<any, any, any, any>;
type Settings = AnyAgent["settings"];
type Generated = Awaited<ReturnType<AnyAgent["generate"]>>;

export interface AgentOptions extends RunOptions {
  /** For the `callOptionsSchema` of the agent. */
  options?: unknown;
}

export interface AgentResult {
  /** The text or the structured output of the agent, or the result of a hand-off. */
  output: unknown;
  /** The whole conversation. */
  messages: ModelMessage[];
}

/** A function for `work`. The payload is the prompt, and the output is the result. */
export function agentWorker(agent: AnyAgent, options: AgentOptions = {}): (payload: unknown) => Promise<unknown> {
  checkArguments(agent, options);
  return async (payload) => (await runAgent(agent, promptOf(payload), options)).output;
}

/** `agent.generate` inside the function of a worker. */
export async function runAgent(
  agent: AnyAgent,
  prompt: string | ModelMessage[],
  options: AgentOptions = {},
): Promise<AgentResult> {
  checkArguments(agent, options);
  const task = currentTask();
  if (!task) throw invalidRequest("`runAgent` needs the function of a worker");
  const run = new AgentRun(task, options);
  const span = { operation: "invoke_agent", target: agent.id ?? "", attributes: { "gen_ai.agent.name": agent.id } } as const;
  return new Promise((resolve, reject) => {
    const traced = genAiSpan(options.tracer, span, () => {
      const running = runToEnd(agent, prompt, run, options.options);
      running.then(resolve, reject);
      // The promise of a run that waits never settles, but its span must end.
      return Promise.race([running, new Promise((end) => task.signal.addEventListener("abort", end))]);
    });
    traced.catch(() => {}); // the caller gets the error
  });
}

async function runToEnd(
  agent: AnyAgent,
  prompt: string | ModelMessage[],
  run: AgentRun,
  options: unknown,
): Promise<AgentResult> {
  await run.begin(toStored(prompt));
  const { history, quotation } = run.earlier;
  const messages: ModelMessage[] = [
    ...(history ? fromStored<ModelMessage[]>(history) : []),
    ...(quotation ? [{ role: "user", content: quotation } as const] : []),
    ...(typeof prompt === "string" ? [{ role: "user", content: prompt } as const] : prompt),
  ];
  const copy: AnyAgent = new ToolLoopAgent(stepSettings(agent.settings, run));
  try {
    for (;;) {
      const result = await copy.generate({ messages, options, abortSignal: run.task.signal });
      messages.push(...result.responseMessages);
      if (await answerApprovals(result, messages, run)) continue;
      await run.end(() => toStored(messages));
      return { output: run.handOff ?? outputOf(agent, result), messages };
    }
  } catch (failure) {
    throw run.forWorker(failure);
  }
}

/** The hooks of the program can replace the tools and the model, so the adapter changes what they return. */
function stepSettings(settings: Settings, run: AgentRun): Settings {
  return {
    ...settings,
    async prepareCall(first) {
      const call = (await settings.prepareCall?.(first)) ?? first;
      return {
        ...call,
        tools: stepTools(call.tools ?? {}, run),
        stopWhen: [call.stopWhen ?? first.stopWhen ?? [], () => run.handOff !== undefined].flat(),
        async prepareStep(step) {
          const prepared = await call.prepareStep?.(step);
          return { ...prepared, model: stepModel(prepared?.model ?? step.model, run) };
        },
      };
    },
  };
}

/** Ask the caller, and add the answers to the messages. Returns whether there were any. */
async function answerApprovals(result: Generated, messages: ModelMessage[], run: AgentRun): Promise<boolean> {
  const content = [];
  for (const part of result.finalStep.content) {
    if (part.type !== "tool-approval-request" || part.isAutomatic) continue;
    const approved = await run.approve(part.toolCall);
    const { providerExecuted } = part.toolCall;
    const reason = approved ? undefined : REFUSAL;
    content.push({ type: "tool-approval-response", approvalId: part.approvalId, approved, reason, providerExecuted } as const);
  }
  if (content.length) messages.push({ role: "tool", content });
  return content.length > 0;
}

/** A call of a tool without `execute` ends the agent, and its input is the answer. */
function outputOf({ settings }: AnyAgent, result: Generated): unknown {
  const last = result.finalStep.toolCalls.find((call) => !call.providerExecuted && !settings.tools?.[call.toolName]?.execute);
  if (settings.output) return result.output;
  return last && !last.invalid ? last.input : result.text;
}

function checkArguments(agent: AnyAgent, { budget = {}, toolsWithSteps = [] }: AgentOptions): void {
  if (!agent?.settings?.model) throw invalidRequest("the adapter needs a ToolLoopAgent: new ToolLoopAgent({ model, tools })");
  if (!Array.isArray(toolsWithSteps)) throw invalidRequest('`toolsWithSteps` needs a list of names, such as ["askUser"]');
  checkBudget(budget);
}

function promptOf(payload: unknown): string {
  const isJson = (value: unknown): boolean =>
    value === null ||
    typeof value !== "object" ||
    ([Object, Array].includes(value.constructor as never) && Object.values(value).every(isJson));
  if (!isJson(payload))
    throw new TaskFailed("this agent accepts text or JSON; for files, write a function that calls `runAgent`");
  return typeof payload === "string" ? payload : JSON.stringify(payload);
}
