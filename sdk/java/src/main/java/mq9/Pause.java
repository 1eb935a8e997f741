package mq9;

import java.util.List;

/**
 * Why a replay has paused a task. Only clients that may receive from the mailbox get it.
 *
 * @param expected the recorded call
 * @param actual the call that the function has made instead
 * @param version the version of the worker
 * @param decisions what {@link Task#decide} permits for this pause: {@code accept}, {@code run},
 *     both, or nothing
 */
public record Pause(String expected, String actual, String version, List<String> decisions) {
    /**
     * Returns the pause of a task, or null if the task waits for another reason, or the client may
     * not know the calls.
     */
    static Pause from(Fields waiting) {
        if (!waiting.has("expected")) {
            return null;
        }
        return new Pause(
                waiting.text("expected"),
                waiting.text("actual"),
                waiting.text("version"),
                waiting.items("decisions", String.class));
    }
}
