package mq9;

import java.time.Instant;
import java.util.Map;

/**
 * Where a client records its spans: see {@link ConnectOptions#tracing}. {@link Mq9OpenTelemetry#of}
 * makes one for an instance of OpenTelemetry.
 */
public sealed class Mq9Tracing permits Mq9OpenTelemetry {
    /** No spans. A function still passes on the trace context of its message. */
    public static final Mq9Tracing OFF = new Mq9Tracing();

    Mq9Tracing() {}

    /**
     * The global instance of OpenTelemetry if the class path has its API; otherwise {@link #OFF}.
     */
    static Mq9Tracing detected() {
        try {
            // Before version 1.57, reading the global instance would keep the program from setting
            // it.
            Class.forName("io.opentelemetry.api.GlobalOpenTelemetry").getMethod("getOrNoop");
            return Mq9OpenTelemetry.global();
        } catch (ReflectiveOperationException | LinkageError absent) {
            return OFF;
        }
    }

    /** Callers ask this first, so that they build no attributes in vain. */
    boolean isOn() {
        return false;
    }

    /** The span that is current in this thread for the tracing library, or null. */
    Span current() {
        return null;
    }

    /**
     * Starts a span. With the parent {@link Span#NONE}, the span begins a trace. A time of null
     * means now.
     */
    Span start(
            String name,
            Span.Kind kind,
            Span parent,
            Map<String, Object> attributes,
            Instant time) {
        return parent;
    }
}
