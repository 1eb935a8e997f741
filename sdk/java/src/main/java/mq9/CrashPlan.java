package mq9;

/** Decides when the worker of a {@link Simulation} crashes. */
final class CrashPlan {
    static final int NEVER = 0;
    static final int ALWAYS = -1;
    static final String LAST_LINE = "the last line";

    private final int number;
    private int passed;
    private String point;

    /** {@code number} is that of the only crash point, from 1, or one of the constants. */
    CrashPlan(int number) {
        this.number = number;
    }

    /** Counts a point: a stored row, or the return of the function. */
    synchronized boolean crashesAfter(String reached) {
        if (number == ALWAYS) {
            return !reached.equals(LAST_LINE); // otherwise the task would never end
        }
        if (++passed != number) {
            return false;
        }
        point = reached;
        return true;
    }

    /** Where the only crash has happened, or null if the task has ended before it. */
    synchronized String point() {
        return point;
    }
}
