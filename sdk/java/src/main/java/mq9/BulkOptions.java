package mq9;

/** The options of {@link Commands#taskBulk}. */
public final class BulkOptions extends Options<BulkOptions> {
    java.util.function.Consumer<BulkResult> onProgress = result -> {};

    /** Only counts the tasks. */
    public BulkOptions dryRun(boolean value) {
        return set("dry_run", value ? true : null);
    }

    /** The maximum number of tasks per second. */
    public BulkOptions rate(double perSecond) {
        return set("rate", perSecond);
    }

    /** For {@code retry}: see {@link Task#retry(String)}. */
    public BulkOptions fromStep(String name) {
        return setAlsoEmpty("from_step", name);
    }

    /** For {@code cancel}: what the callers of the tasks see. */
    public BulkOptions reason(String text) {
        return set("reason", text);
    }

    /** Gets the totals after each batch. */
    public BulkOptions onProgress(java.util.function.Consumer<BulkResult> listener) {
        onProgress = listener;
        return this;
    }
}
