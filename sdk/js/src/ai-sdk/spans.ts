/**
 * Spans with the OpenTelemetry conventions for generative AI. They contain no prompts, arguments or
 * results.
 */

import {
  type Attributes,
  type EndableSpan,
  endSpan,
  errorTypeOf,
  registeredTracer,
  SpanKind,
  type Tracer,
} from "../tracing/opentelemetry.js";

export type { Tracer };

const KINDS = {
  invoke_agent: SpanKind.INTERNAL,
  execute_tool: SpanKind.INTERNAL,
  chat: SpanKind.CLIENT,
};

interface SpanOptions {
  operation: keyof typeof KINDS;
  /** The name of the agent, the model or the tool. */
  target: string;
  attributes: Attributes;
  /** Returns a signal that ends the span before its work. It is only called for a span. */
  until?: () => AbortSignal;
}

/**
 * Run work in a span. Without a tracer of the program, the span goes to the registered SDK, if any.
 * @internal
 */
export function genAiSpan<T>(
  given: Tracer | undefined,
  { operation, target, attributes, until }: SpanOptions,
  work: (span?: EndableSpan) => Promise<T>,
): Promise<T> {
  const tracer = given ?? registeredTracer();
  if (!tracer) return work();
  const options = {
    kind: KINDS[operation],
    attributes: { "gen_ai.operation.name": operation, ...attributes },
  };
  const signal = until?.();
  const traced = async (span: EndableSpan) => {
    let isOpen = true;
    let errorType: string | undefined;
    const end = () => {
      if (isOpen) endSpan(span, errorType);
      isOpen = false;
      signal?.removeEventListener("abort", end);
    };
    signal?.addEventListener("abort", end);
    try {
      return await work(span);
    } catch (failure) {
      errorType = errorTypeOf(failure);
      throw failure;
    } finally {
      end();
    }
  };
  return tracer.startActiveSpan(`${operation} ${target}`.trim(), options, traced) as Promise<T>;
}
