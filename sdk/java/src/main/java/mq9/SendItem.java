package mq9;

import java.util.HashMap;
import java.util.Map;

/** A message that the broker stores in the same commit as an acknowledgement. */
public final class SendItem {
    private final Map<String, Object> fields;

    /** A message without options. */
    public SendItem(String mailAddress, Object payload) {
        this(mailAddress, payload, new SendOptions());
    }

    /** A plain message. Only {@link RunningTask#send} can seal one. */
    public SendItem(String mailAddress, Object payload, SendOptions options) {
        this(mailAddress, payload, options, null);
    }

    SendItem(String mailAddress, Object payload, SendOptions options, Commands client) {
        Values.Encoded encoded = Values.encode(payload);
        byte[] data = encoded.data();
        Map<String, String> headers = Wire.sendHeaders(options, null);
        encoded.addTo(client == null ? headers : client.names.inHeaders(headers));
        if (options.recipient != null) {
            if (client == null) {
                throw Mq9Exception.noKey(
                        "a SendItem has none; for `sealFor`, use RunningTask.send");
            }
            data =
                    client.sealer.sealMessage(
                            options.recipient, Head.ofMessage(mailAddress, options), data, headers);
        }
        fields = Capability.sendItem(mailAddress, data, headers);
    }

    private SendItem(Map<String, Object> fields) {
        this.fields = fields;
    }

    Map<String, Object> fields() {
        return fields;
    }

    /** Returns the same message with the context of this span. */
    SendItem withTrace(Span span) {
        return new SendItem(withTrace(fields, span));
    }

    /**
     * Returns the fields of a message with the context of this span. No seal covers these headers.
     */
    static Map<String, Object> withTrace(Map<String, Object> fields, Span span) {
        TraceContext context = span.context();
        if (context == null) {
            return fields;
        }
        Map<String, String> headers = new Fields(fields).texts("headers");
        context.writeTo(headers);
        Map<String, Object> traced = new HashMap<>(fields);
        traced.put("headers", headers);
        return traced;
    }
}
