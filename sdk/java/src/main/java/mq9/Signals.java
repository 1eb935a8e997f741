package mq9;

import java.lang.reflect.Type;
import java.time.Duration;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.CancellationException;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Collectors;

/**
 * Gives the signals of a task to its function, each to one call of {@code waitFor}. A row says
 * which signal a call has got.
 */
final class Signals {
    private static final long NO_SIGNAL = 0;

    /** {@code missingKey} says why the worker cannot open the signal, or is null. */
    private record Signal(long number, Object value, long timeMs, Mq9Exception missingKey) {}

    private final Run run;
    // The monitor protects the next fields.
    private final Map<Long, Signal> byNumber = new HashMap<>();
    private final Map<String, NavigableMap<Long, Signal>> untaken =
            new HashMap<>(); // by name and number
    private final Set<Long> taken = new HashSet<>();
    private final Set<String> envelopes = new HashSet<>();
    private long last; // the number of the newest signal
    private volatile long givenBack; // counts the signals that canceled calls have given back

    Signals(Run run) {
        this.run = run;
        Set<Row> unread =
                run.dispatcher.with(replay ->
                        replay.journal.records.stream()
                                .filter(record -> record.dropped != null)
                                .flatMap(record -> record.rows.stream())
                                .collect(Collectors.toSet()));
        run.store.all(Row.SIGNAL).stream()
                .filter(row -> !unread.contains(row))
                .forEach(row -> taken.add(row.ref));
    }

    /** The timeout can be null. */
    <T> T waitFor(String name, Type type, Duration timeout, T otherwise) {
        CallNames.checkName(name, "waitFor");
        Long timeoutMs =
                timeout == null ? null : Sleeps.checkedMs(timeout, "the wait for a signal");
        run.beginWait("waitFor");
        run.becomeDurable();
        AtomicLong number = new AtomicLong(NO_SIGNAL); // that this run has taken for the call
        try {
            return run.perform(
                    run.describe(Row.SIGNAL, name, CallNames.NO_INPUT),
                    opened -> {
                        if (opened.isNew) {
                            opened.beginNewWork();
                            number.set(await(opened, type, timeoutMs));
                            end(opened, number.get());
                            run.task.spans.onWaitEnded("signal", name, opened.beganMs());
                        }
                        return opened.lastRow().ref == NO_SIGNAL ? otherwise : value(opened, type);
                    });
        } catch (CancellationException | Block.Canceled canceled) {
            giveBack(CallNames.storedName(run.secret, name), number.get());
            throw canceled;
        }
    }

    private void end(OpenCall opened, long number) {
        if (number != NO_SIGNAL) {
            opened.yieldToDeliveryPause(run.store.nowMs());
        }
        long deadlineMs = opened.rows().isEmpty() ? run.store.nowMs() : opened.lastRow().dueMs;
        opened.endAt(
                number == NO_SIGNAL ? deadlineMs : signal(number).timeMs,
                opened.label().referring(Row.SIGNAL, number));
    }

    private synchronized void giveBack(String name, long number) {
        if (number != NO_SIGNAL) {
            taken.remove(number);
            untaken(name).put(number, signal(number));
            givenBack++;
            run.waits.wake(name);
        }
    }

    private <T> T value(OpenCall opened, Type type) {
        if (opened.lastRow().ref > last()) {
            readAll();
        }
        Signal signal = signal(opened.lastRow().ref);
        if (signal.missingKey != null) {
            throw signal.missingKey;
        }
        try {
            return converted(OlderDecimals.asFirstSeen(signal.value, run), type);
        } catch (Mq9Exception.RequestError invalid) {
            return opened.pauseForType(invalid.text());
        }
    }

    /** The numbers of the signals that the calls of these rows have got. */
    synchronized List<Long> takenIn(List<Row> rows) {
        return rows.stream()
                .filter(row -> row.kind.equals(Row.SIGNAL) && row.ref != NO_SIGNAL)
                .map(row -> row.ref)
                .filter(taken::contains)
                .toList();
    }

    /** A snapshot has replaced these rows. */
    synchronized void forget(List<Row> rows) {
        for (long number : takenIn(rows)) {
            taken.remove(number);
            byNumber.remove(number);
        }
    }

    /** The number of the signal for a call. */
    private long await(OpenCall opened, Type type, Long timeoutMs) {
        readAll();
        while (true) {
            opened.throwIfCanceled(); // a wake-up can have consumed the interrupt
            Row begun = opened.lastRow();
            Wait wait = new Wait();
            wait.signal = opened.call.name;
            wait.signalsAfter = last();
            wait.untilMs = begun == null ? 0 : begun.dueMs;
            long givenBackBefore = givenBack;
            wait.isStale = () -> givenBack != givenBackBefore;
            long number = take(wait, type);
            boolean isOnlyLooking = begun == null && timeoutMs != null && timeoutMs == 0;
            boolean isLate = wait.untilMs != 0 && wait.untilMs <= run.store.nowMs();
            if (number != NO_SIGNAL || isOnlyLooking || isLate) {
                return number;
            }
            if (begun == null) {
                Map<String, Long> times =
                        timeoutMs == null ? Map.of() : Map.of("delay_ms", timeoutMs);
                opened.note(opened.label().row(Row.WAIT, null), times);
            } else {
                opened.beginWaiting();
                run.waits.await(wait, Waits.withoutResult(() -> awaitName(wait)));
            }
        }
    }

    /** The number of the oldest signal that has arrived in time, and has the right type. */
    private synchronized long take(Wait wait, Type type) {
        NavigableMap<Long, Signal> signals = untaken(wait.signal);
        Mq9Exception missingKey = null;
        for (Signal signal : signals.values()) {
            if (wait.untilMs != 0 && signal.timeMs > wait.untilMs) {
                break;
            }
            if (signal.missingKey != null) { // it may be forged, so it holds up no later one
                missingKey = signal.missingKey;
                continue;
            }
            try {
                converted(signal.value, type);
                taken.add(signal.number);
                return signals.remove(signal.number).number;
            } catch (Mq9Exception.RequestError invalid) {
                Connection.log(
                        "signal " + signal.number + " of a task is ignored: " + invalid.text(),
                        null);
            }
        }
        if (missingKey != null) {
            throw missingKey;
        }
        return NO_SIGNAL;
    }

    private <T> T converted(Object value, Type type) {
        return Json.as(value, type, run.link.isSealed());
    }

    /**
     * Returns when there is a new signal with this name, or the deadline has passed. Another branch
     * may have read it.
     */
    private void awaitName(Wait wait) {
        while (!hasNews(wait)) {
            long remainingMs =
                    wait.untilMs == 0 ? Long.MAX_VALUE : wait.untilMs - run.store.nowMs();
            boolean hasMore =
                    read(wait.signalsAfter, Math.clamp(remainingMs, 0, Task.WAIT.toMillis()));
            if (remainingMs <= 0 && !hasMore) {
                return;
            }
        }
    }

    /**
     * Whether a wait has new signals. If there are none, the wait skips the signals with other
     * names.
     */
    private synchronized boolean hasNews(Wait wait) {
        boolean hasNews = untaken(wait.signal).higherKey(wait.signalsAfter) != null;
        if (!hasNews) {
            wait.signalsAfter = last;
        }
        return hasNews;
    }

    private void readAll() {
        run.waits.run(() -> {
            while (read(last(), 0)) {
                // There is a further page.
            }
        });
    }

    /** Reads the next page. Returns whether there is a further one. */
    private boolean read(long after, long waitMs) {
        Fields reply =
                run.link.read(
                        "TASK.SIGNALS",
                        run.store.name,
                        Map.of("after", after, "max_wait_ms", waitMs));
        run.store.onReply(reply);
        run.link.isDeliveryPaused = reply.flag("delivery_paused");
        reply.list("signals").forEach(this::add);
        return reply.flag("more");
    }

    private synchronized void add(Fields item) {
        long number = item.number("number");
        if (number <= last) {
            return;
        }
        last = number;
        Signal signal = run.link.isSealed() ? opened(item) : signalOf(item, item, null);
        if (signal != null) {
            byNumber.put(number, signal);
            if (!taken.contains(number)) {
                untaken(item.text("name")).put(number, signal);
            }
        }
    }

    /**
     * Unseals a signal. Returns null if the caller has not sealed the signal under this name, or
     * the broker repeats it.
     */
    private Signal opened(Fields item) {
        TaskLink link = run.link;
        Sealer.TaskSeal seal =
                new Sealer.TaskSeal(link.current.head.to(), link.first.sealedId, link.first.sender);
        try {
            Sealer.Opened opened =
                    link.client.sealer.openValue(item.map().get("value"), "signal", seal);
            Fields content = Fields.of(opened.value());
            boolean hasName = content.text("name").equals(item.text("name"));
            return hasName && envelopes.add(opened.head().id())
                    ? signalOf(item, content, null)
                    : null;
        } catch (Mq9Exception refusal) {
            if (MissingKeys.reasonOf(refusal) != null) {
                return signalOf(item, item, refusal);
            }
            Connection.log(
                    "signal "
                            + item.number("number")
                            + " of a sealed task is ignored: "
                            + refusal.text(),
                    null);
            return null;
        }
    }

    private static Signal signalOf(Fields item, Fields content, Mq9Exception missingKey) {
        Object value = content.map().get("value");
        return new Signal(item.number("number"), value, item.number("time_ms"), missingKey);
    }

    private NavigableMap<Long, Signal> untaken(String name) {
        return untaken.computeIfAbsent(name, missing -> new TreeMap<>());
    }

    private synchronized Signal signal(long number) {
        Signal signal = byNumber.get(number);
        if (signal == null) {
            throw new Mq9Exception.NotSealed(
                    "the broker withholds a signal that the task has taken");
        }
        return signal;
    }

    private synchronized long last() {
        return last;
    }
}
