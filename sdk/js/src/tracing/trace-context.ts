/** The headers `traceparent` and `tracestate` of W3C Trace Context. No IO. */

import { header } from "../wire.js";

export const TRACEPARENT = "traceparent";
const TRACESTATE = "tracestate";
const FORM =
  /^(?!ff)([0-9a-f]{2})-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(-.*)?$/;
const NO_TRACE = "0".repeat(32);

/** The context of a span, as in the API of OpenTelemetry. */
export interface SpanContext {
  traceId: string;
  spanId: string;
  traceFlags: number;
  traceState?: { serialize(): string };
  isRemote?: boolean;
}

/** What a span or a message can descend from: a span of this process, or one in a header. */
export interface Parent {
  spanContext(): SpanContext;
}

export function isValid(parent: Parent | undefined): parent is Parent {
  return parent !== undefined && parent.spanContext().traceId !== NO_TRACE;
}

/** The span that has sent a message with these headers. Undefined without a valid `traceparent`. */
export function parentIn(headers: Record<string, string>): Parent | undefined {
  const text = header(headers, TRACEPARENT);
  if (text === undefined) return undefined;
  const [, version, traceId, spanId, flags, laterFields] = FORM.exec(text.trim()) ?? [];
  if (!traceId || !spanId || !flags || (version === "00" && laterFields)) return undefined;
  const state = header(headers, TRACESTATE);
  return new RemoteSpan({
    traceId,
    spanId,
    traceFlags: Number.parseInt(flags, 16),
    traceState: state ? new TraceState(state) : undefined,
    isRemote: true,
  });
}

/** The headers of a message that `parent` sends. They replace an earlier `traceparent`. */
export function withParent(
  headers: Record<string, string>,
  parent: Parent,
): Record<string, string> {
  const { traceId, spanId, traceFlags, traceState } = parent.spanContext();
  const result = Object.fromEntries(
    Object.entries(headers).filter(([name]) => name.toLowerCase() !== TRACEPARENT),
  );
  result[TRACEPARENT] = `00-${traceId}-${spanId}-${traceFlags.toString(16).padStart(2, "0")}`;
  const state = traceState?.serialize();
  if (state && header(headers, TRACESTATE) === undefined) result[TRACESTATE] = state;
  return result;
}

/** A span of another process. Span processors may ask a parent whether it records. */
class RemoteSpan implements Parent {
  constructor(private readonly context: SpanContext) {}

  spanContext(): SpanContext {
    return this.context;
  }

  isRecording(): boolean {
    return false;
  }
}

/** The entries of `tracestate`, with the methods that samplers of OpenTelemetry use. */
class TraceState {
  constructor(private readonly text: string) {}

  serialize(): string {
    return this.text;
  }

  get(key: string): string | undefined {
    return this.#entries()
      .find((entry) => entry.startsWith(`${key}=`))
      ?.slice(key.length + 1);
  }

  set(key: string, value: string): TraceState {
    return new TraceState([`${key}=${value}`, ...this.unset(key).#entries()].join(","));
  }

  unset(key: string): TraceState {
    const others = this.#entries().filter((entry) => !entry.startsWith(`${key}=`));
    return new TraceState(others.join(","));
  }

  #entries(): string[] {
    return this.text.split(",").flatMap((entry) => entry.trim() || []);
  }
}
