/**
 * The tools of the subagents that hooks and tools run themselves. Each call is a step, also inside
 * the step of a tool.
 */

import type { Tool } from "ai";
import { AgentOutput, type ToolCall } from "../frameworks/output.js";
import { isForWorker, Recorder } from "../frameworks/recorder.js";
import { toStored } from "../frameworks/stored-values.js";
import { inputJson } from "../history.js";
import { sourcePath } from "../labels.js";
import { lastOutput } from "../recorded/tool.js";
import type { AgentRun } from "./agent-run.js";
import { applyChanges, changesIn, copyOf } from "./contexts.js";
import { failedOutcome, hasOwnSteps, isWaitInStep, type Outcome, outputIn } from "./tools.js";

const SOURCE = "subagent";

/** With `isUnstored`, each run calls the tool, because it waits or has a result that is no JSON. */
type OtherOutcome = Outcome & { isUnstored?: boolean };

/**
 * Let the SDK execute a call as a step. @internal
 *
 * No hook of the SDK can supply the result of a tool. So the tool has another `execute` while the
 * SDK reads it, which happens before `execute` returns its promise. No other code runs meanwhile.
 */
export function executeAsStep<T>(
  run: AgentRun,
  call: ToolCall,
  tool: Tool | undefined,
  execute: () => PromiseLike<T>,
): PromiseLike<T> {
  if (tool && hasOwnSteps(call.toolName, tool, run)) return execute();
  const own = tool?.execute;
  let isRead = false;
  const asStep: Tool["execute"] = (input, options) => {
    isRead = true;
    Reflect.set(tool as Tool, "execute", own); // the tool may call itself
    const work = () => lastOutput(own?.call(tool, input, options));
    return run.guard(() =>
      showing(run, call, () => recordedOutput(run, call, options.context, work)),
    );
  };
  const isReplaced = tool && Reflect.set(tool, "execute", asStep);
  try {
    return execute();
  } finally {
    if (isReplaced) Reflect.set(tool, "execute", own);
    if (!isRead) notifyOfRepetition(run, call, "the adapter cannot reach it");
  }
}

async function showing(
  run: AgentRun,
  call: ToolCall,
  work: () => Promise<unknown>,
): Promise<unknown> {
  const output = new AgentOutput(run.task, sourcePath(run.output.source, SOURCE));
  output.toolCall(call);
  try {
    const result = await work();
    output.toolResult(call, result);
    return result;
  } catch (failure) {
    if (!isForWorker(failure)) output.toolError(call, failure);
    throw failure;
  }
}

/** The first run gets the original output or error, as without the adapter. */
async function recordedOutput(
  run: AgentRun,
  call: ToolCall,
  context: unknown,
  work: () => Promise<unknown>,
): Promise<unknown> {
  const recorder = Recorder.of(run.task);
  const { name, key, mark } = recorder.toolStep(
    call.toolName,
    inputJson(toStored(call.input)),
    run.group,
  );
  if (!recorder.steps.unusedRecords(name, key).length) await recorder.beforeNewCall(run.group);
  const mayWait = !recorder.steps.isInStep;
  let original: Promise<unknown> | undefined;
  const store = async (): Promise<OtherOutcome> => {
    const before = copyOf(context);
    original = work();
    const [settled] = await Promise.allSettled([original]);
    if (settled.status === "rejected" && isWaitInStep(settled.reason) && mayWait) {
      original = undefined;
      return { isUnstored: true };
    }
    if (settled.status === "rejected" && isForWorker(settled.reason)) throw settled.reason;
    try {
      const outcome =
        settled.status === "rejected"
          ? failedOutcome(settled.reason)
          : { output: toStored(settled.value) };
      return { ...outcome, changes: changesIn(before, context) };
    } catch {
      return { isUnstored: true };
    }
  };
  const outcome = (await run.toolStep(name, key, async () => ({
    ...(await store()),
    mark,
  }))) as OtherOutcome;
  if (outcome.isUnstored)
    notifyOfRepetition(run, call, "it waits, or JSON cannot represent its result");
  if (original || outcome.isUnstored) return original ?? work();
  applyChanges(context, outcome.changes ?? []);
  return outputIn(outcome);
}

function notifyOfRepetition(run: AgentRun, { toolName }: ToolCall, reason: string): void {
  const { steps } = Recorder.of(run.task);
  const name = steps.isSealed ? "a tool" : `the tool ${toolName}`;
  steps.notify(
    "tool",
    "unstored",
    `${name} of a subagent runs again in a replay, because ${reason}`,
  );
}
