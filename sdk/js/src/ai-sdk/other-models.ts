/**
 * The model calls that hooks and tools make themselves, with `generateText`, `streamText` or a subagent. They count for usage and
 * budget, and they are steps. The SDK passes them to its telemetry integrations, and the calls of their tools too.
 */

import { registerTelemetry, type Telemetry, type ToolSet } from "ai";
import { currentTask } from "../context.js";
import { Recorder } from "../frameworks/recorder.js";
import { fromStored, toStored } from "../frameworks/stored-values.js";
import { type AgentRun, currentRun, type ModelRequest } from "./agent-run.js";
import { type Response, readStream, replyWith, type Stream } from "./models.js";
import { executeAsStep } from "./other-tools.js";

type Call = Parameters<NonNullable<Telemetry["executeLanguageModelCall"]>>[0];

const integration: Telemetry = {
  executeLanguageModelCall(call) {
    const run = currentRun();
    if (!run) return withoutAgent(call) as never;
    return call.callId === run.callId ? call.execute() : (otherCall(call, run) as never);
  },
  onStart(event) {
    const tools = "tools" in event && (event.tools as ToolSet | undefined);
    if (tools) currentRun()?.otherTools.set(event.callId, tools);
  },
  onStepEnd({ callId, content }) {
    const run = currentRun();
    const asks = content.some((part) => part.type === "tool-approval-request" && !part.isAutomatic);
    if (!asks || !run?.isInStep || callId === run.callId) return;
    const advice = "run it with `runAgent`, in a tool of `toolsWithSteps`";
    const text = `a subagent inside a step wants an approval, which the caller does not get: ${advice}`;
    Recorder.of(run.task).steps.notify("tool", "unrecorded", text);
  },
  executeTool({ callId, toolCall, execute }) {
    const run = currentRun();
    if (!run?.recordsOtherCalls || callId === run.callId || !toolCall) return execute();
    return executeAsStep(run, toolCall, run.otherTools.get(callId)?.[toolCall.toolName], execute);
  },
};

/** A function that calls the SDK itself, outside a step, repeats the call in each replay. */
async function withoutAgent({ execute }: Call): Promise<unknown> {
  const task = currentTask();
  if (!task?.id || task.hasEnded || task.run.step) return execute();
  const recorder = Recorder.of(task);
  const { requestCount } = recorder;
  const result = await execute();
  if (recorder.requestCount > requestCount) return result; // the model has a recorded `fetch`
  const advice = "use `runAgent` (with `onPart` for a stream), a step, or a recorded `fetch`";
  recorder.steps.notify("model", "unrecorded", `a replay repeats a call of the AI SDK: ${advice}`);
  return result;
}

/** @internal */
export function watchOtherModels(): void {
  if (!globalThis.AI_SDK_TELEMETRY_INTEGRATIONS?.includes(integration))
    registerTelemetry(integration);
}

function otherCall(
  { execute, provider = "", modelId = "", instructions, messages }: Call,
  run: AgentRun,
): Promise<unknown> {
  const { isInStep, storesOtherCalls } = run; // inside a step, the caller gets the original, and a stream at once
  return new Promise((resolve, reject) => {
    let original: unknown;
    const request: ModelRequest = async (onBilled) => {
      original = await execute();
      const { stream } = original as { stream?: Stream };
      if (!stream) return replyWith(original as Response);
      const [counted, passed] = stream.tee();
      const [kept, live] = passed.tee();
      if (isInStep)
        resolve({ ...Object(original), stream: live.pipeThrough(heldBack(() => stored)) });
      const reply = replyWith(await readStream(counted, () => {}, onBilled));
      return {
        ...reply,
        value: storesOtherCalls ? { parts: toStored(await partsOf(kept)) } : null,
      };
    };
    const stored = run.callOtherModel({ provider, modelId }, request, () =>
      toStored([modelId, instructions, messages]),
    );
    stored.then((value) => (isInStep && original) || resultIn(value)).then(resolve, reject);
  });
}

/** Passes text at once. A call of a tool must wait until its response is stored, or a replay would not find it. */
function heldBack(stored: () => Promise<unknown>): TransformStream {
  return new TransformStream({
    async transform(part, controller) {
      if (part.type === "tool-call" || part.type === "finish") await stored().catch(() => {});
      controller.enqueue(part);
    },
  });
}

async function partsOf(stream: Stream): Promise<unknown[]> {
  const parts = [];
  for await (const part of stream) parts.push(part);
  return parts;
}

function resultIn(stored: unknown): unknown {
  const { parts, ...response } = fromStored<{ parts?: unknown[] }>(stored);
  if (!parts) return response;
  const start = (controller: ReadableStreamDefaultController) => {
    for (const part of parts) controller.enqueue(part);
    controller.close();
  };
  return { stream: new ReadableStream({ start }) };
}
