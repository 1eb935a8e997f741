package mq9;

import java.time.Duration;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Stream;

/**
 * A shutdown hook lets each loop with {@code receive} finish its message, for example after
 * SIGTERM.
 *
 * <p>Meanwhile, {@code receive} acknowledges the previous message, and returns no other one. The
 * hook waits for up to 20 s, and not for a thread that has ended or has called {@code System.exit}.
 */
final class ReceiveLoops {
    private static final Duration CHECK =
            Duration.ofMillis(50); // between two checks whether the loops have finished

    /**
     * If the program still runs so long after the hook, one of its own hooks may need more
     * messages.
     */
    private static final Duration HALT = Duration.ofSeconds(1);

    private static final AtomicBoolean HAS_HOOK = new AtomicBoolean();
    private static final Map<Inbox, Thread> WORKING =
            new ConcurrentHashMap<>(); // the inboxes with a message
    private static final Set<Thread> PAUSED =
            ConcurrentHashMap.newKeySet(); // they have called receive again
    private static volatile long endNs = System.nanoTime();

    private ReceiveLoops() {}

    /** The calling thread has got a message. */
    static void onReceived(Inbox inbox) {
        WORKING.put(inbox, Thread.currentThread());
        if (!HAS_HOOK.getAndSet(true)) {
            try {
                Runtime.getRuntime()
                        .addShutdownHook(new Thread(ReceiveLoops::awaitLoops, "mq9-receive"));
            } catch (IllegalStateException isEnding) {
                // A hook of the program has called receive.
            }
        }
    }

    static void onFinished(Inbox inbox) {
        WORKING.remove(inbox);
    }

    static boolean isEnding() {
        return endNs - System.nanoTime() > 0;
    }

    /** If the program is ending, waits for a moment and returns true. */
    static boolean pause() {
        if (!isEnding()) {
            return false;
        }
        PAUSED.add(Thread.currentThread());
        Event.sleep(CHECK);
        return true;
    }

    private static void awaitLoops() {
        endNs = System.nanoTime() + Consumer.GRACE.toNanos();
        while (isEnding() && WORKING.values().stream().anyMatch(ReceiveLoops::isWorking)) {
            Event.sleep(CHECK);
        }
        endNs = System.nanoTime() + HALT.toNanos();
    }

    private static boolean isWorking(Thread thread) {
        boolean isExiting =
                Stream.of(thread.getStackTrace())
                        .anyMatch(frame -> frame.getClassName().equals("java.lang.Shutdown"));
        return thread.isAlive() && !isExiting && !PAUSED.contains(thread);
    }
}
