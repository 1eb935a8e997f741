package mq9;

/**
 * Says which recorded steps stay in {@link Task#retryWithInput(Object, RetryOptions)}. They have
 * results for the old input, so a task that has any needs one of these options.
 */
public final class RetryOptions extends Options<RetryOptions> {
    /** Forgets the first step with this name and all later ones; with an empty name, all steps. */
    public RetryOptions fromStep(String name) {
        return setAlsoEmpty("from_step", name);
    }

    /** Repeats the task from the step with this {@link TaskStep#number}. */
    public RetryOptions fromStep(long number) {
        return set("from_step", number);
    }

    /** Reuses all steps that have finished. */
    public RetryOptions keepSteps(boolean value) {
        return set("keep_steps", value);
    }
}
