package mq9;

import java.util.List;

/**
 * The result of {@link Simulation#crashReport}. A correct function has no repeats and no
 * differences.
 *
 * @param outcome the outcome without a crash
 * @param crashes the points after which the worker has crashed
 * @param repeats what has happened more often because of a crash
 * @param differences the replays that did not fit the first run or the script
 */
public record CrashReport(
        Simulation.Outcome outcome,
        List<String> crashes,
        List<Repeat> repeats,
        List<String> differences) {
    /**
     * An action that a crash has repeated.
     *
     * @param what the name of an effect, a step, a recipient or a final state
     * @param after the point of the crash
     * @param times how often it has happened with this crash
     * @param expected how often it has happened without one
     */
    public record Repeat(String what, String after, int times, int expected) {
        @Override
        public String toString() {
            return what + ": " + times + " and not " + expected + ", with a crash after " + after;
        }
    }

    @Override
    public String toString() {
        StringBuilder text =
                new StringBuilder(crashes.size() + " crashes, " + repeats.size() + " repeats");
        differences.forEach(line -> text.append('\n').append(line));
        repeats.forEach(line -> text.append('\n').append(line));
        return text.toString();
    }
}
