package mq9;

import java.util.List;
import java.util.stream.Stream;

/**
 * The names of the scopes around some code.
 *
 * @param text the names, separated by "/"
 * @param outer the texts of the scopes around this one, from the inside. A name can contain "/", so
 *     the text hides them
 */
record ScopePath(String text, List<String> outer) {
    static final ScopePath NONE = new ScopePath("", List.of());

    boolean isEmpty() {
        return text.isEmpty();
    }

    /** The path of a scope inside this one. */
    ScopePath child(String name) {
        if (isEmpty()) {
            return new ScopePath(name, List.of());
        }
        List<String> around = Stream.concat(Stream.of(text), outer.stream()).toList();
        return new ScopePath(text + "/" + name, around);
    }
}
