/** Runs a copy of an agent, whose models and tools are steps. The agent of the program does not change. */

import { type ModelMessage, type TextStreamPart, ToolLoopAgent, type ToolSet } from "ai";
import { currentTask } from "../context.js";
import { invalidRequest, TaskFailed } from "../errors.js";
import { checkBudget } from "../frameworks/budget.js";
import { REFUSAL, type ToolCall } from "../frameworks/output.js";
import { checkApprovers } from "../questions.js";
import { kindOf, printedJson } from "../values.js";
import { header } from "../wire.js";
import { AgentRun, type RunOptions } from "./agent-run.js";
import { applyChanges, changesIn, copyOf, withCopy } from "./contexts.js";
import { placeholder } from "./conversation/messages.js";
import { stepModel } from "./models.js";
import { watchOtherModels } from "./other-models.js";
import { genAiSpan } from "./spans.js";
import { stepPolicy, stepTools } from "./tools.js";

// biome-ignore lint/suspicious/noExplicitAny: the program defines the options, the tools and the output
type AnyAgent = ToolLoopAgent<any, any, any, any>;
type Settings = AnyAgent["settings"];
type Generated = Pick<
  Awaited<ReturnType<AnyAgent["generate"]>>,
  "finalStep" | "responseMessages" | "text" | "output"
>;

export interface AgentOptions extends RunOptions {
  /** The call options, for the `callOptionsSchema` of the agent. */
  options?: unknown;
  /** Stores what a turn has changed in `toolsContext` and `runtimeContext` with the conversation, for its next turn. */
  keepContext?: boolean;
  /**
   * Runs `agent.stream`, and gets the parts of its `fullStream`, also in each replay. The parts of a
   * response come once it is stored. An error that it throws does not stop the agent, but replaces its result.
   */
  onPart?: (part: TextStreamPart<ToolSet>) => unknown;
}

export interface AgentResult {
  /** The text or the structured output of the agent, or the result of a hand-off. */
  output: unknown;
  /** The whole conversation. */
  messages: ModelMessage[];
}

/** A function for `work`. The payload is the prompt, and the output is the result. */
export function agentWorker(
  agent: AnyAgent,
  options: AgentOptions = {},
): (payload: unknown) => Promise<unknown> {
  checkArguments(agent, options);
  watchOtherModels();
  return (payload) =>
    withCopy(options, { options: options.options }, async (copy) => {
      const result = await runAgent(agent, promptOf(payload), { ...options, ...copy });
      return result.output;
    });
}

/** `agent.generate`, or with `onPart` `agent.stream`, inside the function of a worker. */
export async function runAgent(
  agent: AnyAgent,
  prompt: string | ModelMessage[],
  options: AgentOptions = {},
): Promise<AgentResult> {
  checkArguments(agent, options);
  const task = currentTask();
  if (!task) throw invalidRequest("`runAgent` needs the function of a worker");
  watchOtherModels();
  // The gateway for A2A gives each context a session. It yields to the program's own history.
  const isOfGateway = header(task.message.headers, "mq9-session")?.startsWith("a2a.");
  const hasHistory = typeof prompt !== "string" && prompt.length > 1;
  const conversation = options.conversation ?? !(isOfGateway && hasHistory);
  const run = new AgentRun(task, { ...options, conversation }, agent.settings);
  const span = {
    operation: "invoke_agent",
    target: agent.id ?? "",
    attributes: { "gen_ai.agent.name": agent.id },
  } as const;
  // The promise of a run that waits never settles, but its span must end.
  const until = () => task.signal;
  const { toolsContext, runtimeContext } = agent.settings;
  const contexts = { toolsContext, runtimeContext };
  const start = (copy: typeof contexts) =>
    genAiSpan(options.tracer, { ...span, until }, () =>
      runToEnd({ ...agent.settings, ...copy }, prompt, run, options),
    );
  return options.keepContext ? start(copyOf(contexts)) : withCopy(agent, contexts, start);
}

async function runToEnd(
  settings: Settings,
  prompt: string | ModelMessage[],
  run: AgentRun,
  { options, keepContext, onPart }: AgentOptions,
): Promise<AgentResult> {
  const earlier = await run.begin(prompt);
  const contexts = { toolsContext: settings.toolsContext, runtimeContext: settings.runtimeContext };
  const initial = keepContext && copyOf(contexts);
  if (initial) applyChanges(contexts, run.conversation.context);
  const responses: ModelMessage[] = [];
  const copy: AnyAgent = new ToolLoopAgent(stepSettings(settings, run));
  const generate = () => {
    const call: Parameters<AnyAgent["generate"]>[0] = {
      messages: [...earlier, ...responses],
      options,
      abortSignal: run.task.run.link.signal, // unlike `task.signal`, it lets the worker keep a suspended run
      onStart({ callId }) {
        run.callId = callId;
      },
      onStepEnd: (step) => emitOtherResults(step, run),
    };
    return onPart ? streamed(copy.stream(call), onPart) : copy.generate(call);
  };
  return run.within(async () => {
    for (;;) {
      const result = await generate();
      responses.push(...result.responseMessages);
      if (await answerApprovals(result, responses, run)) continue;
      await run.end(responses);
      if (initial) await run.conversation.keepContext(changesIn(initial, contexts));
      return {
        output: run.handOff ?? outputOf(settings, result),
        messages: [...earlier, ...responses],
      };
    }
  });
}

/** Pass on the parts of a stream. Returns and throws what `generate` would. */
async function streamed(
  starting: ReturnType<AnyAgent["stream"]>,
  onPart: NonNullable<AgentOptions["onPart"]>,
): Promise<Generated> {
  const result = await starting;
  const errors = [];
  for await (const part of result.fullStream) {
    if (part.type === "error") errors.push(part.error);
    // The agent goes on in the background, so an error must not end the function before it.
    else if (!errors.length)
      await (async () => onPart(part))().catch((error) => errors.push(error));
  }
  if (errors.length) throw errors[0];
  const [output] = await Promise.allSettled([result.output]);
  return {
    finalStep: await result.finalStep,
    responseMessages: await result.responseMessages,
    text: await result.text,
    get output() {
      if (output.status === "rejected") throw output.reason;
      return output.value;
    },
  };
}

/** Emit the results of calls that have reached no `execute`. */
function emitOtherResults(
  { content, toolCalls }: Generated["finalStep"],
  { output }: AgentRun,
): void {
  const isOther = ({ toolCallId }: ToolCall) =>
    toolCalls.some(
      (call) => call.toolCallId === toolCallId && (call.invalid || call.providerExecuted),
    );
  for (const part of content) {
    if (part.type === "tool-result" && isOther(part)) output.toolResult(part, part.output);
    if (part.type === "tool-error" && isOther(part)) output.toolError(part, part.error);
    if (part.type === "tool-approval-response" && !part.approved) output.toolDenied(part.toolCall);
  }
}

/** The hooks of the program can replace the tools and the model, so the adapter changes what they return. */
function stepSettings(settings: Settings, run: AgentRun): Settings {
  return {
    onError() {}, // by default, a stream prints the errors that `runAgent` throws
    ...settings,
    async prepareCall(first) {
      const call = (await settings.prepareCall?.(first)) ?? first;
      // A condition can read what a tool has changed since, so a replay continues as far as the earlier run.
      const conditions = [call.stopWhen ?? first.stopWhen ?? []].flat();
      const stopWhen = conditions.map(
        (isMet): typeof isMet =>
          async (steps) =>
            (await isMet(steps)) && !run.hasNextResponse,
      );
      return {
        ...call,
        tools: stepTools(call.tools ?? {}, run),
        toolApproval: stepPolicy(call.toolApproval, run),
        stopWhen: [...stopWhen, () => run.handOff !== undefined],
        async prepareStep(step) {
          const prepared = await call.prepareStep?.(step);
          return { ...prepared, model: stepModel(prepared?.model ?? step.model, run) };
        },
      };
    },
  };
}

/** Ask the caller, and add the answers to the messages. Returns whether there were any. */
async function answerApprovals(
  result: Generated,
  messages: ModelMessage[],
  run: AgentRun,
): Promise<boolean> {
  const content = [];
  for (const part of result.finalStep.content) {
    if (part.type !== "tool-approval-request" || part.isAutomatic) continue;
    const approved = await run.approve(part.toolCall);
    const { providerExecuted } = part.toolCall;
    const reason = approved ? undefined : REFUSAL;
    if (!approved) {
      run.output.toolDenied(part.toolCall);
      await run.keep(part.toolCall, () => ({ type: "execution-denied", reason }));
    }
    content.push({
      type: "tool-approval-response",
      approvalId: part.approvalId,
      approved,
      reason,
      providerExecuted,
    } as const);
  }
  if (!content.length) return false;
  // A call of a tool without `execute` beside them has no result, which the provider would reject.
  const asked = result.finalStep.content.flatMap((part) =>
    part.type === "tool-approval-request" ? part.toolCall.toolCallId : [],
  );
  const unanswered = openCalls(result).filter((call) => !asked.includes(call.toolCallId));
  messages.push(...unanswered.map(placeholder), { role: "tool", content });
  return true;
}

/** The calls of the last response that have no result. */
function openCalls({ finalStep: { content, toolCalls } }: Generated): ToolCall[] {
  const ended = content.flatMap((part) => {
    if (part.type === "tool-approval-response") return part.toolCall.toolCallId;
    return part.type === "tool-result" || part.type === "tool-error" ? part.toolCallId : [];
  });
  return toolCalls.filter((call) => !call.providerExecuted && !ended.includes(call.toolCallId));
}

/** A call of a tool without `execute` ends the agent, and its input is the answer. */
function outputOf(settings: Settings, result: Generated): unknown {
  const last = openCalls(result).find((call) => !settings.tools?.[call.toolName]?.execute);
  if (settings.output) return result.output;
  return last ? last.input : result.text;
}

function checkArguments(agent: AnyAgent, options: AgentOptions): void {
  const { budget = {}, toolsWithSteps = [], toolsOfCaller = [], ifBusy = "wait" } = options;
  if (!agent?.settings?.model)
    throw invalidRequest("the adapter needs a ToolLoopAgent: new ToolLoopAgent({ model, tools })");
  if (typeof toolsWithSteps !== "string" && !Array.isArray(toolsWithSteps))
    throw invalidRequest('`toolsWithSteps` needs a list of names, such as ["askUser"]');
  if (typeof toolsOfCaller !== "string" && !Array.isArray(toolsOfCaller))
    throw invalidRequest('`toolsOfCaller` needs a list of names, such as ["locate"]');
  if (!["wait", "interrupt", "refuse"].includes(ifBusy))
    throw invalidRequest('`ifBusy` must be "wait", "interrupt" or "refuse"');
  checkBudget(budget);
  checkToolApprovers(agent.settings, options.approvers);
}

/** With a misspelled name, everybody could approve the tool. */
function checkToolApprovers(settings: Settings, approvers: AgentOptions["approvers"]): void {
  const isByTool = kindOf(approvers) === "Object";
  if (!isByTool) checkApprovers(approvers);
  for (const [name, list] of isByTool ? Object.entries(approvers ?? {}) : []) {
    checkApprovers(list ?? []);
    const canBeTool = Object.hasOwn(settings.tools ?? {}, name) || settings.prepareCall;
    if (!canBeTool)
      throw invalidRequest(`\`approvers\` names ${name}, which is no tool of the agent`);
  }
}

function promptOf(payload: unknown): string {
  const isJson = (value: unknown): boolean =>
    value === null ||
    typeof value !== "object" ||
    ([Object, Array].includes(value.constructor as never) && Object.values(value).every(isJson));
  if (!isJson(payload))
    throw new TaskFailed(
      "this agent accepts text or JSON; for files, write a function that calls `runAgent`",
    );
  return typeof payload === "string" ? payload : printedJson(payload);
}
