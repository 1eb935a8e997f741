package mq9;

import java.io.IOException;
import java.net.ConnectException;
import java.net.UnknownHostException;
import java.security.cert.CertificateException;
import java.util.Comparator;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.StringJoiner;
import javax.net.ssl.SSLException;

/**
 * Why the dials of one search for a link have failed. A <i>round</i> dials all IP addresses of one
 * server. Only whole rounds count, so that the cause does not alternate between these addresses.
 */
final class DialFailures {
    private static final Comparator<IOException> BY_WEIGHT =
            Comparator.comparingInt(DialFailures::weight);

    private final Map<Server, IOException> inRunningRound = new LinkedHashMap<>();
    private final Map<Server, IOException> inLastRound = new LinkedHashMap<>();

    synchronized void add(Server server, IOException failure) {
        inRunningRound.merge(
                server, failure, (old, next) -> weight(next) > weight(old) ? next : old);
    }

    synchronized void endRound(Server server) {
        IOException failure = inRunningRound.remove(server);
        if (failure != null) {
            inLastRound.put(server, failure);
        }
    }

    /** The search is over. Returns the failure that says most. */
    synchronized IOException end() {
        inLastRound.putAll(inRunningRound);
        inRunningRound.clear();
        return inLastRound.values().stream()
                .max(BY_WEIGHT)
                .orElse(new IOException("no answer in time"));
    }

    /** The cause for the configured addresses, followed by that for the announced ones. */
    synchronized String summary() {
        StringJoiner causes = new StringJoiner("; ").setEmptyValue("no answer in time");
        Server configured = mostTelling(false);
        if (configured != null) {
            causes.add(describe(inLastRound.get(configured)));
        }
        Server announced = mostTelling(true);
        if (announced != null) {
            causes.add("announced " + announced + ": " + describe(inLastRound.get(announced)));
        }
        return causes.toString();
    }

    /**
     * Returns the server with the most telling failure, or null if no server of this kind has
     * failed.
     */
    private Server mostTelling(boolean isAnnounced) {
        return inLastRound.keySet().stream()
                .filter(server -> (server.origin() != null) == isAnnounced)
                .max(Comparator.comparing(inLastRound::get, BY_WEIGHT))
                .orElse(null);
    }

    /** The cause for people. */
    static String describe(Throwable failure) {
        String text = failure.getMessage() == null ? failure.toString() : failure.getMessage();
        if (!(failure instanceof SSLException)) {
            return text;
        }
        boolean isCertificate = failure.getCause() instanceof CertificateException;
        return (isCertificate ? "TLS: the certificate is not accepted: " : "TLS: ") + text;
    }

    private static int weight(IOException failure) {
        if (failure instanceof Credentials.Unreadable) {
            return 4;
        }
        if (failure instanceof ReleaseCheck.Refused) {
            return 3;
        }
        if (failure instanceof Link.Rejected rejected) {
            return rejected.isForCredentials() ? 3 : 2;
        }
        boolean isUnreachable =
                failure instanceof ConnectException || failure instanceof UnknownHostException;
        return isUnreachable ? 0 : 1;
    }
}
