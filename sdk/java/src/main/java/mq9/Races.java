package mq9;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;

/**
 * A recorded race between futures. Its row is that of a step, but the run can end while it waits.
 */
final class Races {
    private Races() {}

    /** See {@link RunningTask#first}. */
    static int first(Run run, String name, List<? extends CompletableFuture<?>> futures) {
        CallNames.checkName(name, "first");
        if (futures.isEmpty()) {
            throw Mq9Exception.invalidRequest("`first` needs at least one future");
        }
        run.beginWait("first");
        run.becomeDurable();
        CompletableFuture<Integer> winner = new CompletableFuture<>();
        IntStream.range(0, futures.size())
                .forEach(index ->
                        futures.get(index)
                                .whenComplete((result, failure) -> winner.complete(index)));
        return run.perform(
                run.describeDecision(name, CallNames.NO_INPUT),
                opened -> {
                    if (opened.isNew) {
                        decide(run, opened, winner, futures.size());
                    }
                    return opened.value().map().get("result") instanceof Long index
                                    && index < futures.size()
                            ? index.intValue()
                            : opened.<Integer>pauseForType(
                                    "there are only " + futures.size() + " futures");
                });
    }

    private static void decide(
            Run run, OpenCall opened, CompletableFuture<Integer> winner, int size) {
        opened.beginNewWork();
        opened.raceSize = size;
        winner.thenRun(() -> {
            opened.raceSize = 0;
            opened.wake();
        });
        opened.awaitUntil(winner::isDone);
        run.waits.run(() ->
                opened.end(opened.label().row(Row.STEP, Row.valueOf(winner.join(), "index"))));
    }
}
