package mq9;

import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * Writes the rows of a run in their order. One request is in flight, and the rows that collect
 * meanwhile share the next one.
 */
final class RowWriter {
    private static final int ROWS_MAX = 100; // of a request; the limit of the broker
    private static final int EVENTS_MAX = 100; // of a row
    private static final int RUNNING_MAX = 16; // the limit of the broker
    private static final long RUNNING_AFTER_MS =
            1000; // the broker learns the name of a step that runs for so long

    /** A row with its times, and with messages for the same commit. */
    record Write(
            Row row, Map<String, Long> times, List<Send> sends, CompletableFuture<Void> stored) {
        Write(Row row, Map<String, Long> times, List<Send> sends) {
            this(row, times, sends, new CompletableFuture<>());
        }

        Write(Row row) {
            this(row, Map.of(), List.of());
        }

        /**
         * Throws the refusal of the broker. An interrupt does not end this, because the row can
         * stand for finished work.
         */
        void await() {
            try {
                stored.join();
            } catch (CompletionException refusal) {
                throw Failures.<RuntimeException>rethrow(refusal.getCause());
            }
        }
    }

    /** Rows stay here until the run is durable. */
    final Deque<Write> queue = new ConcurrentLinkedDeque<>();

    private final TaskLink link;
    private final StepStore store;
    private final Waits waits;
    private final Set<Call> running = ConcurrentHashMap.newKeySet();
    private volatile boolean isRunningDue;
    private volatile CompletableFuture<Void> idle = CompletableFuture.completedFuture(null);
    // Only the thread that writes uses the next fields.
    private List<JournalEvent> orphans = List.of(); // the events of other calls in a refused row
    private int aloneCount; // so many rows need a request of their own

    RowWriter(TaskLink link, StepStore store, Waits waits) {
        this.link = link;
        this.store = store;
        this.waits = waits;
    }

    void add(Write write, List<JournalEvent> events) {
        int start = 0;
        for (;
                events.size() - start > EVENTS_MAX + 2;
                start += EVENTS_MAX) { // the last two belong to the row
            Row part = Row.calls();
            part.order = events.subList(start, start + EVENTS_MAX);
            queue.add(new Write(part));
        }
        write.row.order = events.subList(start, events.size());
        queue.add(write);
        start();
    }

    synchronized void start() {
        if (waits.isDurable() && idle.isDone() && (!queue.isEmpty() || isRunningDue)) {
            idle = new CompletableFuture<>();
            waits.addWork(1);
            link.executor.execute(this::writeAll);
        }
    }

    void flush() {
        idle.join();
    }

    /** Runs one try of a step. */
    <T> T whileRunning(Call step, Supplier<T> work) {
        running.add(step);
        Runnable cancelTimer =
                link.after(
                        RUNNING_AFTER_MS,
                        () -> {
                            isRunningDue = true;
                            start();
                        });
        try {
            return work.get();
        } finally {
            cancelTimer.run();
            running.remove(step);
        }
    }

    private void writeAll() {
        while (hasMore()) {
            if (queue.isEmpty()) {
                reportRunning();
            } else {
                writeNext();
            }
        }
    }

    private synchronized boolean hasMore() {
        boolean hasMore = !queue.isEmpty() || isRunningDue;
        if (!hasMore) {
            waits.addWork(-1);
            idle.complete(null);
        }
        return hasMore;
    }

    private void reportRunning() {
        isRunningDue = false;
        List<String> names = running.stream().limit(RUNNING_MAX).map(step -> step.name).toList();
        try {
            link.command("TASK.UPDATE", Map.of("running", names), Map.of());
        } catch (Mq9Exception | CancellationException failure) {
            // Only people read these names.
        }
    }

    private void writeNext() {
        Row first = queue.element().row;
        first.order = Stream.concat(orphans.stream(), first.order.stream()).toList();
        orphans = List.of();
        List<Map<String, Object>> items = new ArrayList<>();
        try {
            Fields reply = link.ownCall(() -> send(items));
            for (int behind = items.size() - 1; behind >= 0; behind--) {
                onStored(
                        queue.remove(), reply.number("last_step") - behind, reply.number("now_ms"));
            }
        } catch (RuntimeException | Error failure) { // the call gets it
            onRefused(items.size(), failure);
        }
    }

    /** Fills the list with the next rows, and sends them. */
    private Fields send(List<Map<String, Object>> items) {
        long bytesMax = Math.min(link.place.inlineBytesMax(), Upload.inlineBytesMax(link.client));
        long sizeBytes = 0;
        for (Write write : queue) {
            Map<String, Object> item = store.item(write.row);
            item.putAll(write.times);
            sizeBytes += Bytes.utf8(Json.write(item)).length;
            boolean isAlone = aloneCount > 0 || !write.sends.isEmpty() || sizeBytes > bytesMax;
            if (items.isEmpty() || !isAlone) {
                items.add(item);
            }
            if (isAlone || items.size() == ROWS_MAX) {
                break;
            }
        }
        aloneCount = Math.max(aloneCount - 1, 0);
        Map<String, String> headers =
                sizeBytes > bytesMax ? uploadIfLarge(items.get(0), bytesMax) : Map.of();
        Map<String, Object> body = Send.request(queue.element().sends);
        body.put("steps", items);
        Fields reply = link.sendUpdate(body, headers);
        store.onReply(reply);
        return reply;
    }

    /** Returns the headers of the request. */
    private Map<String, String> uploadIfLarge(Map<String, Object> item, long bytesMax) {
        byte[] json = Bytes.utf8(Json.write(item.get("value")));
        if (json.length <= bytesMax) {
            return Map.of();
        }
        ObjectReference reference = link.uploadJson(json);
        item.put("value", reference.value());
        return Map.of(ObjectReference.HEADER, reference.header());
    }

    private void onStored(Write write, long number, long nowMs) {
        Long delayMs = write.times.get("delay_ms");
        write.row.number = number;
        write.row.dueMs = delayMs == null ? write.times.getOrDefault("at_ms", 0L) : nowMs + delayMs;
        store.rows.put(number, write.row);
        write.stored.complete(null);
    }

    private void onRefused(int count, Throwable failure) {
        Row row = queue.element().row;
        if (count > 1) {
            aloneCount = count;
        } else {
            orphans =
                    row.order.stream()
                            .takeWhile(event -> !event.is.equals(JournalEvent.ROW))
                            .toList();
            queue.remove().stored.completeExceptionally(failure);
        }
    }
}
