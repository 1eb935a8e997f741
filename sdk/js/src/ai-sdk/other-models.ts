/**
 * The model calls that hooks and tools make themselves, with `generateText`, `streamText` or a subagent. They count for usage and
 * budget, and outside a tool they are steps. The SDK passes them to its telemetry integrations.
 */

import { registerTelemetry, type Telemetry } from "ai";
import { type AgentRun, currentRun, type ModelRequest } from "./agent-run.js";
import { type Response, readStream, replyWith, type Stream } from "./models.js";
import { fromStored, toStored } from "./stored-values.js";

type Call = Parameters<NonNullable<Telemetry["executeLanguageModelCall"]>>[0];

const integration: Telemetry = {
  executeLanguageModelCall(call) {
    const run = currentRun();
    return run && call.callId !== run.callId ? (otherCall(call, run) as never) : call.execute();
  },
};

/** @internal */
export function watchOtherModels(): void {
  if (!globalThis.AI_SDK_TELEMETRY_INTEGRATIONS?.includes(integration))
    registerTelemetry(integration);
}

function otherCall(
  { execute, provider = "", modelId = "", instructions, messages }: Call,
  run: AgentRun,
): Promise<unknown> {
  const { isInStep } = run; // then nothing is stored, so the caller gets the original, and a stream at once
  return new Promise((resolve, reject) => {
    let original: unknown;
    const request: ModelRequest = async (onBilled) => {
      original = await execute();
      const { stream } = original as { stream?: Stream };
      if (!stream) return replyWith(original as Response);
      const [counted, passed] = stream.tee();
      if (isInStep) resolve({ ...Object(original), stream: passed });
      const reply = replyWith(await readStream(counted, () => {}, onBilled));
      return { ...reply, value: isInStep ? null : { parts: toStored(await partsOf(passed)) } };
    };
    const stored = run.callOtherModel({ provider, modelId }, request, () =>
      toStored([modelId, instructions, messages]),
    );
    stored.then((value) => (isInStep ? original : resultIn(value))).then(resolve, reject);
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
