package mq9;

import java.time.Duration;
import java.util.List;

/** The options of {@link RunningTask#step(String, Class, StepOptions, StepFunction)}. */
public final class StepOptions extends Options<StepOptions> {
    /**
     * The step has its own retries, and throws {@link Mq9Exception.TaskFailed} after this number of
     * tries. Those of earlier runs count too.
     */
    public StepOptions attempts(int count) {
        return set("attempts", count);
    }

    /**
     * After an {@link Error}, the next try follows in the same run. Otherwise the caller of the
     * step gets the Error at once. It counts as one of the {@link #attempts} in both cases.
     */
    public StepOptions retryErrors(boolean isRetried) {
        return set("retry_errors", isRetried);
    }

    /**
     * The pauses before the second try, the third one and so on. The last one applies to all later
     * tries.
     */
    public StepOptions retryDelay(Duration... pauses) {
        return set("retry_delay", List.of(pauses));
    }

    /**
     * The time limit of each try. Its thread is interrupted then, and the try fails with the code
     * {@code TIMEOUT}.
     */
    public StepOptions timeout(Duration time) {
        return set("timeout", time);
    }

    /**
     * Distinguishes steps with the same name, for example in threads that begin in any order. It is
     * anything that JSON can represent. If an object differs in a replay, for example by a token,
     * the step keeps its result where its position is certain, with a warning. Another text or
     * number is another item, and never gets this result.
     */
    public StepOptions input(Object value) {
        fields.put("input", value);
        return this;
    }
}
