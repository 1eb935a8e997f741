package mq9;

import java.util.Map;
import java.util.regex.Pattern;

/**
 * The headers of W3C Trace Context. Without OpenTelemetry, those of a message stand in for the span
 * that processes it, so the client passes them on unchanged.
 *
 * @param state empty if there is none
 */
record TraceContext(String parent, String state) implements Span {
    static final String PARENT = "traceparent";
    static final String STATE = "tracestate";

    /** Version, trace, span and flags. Versions after 00 can have more fields. */
    private static final Pattern VALID_PARENT =
            Pattern.compile(
                    "(?!ff|00.{53}-)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}"
                            + "-[0-9a-f]{2}(-[!-~]{0,200})?");

    /** The standard asks to pass on at least this length. More could exceed the header limit. */
    private static final Pattern VALID_STATE = Pattern.compile("[\\t -~]{0,512}");

    /**
     * Returns the trace context in the headers, or null unless they have a valid {@code
     * traceparent}.
     */
    static TraceContext in(Map<String, String> headers) {
        String parent = Wire.header(headers, PARENT, "").strip();
        if (parent.isEmpty() || !VALID_PARENT.matcher(parent).matches()) {
            return null;
        }
        String state = Wire.header(headers, STATE, "").strip();
        return new TraceContext(parent, VALID_STATE.matcher(state).matches() ? state : "");
    }

    /** Replaces the trace context in these headers. */
    void writeTo(Map<String, String> headers) {
        headers.keySet()
                .removeIf(name -> name.equalsIgnoreCase(PARENT) || name.equalsIgnoreCase(STATE));
        headers.put(PARENT, parent);
        if (!state.isEmpty()) {
            headers.put(STATE, state);
        }
    }

    @Override
    public TraceContext context() {
        return this;
    }
}
