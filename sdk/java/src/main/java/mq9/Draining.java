package mq9;

/**
 * Decides before each step whether a draining worker continues its task, or hands it over.
 *
 * <p>A step that the end of the worker interrupts runs twice, so the task goes to a successor as
 * soon as there is one. Without a successor it would stay half done, so the worker continues while
 * the next step can be expected to end in time.
 */
final class Draining {
    /** A long step says little about a step with another name. */
    private static final long OTHER_STEP_MS_MAX = 10_000;

    /** The time that is reserved for storing the result. */
    private static final long RESERVE_MS = 1000;

    private final Run run;
    private long longestMs; // of the steps that this run has executed
    private String longestName = "";

    Draining(Run run) {
        this.run = run;
    }

    synchronized void onTryEnded(String stepName, long durationMs) {
        if (durationMs > longestMs) {
            longestMs = durationMs;
            longestName = stepName;
        }
    }

    /** Whether the task must leave this worker before the step begins. */
    boolean mustHandOver(String stepName) {
        if (!run.link.place.isDraining()) {
            return false;
        }
        // The request takes time too.
        return lacksTime(stepName) || run.waits.work(this::hasSuccessor) || lacksTime(stepName);
    }

    private synchronized boolean lacksTime(String stepName) {
        long expectedMs =
                stepName.equals(longestName) ? longestMs : Math.min(longestMs, OTHER_STEP_MS_MAX);
        return run.link.place.drainLeft().get().toMillis() < expectedMs + RESERVE_MS;
    }

    /**
     * Whether another worker can continue the task. True also if the broker does not reply: a
     * hand-over repeats no step.
     */
    private boolean hasSuccessor() {
        try {
            return !Boolean.FALSE.equals(run.link.readQueue().map().get("successor"));
        } catch (Mq9Exception unknown) {
            return true;
        }
    }
}
