package mq9;

/**
 * The work of a step.
 *
 * @param <T> its result: anything that JSON can represent, or {@code byte[]}
 * @param <E> the checked exception that it throws, if any
 */
@FunctionalInterface
public interface StepFunction<T, E extends Exception> {
    /** Does the work. */
    T call() throws E;
}
