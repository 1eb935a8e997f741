package mq9;

/**
 * MQ9_EDITION switches off the rules of later releases. The table of all rules is
 * mq9/common/config/editions.py. Here, each rule is the minor version of the first edition that has
 * it.
 */
final class Editions {
    static final int NAMED_RETRIES = 9;
    static final int KEY_WAITS = 9;

    private Editions() {}

    /** The minor version of this process's edition. Throws if the edition is unknown. */
    static int current() {
        String given = Environment.variable("MQ9_EDITION", "");
        return switch (given.strip()) {
            case "0.7", "0.7.0" -> 7;
            case "0.8", "0.8.0" -> 8;
            case "0.9", "0.9.0", "" -> 9; // The default never changes.
            default -> throw unknown(given);
        };
    }

    /** Whether a rule applies to this process. */
    static boolean has(int rule) {
        return current() >= rule;
    }

    private static Mq9Exception unknown(String given) {
        return Mq9Exception.invalidRequest("MQ9_EDITION must be 0.7, 0.8 or 0.9, not " + given);
    }
}
