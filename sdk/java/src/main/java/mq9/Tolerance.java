package mq9;

import java.util.function.Supplier;

/**
 * Which differences from its declared type a value may have. Gson gives its adapters no context, so
 * they find this in a variable of the thread.
 */
enum Tolerance {
    /** An unknown constant is null, and a missing field has its default. */
    USUAL,

    /** A person can correct a typing error, so the reader refuses what looks like one. */
    NEW_ANSWER,

    /** An earlier release can have accepted any text as false, and the task has acted on that. */
    ACCEPTED_ANSWER;

    private static final ThreadLocal<Tolerance> CURRENT = ThreadLocal.withInitial(() -> USUAL);

    static Tolerance current() {
        return CURRENT.get();
    }

    <T> T during(Supplier<T> conversion) {
        Tolerance outer = CURRENT.get();
        CURRENT.set(this);
        try {
            return conversion.get();
        } finally {
            CURRENT.set(outer);
        }
    }
}
