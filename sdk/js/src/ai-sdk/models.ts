/** Makes each call of a model a step. The step reads the stream itself, so the SDK always gets a complete response. */

import {
  type AssistantContent,
  gateway,
  type LanguageModel,
  type ModelMessage,
  simulateStreamingMiddleware,
  wrapLanguageModel,
} from "ai";
import type { EmitTokens } from "../frameworks/output.js";
import { fromStored, toStored } from "../frameworks/stored-values.js";
import type { AgentRun, ModelReply, ModelRequest } from "./agent-run.js";
import { streamWithUsage } from "./stream-usage.js";

type Model = ReturnType<typeof wrapLanguageModel>;
/** @internal */
export type Response = Awaited<ReturnType<Model["doGenerate"]>>;
/** @internal */
export type Stream = Awaited<ReturnType<Model["doStream"]>>["stream"];
type Text = Extract<Response["content"][number], { type: "text" | "reasoning" }>;

const WHOLE_PARTS = [
  "tool-call",
  "tool-result",
  "tool-approval-request",
  "file",
  "reasoning-file",
  "source",
  "custom",
];
let hasWarned = false;

/** @internal */
export function stepModel(given: LanguageModel, run: AgentRun): Model {
  const model =
    typeof given === "string"
      ? (globalThis.AI_SDK_DEFAULT_PROVIDER ?? gateway).languageModel(given)
      : given;
  // A stream would bypass a guardrail or a fallback that has only `wrapGenerate`. The models of providers have classes.
  const mayHaveMiddleware = Object.getPrototypeOf(model) === Object.prototype;
  const streams = run.options.stream ?? !mayHaveMiddleware;
  if (mayHaveMiddleware && run.options.stream === undefined && !hasWarned) {
    hasWarned = true;
    console.warn(
      "mq9: a model with middleware does not stream. If each `wrapGenerate` has a `wrapStream`, pass `stream: true`",
    );
  }
  const recorded = wrapLanguageModel({
    model,
    middleware: {
      async wrapGenerate({ doGenerate, doStream, params }) {
        const request: ModelRequest = async (onBilled) => {
          const emit = run.options.stream === false ? () => {} : run.output.response();
          const response = streams
            ? await readStream(
                (await streamWithUsage(model, params, doStream)).stream,
                emit,
                onBilled,
              )
            : await doGenerate();
          for (const part of streams ? [] : response.content)
            if (isText(part)) emit(part.type, part.text);
          return { ...replyWith(response), messages: () => withToolCalls(response) };
        };
        const response = fromStored<Response>(await run.callModel(model, request));
        for (const part of response.content) {
          if (part.type !== "tool-call") continue;
          const call = { ...part, input: inputOf(part) };
          run.output.toolCall(call);
          run.onCallRequested(call);
          run.callMetadata.set(part.toolCallId, part.providerMetadata);
        }
        return response;
      },
    },
  });
  return wrapLanguageModel({ model: recorded, middleware: simulateStreamingMiddleware() });
}

/** The message that the SDK will make of a response, if it calls tools of the program. */
function withToolCalls(response: Response): ModelMessage[] {
  const content: Exclude<AssistantContent, string> = [];
  for (const part of response.content) {
    const providerOptions = part.providerMetadata;
    if (isText(part) && (part.text || part.type === "reasoning"))
      content.push({ type: part.type, text: part.text, providerOptions });
    if (part.type !== "tool-call" || part.providerExecuted) continue;
    content.push({
      type: part.type,
      toolCallId: part.toolCallId,
      toolName: part.toolName,
      input: inputOf(part),
      providerOptions,
    });
  }
  return content.some((part) => part.type === "tool-call") ? [{ role: "assistant", content }] : [];
}

function isText(part: Response["content"][number]): part is Text {
  return part.type === "text" || part.type === "reasoning";
}

/** The SDK reports arguments that are no JSON. Providers reject them in a history. */
function inputOf({ input }: { input: string }): unknown {
  try {
    return JSON.parse(input);
  } catch {
    return {};
  }
}

/**
 * The reply to store, without the HTTP bodies: the body of the request repeats the whole
 * conversation. @internal
 */
export function replyWith({ request: _, response = {}, ...rest }: Response): ModelReply {
  const { id, modelId, timestamp } = response;
  return {
    value: toStored({ ...rest, response: { id, modelId, timestamp } }),
    model: modelId,
    inputTokens: rest.usage.inputTokens.total,
    outputTokens: rest.usage.outputTokens.total,
  };
}

/** Throws unless the response is complete. @internal */
export async function readStream(
  stream: Stream,
  emit: EmitTokens,
  onBilled: Parameters<ModelRequest>[0],
): Promise<Response> {
  onBilled({});
  const whole: Pick<Response, "content" | "warnings"> & Partial<Response> = {
    content: [],
    warnings: [],
  };
  const texts = new Map<string, Text>(); // by type and id
  for await (const part of stream) {
    switch (part.type) {
      case "text-start":
      case "text-delta":
      case "text-end":
      case "reasoning-start":
      case "reasoning-delta":
      case "reasoning-end": {
        const {
          type,
          id,
          delta = "",
          ...details
        } = part as { type: string; id: string; delta?: string };
        const kind = type.startsWith("text") ? "text" : "reasoning";
        const known = type.endsWith("start") ? undefined : texts.get(`${kind} ${id}`);
        const text = known ?? ({ type: kind, text: "" } as Text);
        if (!known) {
          texts.set(`${kind} ${id}`, text);
          whole.content.push(text);
        }
        text.text += delta;
        Object.assign(
          text,
          Object.fromEntries(Object.entries(details).filter(([, value]) => value !== undefined)),
        );
        emit(kind, delta);
        break;
      }
      case "stream-start":
        whole.warnings = part.warnings;
        break;
      case "response-metadata":
        whole.response = part;
        break;
      case "finish":
        onBilled({
          inputTokens: part.usage.inputTokens.total,
          outputTokens: part.usage.outputTokens.total,
        });
        Object.assign(whole, {
          usage: part.usage,
          finishReason: part.finishReason,
          providerMetadata: part.providerMetadata,
        });
        break;
      case "error":
        throw part.error instanceof Error
          ? part.error
          : new Error(`the model has failed: ${JSON.stringify(part.error)}`);
      default:
        if (WHOLE_PARTS.includes(part.type))
          whole.content.push(part as Response["content"][number]);
    }
  }
  // Most providers add `finish` to a stream that breaks off, with their default reason.
  const { unified = "other", raw } = whole.finishReason ?? {};
  if (!raw && (unified === "other" || unified === "error")) {
    throw new Error("the stream of the model has ended before its response was complete");
  }
  return whole as Response;
}
