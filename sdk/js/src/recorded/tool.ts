/** Makes each call of a function a step, if necessary after a person's yes. */

import { newContext } from "../context.js";
import { invalidRequest, TaskFailed } from "../errors.js";
import { AgentOutput, questionAbout, REFUSAL, shortName } from "../frameworks/output.js";
import { isForWorker, type Mark, Recorder } from "../frameworks/recorder.js";
import { fromStored, toStored } from "../frameworks/stored-values.js";
import { checkName, inputJson } from "../history.js";
import { checkApprovers } from "../questions.js";
import type { RunningTask } from "../running-task.js";
import { restoredError, storedError } from "../stored-errors.js";
import type { Fields } from "../wire.js";
import { Callers } from "./callers.js";

const wrappers = new WeakSet<object>();
const approversOfAgent = newContext<readonly string[]>();

/** The options of `tool`. */
export interface ToolOptions {
  /** Each call asks first. After a no, its result is a text that tells the model so. */
  approve?: boolean;
  /** Only these users and groups may approve. It implies `approve`. */
  approvers?: readonly string[];
}

/** The value of the step. `unstored` is an output that JSON cannot represent. */
interface Outcome {
  mark: Mark;
  output?: unknown;
  unstored?: unknown;
  exception?: Fields;
}

/**
 * A function whose calls are steps: `execute: tool("refund", refund, { approve: true })`
 *
 * Its first argument is the input, which identifies the call and which a person approves. Further
 * arguments are the context of the framework. Outside a worker, it is an ordinary function.
 */
export function tool<Arguments extends unknown[], Output>(
  name: string,
  work: (...args: Arguments) => Output,
  options?: { approve?: false },
): (...args: Arguments) => Promise<Awaited<Output>>;
export function tool<Arguments extends unknown[], Output>(
  name: string,
  work: (...args: Arguments) => Output,
  options: ToolOptions,
): (...args: Arguments) => Promise<Awaited<Output> | string>;
export function tool(
  name: string,
  work: (...args: unknown[]) => unknown,
  options: ToolOptions = {},
): (...args: unknown[]) => Promise<unknown> {
  const { approvers, approve = approvers !== undefined, ...others } = options;
  checkName(name, "tool");
  checkApprovers(approvers);
  if (typeof work !== "function") throw invalidRequest("`tool` needs a name, and then a function");
  // A misspelled option must not skip the approval.
  if (Object.keys(others).length || typeof approve !== "boolean" || (approvers && !approve))
    throw invalidRequest("`tool` has only the options `approve: true` and `approvers`");
  const callers = new Callers(`the tool ${name}`);
  const wrapper = async (...args: unknown[]) =>
    callers.route(
      (task) =>
        Recorder.of(task).guard(() => record(task, { name, work, args, approve, approvers })),
      (mayBeLost) => {
        if (mayBeLost && approve)
          throw invalidRequest(`the tool ${name} needs an approval, but its caller has no task`);
        return lastOutput(work(...args));
      },
    );
  wrappers.add(wrapper);
  return wrapper;
}

/** Whether `tool` has made this function, so that an adapter need not record it too. @internal */
export function isRecordedTool(work: unknown): boolean {
  return wrappers.has(work as object);
}

/** Call a tool of an adapter's agent. A recorded tool without approvers gets those of the agent. @internal */
export function withApprovers<T>(approvers: readonly string[] | undefined, work: () => T): T {
  return approversOfAgent.run(approvers, work);
}

interface Call extends ToolOptions {
  name: string;
  work: (...args: unknown[]) => unknown;
  args: unknown[];
}

async function record(task: RunningTask, call: Call): Promise<unknown> {
  const { name, work, args } = call;
  const recorder = Recorder.of(task);
  const { steps } = recorder;
  if (call.approve && steps.tool?.leave) await steps.tool.leave();
  if (call.approve && steps.isInStep) {
    const advice = "do not wrap the step or the tool around it";
    throw new TaskFailed(
      `the tool ${name} needs an approval, which cannot be inside a step: ${advice}`,
    );
  }
  if (!call.approve && !steps.canStore) return lastOutput(work(...args));
  const step = recorder.toolStep(name, inputOf(call));
  const shown = { toolName: name, toolCallId: step.key.replace(" ", "-"), input: args[0] };
  const output = new AgentOutput(task);
  const questionName = `approve ${shortName(name)} ${step.key}`;
  const wasAsked = recorder.hasApproval(questionName);
  if (!wasAsked && !steps.unusedRecords(step.name, step.key).length) await recorder.beforeNewCall();
  output.toolCall(shown);
  // A release can add or remove an approval. An earlier no still counts, and a finished call needs no yes.
  const asks = wasAsked || (call.approve && !steps.hasStep(step.name, step.key));
  const question = { name: questionName, approvers: call.approvers ?? approversOfAgent.getStore() };
  if (asks && (await task.keyedApproval(questionAbout("approve", shown), question)) !== true) {
    output.toolDenied(shown);
    return REFUSAL;
  }

  let thrown: { error: unknown } | undefined; // in this run
  const run = async (): Promise<Outcome> => {
    try {
      return { mark: step.mark, ...storedOutput(await lastOutput(work(...args))) };
    } catch (error) {
      if (isForWorker(error) || task.stoppedBy) throw error;
      thrown = { error };
      return { mark: step.mark, exception: storedError(error) };
    }
  };
  const outcome = (await steps.step(step.name, step.key, run, { isTool: true })) as Outcome;
  if (outcome.exception) {
    const { error } = thrown ?? { error: restoredError(outcome.exception) };
    recorder.onOutcome({ error });
    output.toolError(shown, error);
    throw error;
  }
  recorder.onOutcome();
  const result = "output" in outcome ? fromStored(outcome.output) : outcome.unstored;
  output.toolResult(shown, "output" in outcome ? result : null);
  return result;
}

/** The input as a text that is equal in each run. */
function inputOf({ name, args: [input = null, ...context] }: Call): string {
  // A yes must cover all arguments, and no framework has a number or a text as its context.
  if (context.some((each) => each !== undefined && each !== null && Object(each) !== each))
    throw new TaskFailed(`the tool ${name} needs all its arguments in one object`);
  try {
    return inputJson(toStored(input));
  } catch (failure) {
    throw new TaskFailed(
      `JSON cannot represent the first argument of the tool ${name}: ${failure}`,
    );
  }
}

/** The tool has acted, so no output may fail the task. The step warns of one that it cannot store. */
function storedOutput(output: unknown): Pick<Outcome, "output" | "unstored"> {
  try {
    return output === undefined ? {} : { output: toStored(output) };
  } catch {
    return { unstored: output };
  }
}

/** A tool can be a generator, whose last value is its result. @internal */
export async function lastOutput(
  result: unknown,
  onEach?: (output: unknown) => void,
): Promise<unknown> {
  if (!(Symbol.asyncIterator in Object(result))) return result;
  let last: unknown;
  for await (const each of result as AsyncIterable<unknown>) {
    last = each;
    onEach?.(each);
  }
  return last;
}
