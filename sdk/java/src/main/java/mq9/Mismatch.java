package mq9;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;

/** A difference between a replay and the journal. If it is thrown, the task pauses. */
final class Mismatch extends RuntimeException {
    enum Code {
        ADDED("the function makes another call than the journal has next"),
        MISSING("the function does not make a recorded call"),
        CHANGED("the input of a call has changed"),
        AMBIGUOUS("calls with one name cannot be told apart: give each an `input` or a `branch`"),
        TAKEN("a call has got an outcome that fits a later call better: their order has changed"),
        SHUFFLED("the input of a call has changed, and may name another item of a set"),
        RENAMED("a recorded step would run again under another name: restore its name"),
        CANCELED("the function does not cancel the same calls as its first run"),
        PATCH("the code lacks a patch marker that the task has passed"),
        ITEMS(
                "the items of a fan-out have changed: get them from a step,"
                        + " or give them a stable `key`"),
        TYPE("a stored value does not fit its type"),
        RAISED("the function fails in code that an earlier run has passed");

        private final String text;

        Code(String text) {
            this.text = text;
        }
    }

    /**
     * The advice for an operator. Both decisions are irreversible, and only a person can know which
     * one is right.
     */
    private static final String ADVICE =
            ". Roll back the change, or decide: `accept` the recorded outcome if this is the same"
                    + " call, and `run` the call only if it is another one. A decision also holds"
                    + " for the items of the same fan-out that differ in the same arguments";

    final Code code;
    final String name; // of the call
    final String detail; // it can quote a value
    final String token; // empty unless an operator can decide the difference: see Repairs
    final List<String> arguments; // that differ, if it has a token
    private final String expected;
    private final Call actual; // or null

    Mismatch(Code code, Recorded expected, Call actual) {
        this(code, expected, actual, "");
    }

    /** The record and the call can be null. */
    Mismatch(Code code, Recorded expected, Call actual, String detail) {
        this(code, expected, actual, detail, "");
    }

    private Mismatch(Code code, Recorded expected, Call actual, String detail, String token) {
        super(code.text, null, false, false);
        this.code = code;
        this.expected =
                expected == null ? "no call" : describe(expected.began.kind, expected.began.name);
        this.actual = actual;
        this.detail = detail;
        this.token = token;
        this.arguments = token.isEmpty() ? List.of() : actual.differingArguments(expected);
        this.name =
                expected != null ? expected.began.name : actual != null ? actual.name : Row.WARNING;
    }

    static Mismatch decidable(Code code, Recorded expected, Call actual) {
        return new Mismatch(code, expected, actual, "", Repairs.tokenFor(actual, expected));
    }

    private static String describe(String kind, String name) {
        return kind + " \"" + name + "\"";
    }

    /**
     * Describes the actual call, for example: step "pay" at Shop.java:12, which differs in
     * `input.token`
     */
    private String actualCall() {
        if (actual == null) {
            return "no call";
        }
        String text =
                describe(actual.kind, actual.name)
                        + (actual.site.isEmpty() ? "" : " at " + actual.site);
        String names = arguments.stream().map(Mismatch::shown).collect(Collectors.joining(", "));
        return names.isEmpty() ? text : text + ", which differs in " + names;
    }

    private static String shown(String argument) {
        return switch (argument) {
            case Call.WHOLE_INPUT -> "input";
            case Call.ALL_CAPTURED -> "its thread or its time";
            default -> "`" + argument + "`";
        };
    }

    /** The field {@code pause} of a TASK.UPDATE. Callers do not get {@code actual}. */
    Map<String, String> pauseFields(boolean isSealed) {
        String shownDetail = isSealed || detail.isEmpty() ? "" : ": " + detail;
        Map<String, String> fields = new HashMap<>();
        fields.put("reason", getMessage() + (token.isEmpty() ? "" : ADVICE));
        fields.put("expected", expected);
        fields.put("actual", Wire.shortReason(actualCall() + shownDetail));
        if (!token.isEmpty()) {
            fields.put("call", token);
        }
        return fields;
    }

    /** Describes the mismatch without its detail. */
    String summary() {
        return getMessage() + "; expected " + expected + ", found " + actualCall();
    }
}
