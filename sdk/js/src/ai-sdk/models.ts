/** Makes each call of a model a step. The step reads the stream itself, so the SDK always gets a complete response. */

import { gateway, type LanguageModel, wrapLanguageModel } from "ai";
import type { AgentRun, ModelReply } from "./agent-run.js";
import { fromStored, toStored } from "./stored-values.js";

type Model = ReturnType<typeof wrapLanguageModel>;
type Response = Awaited<ReturnType<Model["doGenerate"]>>;
type Stream = Awaited<ReturnType<Model["doStream"]>>["stream"];
type Text = Extract<Response["content"][number], { type: "text" | "reasoning" }>;

const WHOLE_PARTS = ["tool-call", "tool-result", "tool-approval-request", "file", "reasoning-file", "source", "custom"];

/** @internal */
export function stepModel(model: LanguageModel, run: AgentRun): Model {
  return wrapLanguageModel({
    model: typeof model === "string" ? (globalThis.AI_SDK_DEFAULT_PROVIDER ?? gateway).languageModel(model) : model,
    middleware: {
      async wrapGenerate({ doGenerate, doStream, model }) {
        const request = async () =>
          replyWith(run.options.stream === false ? await doGenerate() : await readStream((await doStream()).stream, run));
        return fromStored<Response>(await run.callModel(model, request));
      },
    },
  });
}

/** Without the bodies of HTTP: that of the request repeats the whole conversation. */
function replyWith({ request: _, response = {}, ...rest }: Response): ModelReply {
  const { id, modelId, timestamp } = response;
  return {
    value: toStored({ ...rest, response: { id, modelId, timestamp } }),
    model: modelId,
    inputTokens: rest.usage.inputTokens.total,
    outputTokens: rest.usage.outputTokens.total,
  };
}

async function readStream(stream: Stream, run: AgentRun): Promise<Response> {
  const whole: Pick<Response, "content" | "warnings"> & Partial<Response> = { content: [], warnings: [] };
  const texts = new Map<string, Text>(); // by type and id
  for await (const part of stream) {
    switch (part.type) {
      case "text-start":
      case "text-delta":
      case "text-end":
      case "reasoning-start":
      case "reasoning-delta":
      case "reasoning-end": {
        const { type, id, delta = "", ...details } = part as { type: string; id: string; delta?: string };
        const kind = type.startsWith("text") ? "text" : "reasoning";
        const known = type.endsWith("start") ? undefined : texts.get(`${kind} ${id}`);
        const text = known ?? ({ type: kind, text: "" } as Text);
        if (!known) {
          texts.set(`${kind} ${id}`, text);
          whole.content.push(text);
        }
        text.text += delta;
        Object.assign(text, Object.fromEntries(Object.entries(details).filter(([, value]) => value !== undefined)));
        if (kind === "text") run.emitText(delta);
        break;
      }
      case "stream-start":
        whole.warnings = part.warnings;
        break;
      case "response-metadata":
        whole.response = part;
        break;
      case "finish":
        Object.assign(whole, { usage: part.usage, finishReason: part.finishReason, providerMetadata: part.providerMetadata });
        break;
      case "error":
        throw part.error instanceof Error ? part.error : new Error(`the model has failed: ${JSON.stringify(part.error)}`);
      default:
        if (WHOLE_PARTS.includes(part.type)) whole.content.push(part as Response["content"][number]);
    }
  }
  if (!whole.finishReason) throw new Error("the stream of the model has ended without a response");
  return whole as Response;
}
