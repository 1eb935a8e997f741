package mq9;

/** The options of {@link Task#stream(StreamOptions)}. */
public final class StreamOptions extends Options<StreamOptions> {
    /**
     * Continues behind the item with this {@link Part#cursor}. Null or an empty text is the
     * beginning.
     */
    public StreamOptions after(String cursor) {
        return set("after", cursor);
    }

    /** The stream also has the open questions of the task and its subtasks. */
    public StreamOptions questions(boolean value) {
        return set("questions", value ? true : null);
    }
}
