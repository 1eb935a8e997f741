package mq9;

/**
 * One item of {@link Task#stream}.
 *
 * @param kind {@code part}: what the function has emitted. {@code summary}: the joined text of
 *     older parts. {@code restart}: the earlier parts are void, for example after a failed attempt.
 *     {@code result}: the result of the task, which is the last item. {@code question}: see {@link
 *     #question}.
 * @param value a String, Long, Double, Boolean, Map or List, or null
 * @param omitted of a summary: the number of parts that are not in its text
 */
public record Part(String kind, Object value, long omitted) {
    private static final AddedFields<Part, String> CURSOR = new AddedFields<>("");

    /** The position behind this item, for {@link StreamOptions#after}. */
    public String cursor() {
        return CURSOR.of(this);
    }

    Part at(String cursor) {
        return CURSOR.attach(this, cursor);
    }

    /** The value of a question; null for other items. */
    public TaskQuestion question() {
        return value instanceof TaskQuestion question ? question : null;
    }

    /**
     * The text that this item adds to the output. It is empty for other values, a restart and the
     * result.
     */
    public String text() {
        return value instanceof String text && (kind.equals("part") || kind.equals("summary"))
                ? text
                : "";
    }
}
