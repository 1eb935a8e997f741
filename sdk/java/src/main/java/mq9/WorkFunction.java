package mq9;

/**
 * Processes a message. The result is a value that JSON can represent, a {@link ResultFile}, or
 * null. The consumer reports the outcome:
 *
 * <table>
 * <caption>Outcomes</caption>
 * <tr><th>the function</th><th>a task</th><th>an ordinary message</th></tr>
 * <tr><td>returns a result</td><td>completed, with this result</td><td>acknowledged</td></tr>
 * <tr><td>throws {@link Mq9Exception.TaskFailed}</td><td>failed or rejected</td><td>moved to the dead-letter mailbox</td></tr>
 * <tr><td>throws another exception</td><td>tried again later</td><td>tried again later</td></tr>
 * </table>
 *
 * <p>The thread is interrupted when the function must stop: the task was canceled, another worker
 * has the message, or the program ends.
 */
@FunctionalInterface
public interface WorkFunction {
    /** Processes the message of this task. */
    Object run(RunningTask task) throws Exception;
}
