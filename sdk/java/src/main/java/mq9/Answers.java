package mq9;

import java.lang.reflect.Type;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import mq9.Mq9Exception.TaskFailed;

/** Decides which answers fit one question, and converts them to its type. No IO. */
record Answers(Type type, AskOptions options, boolean isSealed) {
    private static final String UNFIT = "the answer does not fit the question";

    /**
     * The value for the row of an answer that no run has read, with its verdict. A text is replaced
     * by its meaning if only that fits, so that each later run reads the same.
     */
    Map<String, Object> judged(Fields value) {
        Map<String, Object> judged = new HashMap<>(value.map());
        if (value.flag("default")) {
            judged.put(Snapshot.FITS, conversionProblem(value) == null);
            return judged;
        }
        judged.put(Snapshot.FITS, false);
        if (isUnchecked(value)) {
            return judged;
        }
        for (Object meaning : meaningsOf(Row.resultIn(value))) {
            if (problemOf(meaning) == null) {
                judged.putAll(Row.valueOf(meaning, "answer"));
                judged.put(Snapshot.FITS, true);
                break;
            }
        }
        return judged;
    }

    /** Why an answer was refused. The reason would show a sealed one to the broker. */
    String refusalOf(Fields value) {
        if (isUnchecked(value)) {
            return "the broker has not checked that an approver has given the answer";
        }
        List<Object> meanings = meaningsOf(Row.resultIn(value));
        String problem = isSealed ? null : problemOf(meanings.getLast());
        return problem == null ? UNFIT : problem;
    }

    private boolean isUnchecked(Fields value) {
        return options.fields.containsKey("approvers") && !value.has(Answered.FIELD);
    }

    /** The answer itself, and then what else a person can have meant with a text. */
    private List<Object> meaningsOf(Object answer) {
        List<Object> meanings = new ArrayList<>();
        meanings.add(answer);
        if (answer instanceof String text && !text.isBlank()) {
            try {
                meanings.add(Json.parse(text));
            } catch (IllegalArgumentException notJson) {
                if (isBoolean() && options.accepts(text) && Consent.in(text) != null) {
                    meanings.add(Consent.in(text));
                }
            }
        }
        return meanings;
    }

    /** Returns why a new answer does not fit, or null. */
    private String problemOf(Object answer) {
        if (!options.accepts(answer)) {
            return UNFIT;
        }
        if (answer == null && type instanceof Class<?> known && known.isPrimitive()) {
            return "null does not fit the type " + known;
        }
        try {
            Tolerance.NEW_ANSWER.during(() -> Json.as(answer, type, isSealed));
            return null;
        } catch (Mq9Exception.RequestError invalid) {
            return invalid.text().replaceFirst("^invalid request: ", "");
        } catch (RuntimeException invalid) { // a constructor of the program checks its fields
            return Json.reason(invalid);
        }
    }

    private boolean isBoolean() {
        return type == Boolean.class || type == boolean.class;
    }

    /** Whether the choices and the JSON type of the question permit an answer. */
    boolean isAllowed(Fields value) {
        return value.flag("default") || options.accepts(Row.resultIn(value));
    }

    /** Returns why a stored answer cannot become a value of the type, or null if it can. */
    String conversionProblem(Fields value) {
        try {
            converted(value);
            return null;
        } catch (TaskFailed invalid) {
            return invalid.text();
        } catch (RuntimeException invalid) {
            return Json.reason(invalid);
        }
    }

    /** Converts a stored answer or a default. Throws TaskFailed if it has another type. */
    <T> T converted(Fields value) {
        boolean hasChangedType = isBoolean() && !isAllowed(value); // in a release of the program
        Object answer = hasChangedType ? Consent.in(Row.resultIn(value)) : Row.resultIn(value);
        if (hasChangedType && answer == null) {
            throw new TaskFailed("invalid answer: it is neither a yes nor a no");
        }
        try {
            return Tolerance.ACCEPTED_ANSWER.during(() -> Json.as(answer, type, isSealed));
        } catch (Mq9Exception.RequestError invalid) {
            throw new TaskFailed("invalid answer: " + invalid.text());
        }
    }
}
