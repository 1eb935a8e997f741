package mq9;

import java.io.IOException;
import mq9.FrameReader.Frame;

/**
 * Recognizes a broker that is too old for this client.
 *
 * <p>Such a broker ignores fields that it does not know, such as {@code approvers} or a filter. So
 * each link passes this check before it carries a request of the program. A broker that names its
 * feature level in INFO is new enough. Release 0.11 names none, but rejects one harmless request,
 * the <i>probe</i>, as no earlier release does. docs/design/clients.md#brokers-that-are-too-old has
 * the rules.
 */
final class ReleaseCheck {
    private static final String PROBE_SUBJECT = Wire.PREFIX + "TASK.FIND";
    private static final String PROBE_BODY =
            "{\"answerable\":true,\"tags\":[\"probe\"],\"limit\":1}";

    /** The check has an error for the program, which counts like a refused login. */
    static final class Refused extends IOException {
        final Mq9Exception error;

        Refused(Mq9Exception error) {
            super(error.text());
            this.error = error;
        }
    }

    private ReleaseCheck() {}

    /** Throws {@link Refused}, or another exception if the broker does not show its release. */
    static void run(Link link, String inbox) throws IOException {
        if (link.info().has("mq9_level")) {
            return;
        }
        Frame reply = link.request(PROBE_SUBJECT, inbox + "probe", Bytes.utf8(PROBE_BODY));
        if (reply.hasNoResponders()) {
            return; // This is a NATS server without mq9. Each command fails with its own error.
        }
        try {
            Wire.decode(reply.payload());
        } catch (Mq9Exception refusal) {
            boolean knowsField = refusal.text().contains("answerable");
            if (refusal.code().equals("INVALID_REQUEST") && knowsField) {
                return;
            }
            if (refusal.code().equals("FORBIDDEN")
                    && refusal.text().contains("may not use the tenant")) {
                throw new Refused(refusal); // The broker refuses each request of this user.
            }
            // With the field in its text, UNAVAILABLE says that another broker is older.
            boolean isBusy = refusal.code().equals("UNAVAILABLE") && !knowsField;
            if (isBusy || refusal.retryAfter().isPresent()) {
                throw new IOException("the release of the broker is unknown: " + refusal.text());
            }
        }
        String text =
                "the broker at "
                        + link.server.shownUrl()
                        + ", or another one of its cluster, is older than release 0.11;"
                        + " upgrade the brokers first";
        throw new Refused(new Mq9Exception.RequestError("BROKER_TOO_OLD", text));
    }
}
