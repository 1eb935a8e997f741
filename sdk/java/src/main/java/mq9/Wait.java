package mq9;

import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.BooleanSupplier;
import java.util.function.Function;

/** What one branch of a function waits for. */
final class Wait {
    final Thread branch = Thread.currentThread();
    final long startNs = System.nanoTime();
    long untilMs;
    boolean isTimer; // of a timeout. It ends a run only together with another wait
    String name = ""; // of the sleep
    String child = ""; // its node
    String signal = "";
    Snapshot.Asked question; // or null
    BooleanSupplier isStale = () -> false; // a wake-up has come before the run knew this wait
    volatile long signalsAfter; // no signal up to this number is the right one
    volatile RuntimeException failure; // the broker has refused the wait

    /** The field {@code wait} of a TASK.UPDATE. */
    static Map<String, Object> fields(List<Wait> waits) {
        Map<String, Object> fields = new HashMap<>();
        waits.stream()
                .filter(wait -> wait.untilMs != 0)
                .min(Comparator.comparingLong(wait -> wait.untilMs))
                .ifPresent(first ->
                        fields.putAll(Map.of("until_ms", first.untilMs, "name", first.name)));
        waits.stream()
                .filter(wait -> !wait.signal.isEmpty())
                .mapToLong(wait -> wait.signalsAfter)
                .min()
                .ifPresent(number -> fields.put("signals_after", number));
        fields.put("signals", names(waits, wait -> wait.signal));
        fields.put("children", names(waits, wait -> wait.child));
        Fields.removeEmpty(fields);
        return fields;
    }

    private static List<String> names(List<Wait> waits, Function<Wait, String> name) {
        return waits.stream().map(name).filter(each -> !each.isEmpty()).distinct().toList();
    }

    /**
     * The question that is open, or else the oldest. Later runs ask the others. Null if there is
     * none.
     */
    static Wait firstQuestion(List<Wait> waits) {
        return waits.stream()
                .filter(wait -> wait.question != null)
                .min(
                        Comparator.comparingLong(
                                wait -> wait.question.isOpen ? 0 : wait.question.call))
                .orElse(null);
    }
}
