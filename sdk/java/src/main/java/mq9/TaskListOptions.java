package mq9;

import java.time.Instant;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.stream.Stream;

/** Selects tasks. {@code limit} and {@code after} are only for {@link Commands#taskList}. */
public final class TaskListOptions extends Options<TaskListOptions> {
    /**
     * The filters that the program has set, also to null or to an empty value that {@link #fields}
     * omits.
     */
    final Set<String> named = new TreeSet<>();

    /**
     * Only tasks in these states: the states, or {@code open} for all tasks that have not ended.
     */
    public TaskListOptions state(String... states) {
        named.add("state");
        return set("state", List.of(states));
    }

    /** Only tasks in these states, given as constants. */
    public TaskListOptions taskState(Task.State... states) {
        return state(Stream.of(states).map(Task.State::toString).toArray(String[]::new));
    }

    /** Only tasks of this session. */
    public TaskListOptions session(String mailAddress) {
        named.add("session");
        return set("session", mailAddress);
    }

    /** Only tasks that have changed since this time. */
    public TaskListOptions since(Instant time) {
        return set("since", time.toEpochMilli());
    }

    /** Only tasks whose latest change was before this time. */
    public TaskListOptions until(Instant time) {
        return set("until", time.toEpochMilli());
    }

    /** Only tasks with this {@link SendOptions#msgId}. */
    public TaskListOptions msgId(String id) {
        named.add("msg_id");
        return setAlsoEmpty("msg_id", id);
    }

    /** Only tasks with all of these tags. */
    public TaskListOptions tags(String... tags) {
        return setAlsoEmpty("tags", List.of(tags));
    }

    /** Only tasks with this {@link TaskStatus#waitingCode}, for example {@code paused}. */
    public TaskListOptions waiting(String code) {
        named.add("waiting");
        return setAlsoEmpty("waiting", code);
    }

    /** Only tasks whose reason contains this text, in any case. */
    public TaskListOptions error(String text) {
        named.add("error");
        return setAlsoEmpty("error", text);
    }

    /** Only tasks whose reason belongs to this {@link TaskCount.ErrorGroup}. */
    public TaskListOptions errorGroup(String group) {
        named.add("error_group");
        return setAlsoEmpty("error_group", group);
    }

    /** With true, only tasks that have replay warnings. */
    public TaskListOptions warnings(boolean value) {
        return set("warnings", value ? true : null);
    }

    /** The maximum number of tasks. */
    public TaskListOptions limit(int count) {
        return set("limit", count);
    }

    /** Continues after the previous page: {@code next()} of that page. */
    public TaskListOptions after(String next) {
        return set("after", next);
    }
}
