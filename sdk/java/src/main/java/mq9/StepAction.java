package mq9;

/**
 * The work of a step without a result.
 *
 * @param <E> the checked exception that it throws, if any
 */
@FunctionalInterface
public interface StepAction<E extends Exception> {
    /** Does the work. */
    void run() throws E;
}
