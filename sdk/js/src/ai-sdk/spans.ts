/** Spans with the OpenTelemetry conventions for generative AI. They contain no prompts, arguments or results. */

import { className } from "../reason.js";

const KINDS = { invoke_agent: 0, execute_tool: 0, chat: 2 }; // SpanKind: INTERNAL and CLIENT
const ERROR = 2; // SpanStatusCode

type Attributes = Record<string, string | number | undefined>;

interface Span {
  setAttributes(attributes: Attributes): unknown;
  setStatus(status: { code: number }): unknown;
  end(): void;
}

/** What the adapter needs of `trace.getTracer(...)` from @opentelemetry/api. */
export interface Tracer {
  startActiveSpan(
    name: string,
    options: { kind: number; attributes: Attributes },
    work: (span: Span) => unknown,
  ): unknown;
}

interface SpanOptions {
  operation: keyof typeof KINDS;
  /** The name of the agent, the model or the tool. */
  target: string;
  attributes: Attributes;
  /** Ends the span before its work. */
  until?: AbortSignal;
}

/** @internal */
export function genAiSpan<T>(
  tracer: Tracer | undefined,
  { operation, target, attributes, until }: SpanOptions,
  work: (span?: Span) => Promise<T>,
): Promise<T> {
  if (!tracer) return work();
  const options = {
    kind: KINDS[operation],
    attributes: { "gen_ai.operation.name": operation, ...attributes },
  };
  const traced = async (span: Span) => {
    let isOpen = true;
    const end = () => {
      if (isOpen) span.end();
      isOpen = false;
      until?.removeEventListener("abort", end);
    };
    until?.addEventListener("abort", end);
    try {
      return await work(span);
    } catch (failure) {
      span.setStatus({ code: ERROR });
      span.setAttributes({ "error.type": className(failure) });
      throw failure;
    } finally {
      end();
    }
  };
  return tracer.startActiveSpan(`${operation} ${target}`.trim(), options, traced) as Promise<T>;
}
