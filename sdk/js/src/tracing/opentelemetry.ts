/**
 * Starts spans with the OpenTelemetry SDK of the program, and knows the current one.
 *
 * The client does not import `@opentelemetry/api`: bundlers reject an import that may be missing,
 * and a dynamic one would not find a bundled copy. All copies of version 1 of that package share
 * their providers through one global object, and the current span through one context key. The
 * client uses these two, as one more copy would. So the program can register its SDK at any time.
 *
 * Without an SDK there are no spans, but there is still a current parent: that of the message on
 * which the code works. So a trace continues through a program that does not take part in it.
 */

import { newContext } from "../context.js";
import { Mq9Error } from "../errors.js";
import { deciding, hasCode } from "../failures.js";
import { untraced } from "../inspection/branches.js";
import { className } from "../reason.js";
import { Suspended } from "../waits.js";
import { isValid, type Parent, type SpanContext } from "./trace-context.js";

const REGISTRY = Symbol.for("opentelemetry.js.api.1");
const CURRENT_SPAN = Symbol.for("OpenTelemetry Context Key SPAN");
const SCOPE = "mq9";
const STATUS_ERROR = 2;

export const SpanKind = { INTERNAL: 0, CLIENT: 2, PRODUCER: 3, CONSUMER: 4 } as const;

export type Attributes = Record<string, string | number | undefined>;

/** What is needed to end a span of OpenTelemetry. */
export interface EndableSpan {
  setAttributes(attributes: Attributes): unknown;
  setStatus(status: { code: number }): unknown;
  end(): void;
}

export interface Span extends EndableSpan, Parent {
  updateName(name: string): unknown;
  /** Adds a link. The API has this method from version 1.9 on. */
  addLink?(link: { context: SpanContext; attributes: Attributes }): unknown;
}

/** What the client needs of `trace.getTracer(...)` from @opentelemetry/api. */
export interface Tracer {
  startActiveSpan(
    name: string,
    options: { kind: number; attributes: Attributes },
    work: (span: EndableSpan) => unknown,
  ): unknown;
}

interface SpanOptions {
  kind: number;
  attributes: Attributes;
  /** The start of the span, in milliseconds since 1970; now by default. */
  startTime?: number;
}

interface Context {
  getValue(key: symbol): unknown;
  setValue(key: symbol, value: unknown): Context;
}

interface Registry {
  trace?: {
    getTracer(
      scope: string,
    ): Tracer & { startSpan(name: string, options: SpanOptions, context: Context): Span };
  };
  context?: { active(): Context; with<T>(context: Context, call: () => T): T };
}

/** An immutable context, for a program that has registered no context manager. */
class PlainContext implements Context {
  constructor(private readonly values = new Map<symbol, unknown>()) {}

  getValue(key: symbol): unknown {
    return this.values.get(key);
  }

  setValue(key: symbol, value: unknown): Context {
    return new PlainContext(new Map(this.values).set(key, value));
  }

  deleteValue(key: symbol): Context {
    return this.setValue(key, undefined);
  }
}

/** The parent that the client has set last. It counts where OpenTelemetry has no current span. */
const ownParents = newContext<Parent>();

function registry(): Registry | undefined {
  return (globalThis as { [REGISTRY]?: Registry })[REGISTRY];
}

function activeContext(): Context {
  return registry()?.context?.active() ?? new PlainContext();
}

/** Whether the program has registered an SDK. */
export function isTracing(): boolean {
  return registry()?.trace !== undefined;
}

export function registeredTracer(): Tracer | undefined {
  return registry()?.trace?.getTracer(SCOPE);
}

/** The parent of what the running code starts or sends. */
export function currentParent(): Parent | undefined {
  const span = registry()?.context?.active().getValue(CURRENT_SPAN) as Parent | undefined;
  return isValid(span) ? span : ownParents.getStore();
}

/** Undefined without an SDK. Without a parent, the span begins a trace. */
export function startSpan(
  name: string,
  parent: Parent | undefined,
  options: SpanOptions,
): Span | undefined {
  const tracer = registry()?.trace?.getTracer(SCOPE);
  if (!tracer) return undefined;
  const context = activeContext().setValue(CURRENT_SPAN, parent);
  const span = untraced(() => tracer.startSpan(name, options, context));
  return isValid(span) ? span : undefined;
}

/** Call code for which `span` is current. Without a span, the code passes `parent` on. */
export function runIn<T>(span: Span | undefined, parent: Parent | undefined, call: () => T): T {
  const own = span ?? parent;
  // An AsyncLocalStorage costs time from its first use on, so programs without traces avoid it.
  const run = own === ownParents.getStore() ? call : () => ownParents.run(own, call);
  const manager = span && registry()?.context;
  return manager ? manager.with(manager.active().setValue(CURRENT_SPAN, span), run) : run();
}

/**
 * End a span. With an `errorType`, the span has failed. It gets no text, which could contain a
 * payload.
 */
export function endSpan(span: EndableSpan | undefined, errorType?: string): void {
  if (!span) return;
  if (errorType) {
    span.setStatus({ code: STATUS_ERROR });
    span.setAttributes({ "error.type": errorType });
  }
  untraced(() => span.end()); // the promises of an exporter are no I/O that a function awaits
}

/** A code of mq9, or the name of a class. Undefined for what only postpones the work. */
export function errorTypeOf(thrown: unknown): string | undefined {
  const failure = deciding(thrown, () => false);
  if (failure instanceof Suspended || hasCode(failure, "RETRY_LATER")) return undefined;
  return failure instanceof Mq9Error ? failure.code : className(failure);
}

/** End the span when `work` has ended, and return its result. */
export async function endAfter<T>(span: Span | undefined, work: () => T): Promise<Awaited<T>> {
  let errorType: string | undefined;
  try {
    return await work();
  } catch (failure) {
    errorType = errorTypeOf(failure);
    throw failure;
  } finally {
    endSpan(span, errorType);
  }
}
