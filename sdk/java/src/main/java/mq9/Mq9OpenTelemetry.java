package mq9;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.common.Attributes;
import io.opentelemetry.api.trace.SpanBuilder;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.propagation.TextMapGetter;
import java.time.Instant;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.function.Supplier;

/**
 * Records the spans of a client with OpenTelemetry. Only this class needs {@code
 * io.opentelemetry:opentelemetry-api} on the class path.
 */
public final class Mq9OpenTelemetry extends Mq9Tracing {
    private static final String SCOPE = "mq9";

    private static final TextMapGetter<TraceContext> HEADERS =
            new TextMapGetter<>() {
                // The program chooses the version of OpenTelemetry, and older ones demand this.
                @SuppressWarnings("deprecation")
                @Override
                public Iterable<String> keys(TraceContext carrier) {
                    return List.of(TraceContext.PARENT, TraceContext.STATE);
                }

                @Override
                public String get(TraceContext carrier, String name) {
                    return name.equals(TraceContext.PARENT) ? carrier.parent() : carrier.state();
                }
            };

    private final Supplier<OpenTelemetry> library;

    private Mq9OpenTelemetry(Supplier<OpenTelemetry> library) {
        this.library = library;
    }

    /**
     * Returns the tracing for {@link ConnectOptions#tracing}, if the instance is not the global
     * one, as in Spring.
     */
    public static Mq9Tracing of(OpenTelemetry openTelemetry) {
        Objects.requireNonNull(openTelemetry, "openTelemetry");
        return new Mq9OpenTelemetry(() -> openTelemetry);
    }

    /**
     * Returns the tracing of the global instance. It looks the instance up each time, so the
     * program can set the global instance after it has connected.
     */
    static Mq9Tracing global() {
        return new Mq9OpenTelemetry(GlobalOpenTelemetry::getOrNoop);
    }

    @Override
    boolean isOn() {
        return library.get() != OpenTelemetry.noop();
    }

    @Override
    Span current() {
        if (!isOn()) {
            return null;
        }
        InContext current = new InContext(Context.current());
        return current.span().getSpanContext().isValid() ? current : null;
    }

    @Override
    Span start(
            String name,
            Span.Kind kind,
            Span parent,
            Map<String, Object> attributes,
            Instant time) {
        Context outer = contextOf(parent);
        SpanBuilder builder = library.get().getTracer(SCOPE).spanBuilder(name);
        builder.setParent(outer).setSpanKind(SpanKind.valueOf(kind.name()));
        if (time != null) {
            builder.setStartTimestamp(time);
        }
        attributes.forEach((attribute, value) -> {
            if (value instanceof Number number) {
                builder.setAttribute(attribute, number.longValue());
            } else {
                builder.setAttribute(attribute, value.toString());
            }
        });
        return new InContext(outer.with(builder.startSpan()));
    }

    private static Context contextOf(Span span) {
        if (span instanceof InContext own) {
            return own.scope;
        }
        TraceContext remote = span.context();
        return remote == null
                ? Context.root()
                : W3CTraceContextPropagator.getInstance().extract(Context.root(), remote, HEADERS);
    }

    /** A span with the rest of its context, such as the baggage of the program. */
    private record InContext(Context scope) implements Span {
        io.opentelemetry.api.trace.Span span() {
            return io.opentelemetry.api.trace.Span.fromContext(scope);
        }

        @Override
        public TraceContext context() {
            Map<String, String> headers = new HashMap<>();
            W3CTraceContextPropagator.getInstance().inject(scope, headers, Map::put);
            return TraceContext.in(headers);
        }

        @Override
        public <T> T asCurrent(Supplier<T> code) {
            return scope.wrapSupplier(code).get();
        }

        @Override
        public void set(String attribute, String value) {
            span().setAttribute(attribute, value);
        }

        @Override
        public void set(String attribute, long value) {
            span().setAttribute(attribute, value);
        }

        @Override
        public void link(TraceContext sender, long msgId) {
            span().addLink(
                            new InContext(contextOf(sender)).span().getSpanContext(),
                            Attributes.builder()
                                    .put(Spans.MESSAGE_ID, Long.toString(msgId))
                                    .build());
        }

        /**
         * Marks the span as failed, without {@code recordException}, which fails if the text of an
         * exception throws one.
         */
        @Override
        public void fail(String errorType, Throwable shown) {
            span().setAttribute("error.type", errorType);
            if (shown == null) {
                span().setStatus(StatusCode.ERROR);
                return;
            }
            String text = Wire.shortReason(Wire.describe(shown));
            span().setStatus(StatusCode.ERROR, text);
            Attributes event =
                    Attributes.builder()
                            .put("exception.type", shown.getClass().getName())
                            .put("exception.message", text)
                            .put("exception.stacktrace", Wire.traceback(shown))
                            .build();
            span().addEvent("exception", event);
        }

        @Override
        public void end() {
            span().end();
        }
    }
}
