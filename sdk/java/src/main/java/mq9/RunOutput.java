package mq9;

import com.google.gson.JsonElement;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.List;
import java.util.Queue;

/**
 * The live output of one run, and where each part comes from: a try of a step, or the output of a
 * subtask.
 *
 * <p>If such a source fails, its parts are void. The broker can only make all parts void, so the
 * run then sends the others again. {@link PartSender} sends them. Any thread can use this class.
 */
final class RunOutput {
    private static final int KEPT_PARTS_MAX = 65_536; // the broker joins no more than these

    /** Collects parts. The monitor of the output protects it. */
    static final class Source {
        private final Source outer;
        private final List<Emitted> parts = new ArrayList<>();
        private boolean isWithdrawn;

        /** The parts also belong to {@code outer}, which can be null. */
        Source(Source outer) {
            this.outer = outer;
        }
    }

    private record Emitted(JsonElement value, int sizeBytes, Source source) {
        boolean isVoid() {
            for (Source each = source; each != null; each = each.outer) {
                if (each.isWithdrawn) {
                    return true;
                }
            }
            return false;
        }
    }

    final PartSender sender;
    private final TaskLink link;
    private final Queue<Emitted> kept = new ArrayDeque<>(); // the newest parts
    private int keptBytes;

    RunOutput(TaskLink link) {
        this.link = link;
        this.sender = new PartSender(link);
    }

    /** Sends a part. The source can be null. Throws PAYLOAD_TOO_LARGE. */
    synchronized void add(JsonElement value, Source source) {
        JsonElement copy = value.deepCopy();
        PartSender.Unsent sent = asSent(copy);
        Emitted part = new Emitted(copy, sent.sizeBytes(), source);
        if (part.isVoid()) { // a try can continue after its time limit
            return;
        }
        for (Source each = source; each != null; each = each.outer) {
            each.parts.add(part);
        }
        kept.add(part);
        keptBytes += part.sizeBytes;
        while (keptBytes > PartSender.UNSENT_BYTES_MAX || kept.size() > KEPT_PARTS_MAX) {
            keptBytes -= kept.remove().sizeBytes;
        }
        sender.add(sent);
    }

    /** Readers get {@code restart}, and then the parts of all other sources. */
    synchronized void withdraw(Source source) {
        source.isWithdrawn = true;
        if (!source.parts.isEmpty()) {
            source.parts.clear();
            sender.restart();
            kept.stream()
                    .filter(part -> !part.isVoid())
                    .forEach(part -> sender.add(asSent(part.value)));
        }
    }

    /** Returns the parts of a source that are not void. */
    synchronized List<JsonElement> partsOf(Source source) {
        return source.parts.stream().filter(part -> !part.isVoid()).map(Emitted::value).toList();
    }

    private PartSender.Unsent asSent(JsonElement value) {
        Object sent =
                link.isSealed()
                        ? link.sealForCaller(link.head("part", Head.newId()), value)
                        : value;
        return PartSender.Unsent.of(Json.tree(sent, "part"));
    }
}
