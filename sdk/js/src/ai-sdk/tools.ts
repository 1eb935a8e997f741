/** Makes each call of a tool a step, and another agent of mq9 a tool. */

import { jsonSchema, type Tool, type ToolSet } from "ai";
import { invalidRequest, isError, TaskFailed } from "../errors.js";
import type { Capability } from "../message.js";
import { type AgentRun, isForWorker, type ToolCall } from "./agent-run.js";
import { fromStored, toStored } from "./stored-values.js";

/** For the model. @internal */
export const REFUSAL = "The user has refused this call.";
const SUBTASK = Symbol("subtask");

interface Subtask {
  agent: string | Capability;
  handOff?: boolean;
}

/** A tool that gives a subtask to an agent of mq9, by name, address or Capability. With `handOff`, its result ends the agent. */
export function agentTool(agent: string | Capability, description: string, { handOff }: { handOff?: boolean } = {}): Tool {
  const tool = {
    description,
    inputSchema: jsonSchema({
      type: "object",
      properties: { text: { type: "string" } },
      required: ["text"],
      additionalProperties: false,
    }),
    execute: () => Promise.reject(invalidRequest("an `agentTool` needs `agentWorker` or `runAgent`")),
    [SUBTASK]: { agent, handOff },
  };
  return tool;
}

/** @internal */
export function stepTools(tools: ToolSet, run: AgentRun): ToolSet {
  return Object.fromEntries(
    Object.entries(tools).map(([name, tool]) => [name, tool.execute ? stepTool(name, tool, run) : tool]),
  );
}

function stepTool(toolName: string, tool: Tool & { [SUBTASK]?: Subtask }, run: AgentRun): Tool {
  const execute = (input: unknown, options: { toolCallId: string }) =>
    run.guard(async () => {
      const call = { toolName, toolCallId: options.toolCallId, input };
      const work = () => lastOutput(tool.execute?.(input, options as never));
      if (await run.wasRefused(call)) throw new Error(REFUSAL);
      if (tool[SUBTASK]) return askAgent(tool[SUBTASK], call, run);
      if (run.options.toolsWithSteps?.includes(toolName)) return work();
      const outcome = (await run.callTool(call, () => outcomeOf(toolName, work))) as Outcome;
      if (outcome.error !== undefined) throw Object.assign(new Error(outcome.error), { name: outcome.name });
      return fromStored(outcome.output);
    });
  return { ...tool, execute } as Tool;
}

interface Outcome {
  output?: unknown;
  error?: string;
  name?: string;
}

/** The model gets the text of an error, so a later run must get it too. */
async function outcomeOf(toolName: string, work: () => Promise<unknown>): Promise<Outcome> {
  try {
    return { output: toStored(await work()) };
  } catch (failure) {
    const { name = "Error", message = String(failure) } = Object(failure);
    if (!isForWorker(failure)) return { error: message, name };
    if (!message.includes("cannot be inside a step")) throw failure;
    throw new TaskFailed(`the tool ${toolName} waits: pass toolsWithSteps: ["${toolName}"] to the adapter`);
  }
}

/** A tool can be a generator, whose last value is its result. */
async function lastOutput(result: unknown): Promise<unknown> {
  if (!(Symbol.asyncIterator in Object(result))) return result;
  let last: unknown;
  for await (const each of result as AsyncIterable<unknown>) last = each;
  return last;
}

/** A model also gets the failure of the subtask as text, but a hand-off fails the task. */
async function askAgent({ agent, handOff }: Subtask, call: ToolCall, run: AgentRun): Promise<string> {
  const { text } = Object(call.input);
  if (typeof text !== "string") throw new Error("the tool needs `text`");
  try {
    const result = await run.callAgent(agent, text, call);
    const answer = typeof result === "string" ? result : JSON.stringify(result);
    if (handOff) run.handOff ??= answer;
    return answer;
  } catch (cause) {
    const failure = isError(cause, "NO_AGENT") ? new TaskFailed(cause.text) : cause;
    if (handOff || !(failure instanceof TaskFailed)) throw failure;
    return `The agent has no result: ${failure.reason}`;
  }
}
