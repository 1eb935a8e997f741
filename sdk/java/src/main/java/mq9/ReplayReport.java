package mq9;

import java.util.List;

/**
 * What {@link Commands#checkReplay} has found for one task.
 *
 * @param task its id
 * @param problem why it would pause, or an empty text
 * @param warnings the differences with which it would continue
 */
public record ReplayReport(String task, String problem, List<String> warnings) {}
