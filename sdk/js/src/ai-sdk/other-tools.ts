/**
 * The tools of the subagents that hooks and tools run themselves. Each call is a step, also inside
 * the step of a tool.
 */

import type { Tool } from "ai";
import { runFunction, scopeOf } from "../context.js";
import { AgentOutput, type ToolCall } from "../frameworks/output.js";
import { isForWorker, Recorder } from "../frameworks/recorder.js";
import { toStored } from "../frameworks/stored-values.js";
import { inputJson } from "../history.js";
import { sourcePath } from "../labels.js";
import { lastOutput, withApprovers } from "../recorded/tool.js";
import { StepKeys } from "../run.js";
import { kindOf } from "../values.js";
import type { AgentRun } from "./agent-run.js";
import { applyChanges, type Change, changesIn, copyOf } from "./contexts.js";
import { tryTool } from "./polls.js";
import { failedOutcome, hasOwnSteps, type Outcome, outputIn } from "./tools.js";

const SOURCE = "subagent";

/** With `isUnstored`, each run calls the tool, because it makes durable calls or has a result that is no JSON. */
type OtherOutcome = Outcome & { isUnstored?: boolean };

type OnEach = (output: unknown) => void;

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
  if (tool && hasOwnSteps(call.toolName, tool, run))
    return withApprovers(run.approversOf(call.toolName), execute);
  const own = tool?.execute;
  let isRead = false;
  const asStep: Tool["execute"] = (input, options) => {
    isRead = true;
    Reflect.set(tool as Tool, "execute", own); // the tool may call itself
    const record = (onEach?: OnEach) => {
      const work = async () => lastOutput(own?.call(tool, input, options), onEach);
      return showing(run, call, () => recordedOutput(run, call, options.context, work));
    };
    return kindOf(own) === "AsyncGeneratorFunction" ? allOutputs(record) : record();
  };
  const isReplaced = tool && Reflect.set(tool, "execute", asStep);
  try {
    return execute();
  } finally {
    if (isReplaced) Reflect.set(tool, "execute", own);
    if (!isRead) notifyOfRepetition(run, call, "the adapter cannot reach it");
  }
}

/** What a generator yields. If it does not run, only its stored result. */
function allOutputs(record: (onEach: OnEach) => Promise<unknown>): ReadableStream {
  return new ReadableStream({
    async start(controller) {
      let hasRun = false;
      const result = await record((output) => {
        hasRun = true;
        controller.enqueue(output);
      });
      if (!hasRun) controller.enqueue(result);
      controller.close();
    },
  });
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
  execute: () => Promise<unknown>,
): Promise<unknown> {
  const work = withInnerKey(run, call, execute);
  const recorder = Recorder.of(run.task);
  const { name, key, mark } = recorder.toolStep(
    call.toolName,
    inputJson(toStored(call.input)),
    run.group,
  );
  if (!recorder.steps.unusedRecords(name, key).length) await recorder.beforeNewCall(run.group);
  let original: Promise<unknown> | undefined;
  let onLeave: (outcome: OtherOutcome) => void;
  const store = () =>
    new Promise<OtherOutcome>((resolve, reject) => {
      onLeave = resolve;
      const before = copyOf(context);
      original = work();
      outcomeOf(original, () => changesIn(before, context)).then(resolve, reject);
    });
  const outerTool = recorder.steps.tool;
  const leave = async () => {
    onLeave({ isUnstored: true });
    await stored;
    await outerTool?.leave?.();
  };
  const mayLeave = !recorder.steps.isInStep || outerTool?.leave;
  const marked = async () => ({ ...(await store()), mark });
  const stored = run.guard(() => run.toolStep(name, key, marked, mayLeave ? leave : undefined));
  const outcome = (await stored) as OtherOutcome;
  if (outcome.isUnstored)
    notifyOfRepetition(run, call, "it makes durable calls, or JSON cannot represent its result");
  if (original) return original;
  if (outcome.isUnstored)
    return recorder.steps.repeatTool(name, key, () => tryTool(run.task, work));
  applyChanges(context, outcome.changes ?? []);
  return outputIn(outcome);
}

/** Inside a step, give a tool an idempotency key that outlasts the new calls of a poll. */
function withInnerKey<T>(run: AgentRun, call: ToolCall, work: () => T): () => T {
  const { link } = run.task.run;
  const outer = run.isInStep ? scopeOf(link)?.keys : undefined;
  const key = outer?.next(`tool ${call.toolName}`, inputJson(toStored(call.input)));
  return () => {
    const scope = scopeOf(link);
    return scope && key ? runFunction({ ...scope, keys: new StepKeys(key) }, work) : work();
  };
}

/** Throws only an error for the worker. */
async function outcomeOf(output: Promise<unknown>, changes: () => Change[]): Promise<OtherOutcome> {
  const [settled] = await Promise.allSettled([output]);
  const hasFailed = settled.status === "rejected";
  if (hasFailed && isForWorker(settled.reason)) throw settled.reason;
  try {
    const outcome = hasFailed ? failedOutcome(settled.reason) : { output: toStored(settled.value) };
    return { ...outcome, changes: changes() };
  } catch {
    return { isUnstored: true };
  }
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
