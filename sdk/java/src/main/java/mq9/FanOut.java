package mq9;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Queue;
import java.util.Set;

/**
 * Runs a function for each item, up to a limit at a time, and records the order of completion.
 *
 * <p>The row {@code NAME:start} fixes the limit and the order in which the items start. The
 * <i>position</i> of an item is its place in this order. A thread, the <i>coordinator</i>, then
 * makes one call {@code NAME:done} after another. The outcome of each is the positions that have
 * completed since the previous one, or the decision to stop. The <i>consumer</i> is the code that
 * reads the results.
 *
 * <p>Items start, results are handed out, and items are canceled only in reaction to such an
 * outcome. So a replay does the same at the same point of the journal, however its threads are
 * scheduled. The coordinator makes each call as soon as the previous one has ended, and not when an
 * item ends. Otherwise the call would count as a reaction to the error of an item, and make it
 * final.
 */
final class FanOut<T, R> {
    /** The result for the item with this index in the plan. */
    record Result<R>(int index, R value) {}

    /**
     * The outcome of a call of the coordinator. Without completed positions, the fan-out stops.
     *
     * @param failed the position whose error stops it, or null if the consumer has left
     */
    private record Decision(List<Integer> completed, Integer failed) {}

    /** An item that has started. */
    private final class Item {
        final Block block = new Block(run, itemsBlock);
        Thread thread; // while its function runs
        boolean hasEnded;
        R result;
        Throwable failure; // or null
    }

    private final Run run;
    private final FanOutPlan<T> plan;
    private final ItemFunction<? super T, ? extends R, ?> function;
    private final boolean isRecorded;
    private final ScopePath outerScope;
    private final Block coordinatorBlock;
    private final Block itemsBlock; // around the open items

    // From the first row.
    private String id;
    private long limit;
    private List<Integer> indexes; // in the plan, by position

    private volatile boolean hasChosenToStop; // in this run
    private Call lastCall; // of the coordinator

    private final Monitor monitor; // protects the next fields
    private final List<Item> items = new ArrayList<>(); // by position
    private final Set<Integer> open = new HashSet<>(); // started, and named by no outcome yet
    private final Set<Integer> ended = new LinkedHashSet<>(); // the open ones that have ended
    private final Queue<Integer> completed = new ArrayDeque<>(); // named, and not consumed yet
    private int threadCount; // of the items
    private boolean isConsumerWaiting;
    private boolean hasConsumerLeft;
    private boolean hasCoordinatorEnded;
    private Throwable itemFailure; // that has stopped the fan-out, or null
    private Throwable coordinatorFailure; // or null

    FanOut(Run run, FanOutPlan<T> plan, ItemFunction<? super T, ? extends R, ?> function) {
        this.run = run;
        this.plan = plan;
        this.function = function;
        this.monitor = new Monitor(run);
        this.isRecorded = Decisions.canRecord(run);
        this.outerScope = isRecorded ? run.branches.current().scope : ScopePath.NONE;
        this.coordinatorBlock = new Block(run, isRecorded ? run.branches.current().block : null);
        this.itemsBlock = new Block(run, coordinatorBlock);
    }

    // --- For the consumer

    /** Starts the items. The caller must then call {@link #close}. */
    FanOut<T, R> start() {
        Fields start =
                Fields.of(
                        Decisions.decide(
                                run,
                                plan.name() + Decisions.START,
                                callId ->
                                        Map.of(
                                                "id",
                                                callId,
                                                "limit",
                                                plan.limit(),
                                                "keys",
                                                plan.keys())));
        id = start.text("id");
        limit = start.number("limit");
        indexes = plan.indexesFor(start.items("keys", String.class));
        if (indexes == null) {
            run.dispatcher.stop(
                    new Mismatch(
                            Mismatch.Code.ITEMS,
                            null,
                            null,
                            "other items for \"" + plan.name() + "\""));
            run.waits.halt();
        }
        // No other outcome may come between a new decision to stop and the cancellation, because a
        // replay cancels directly after the decision.
        coordinatorBlock.onDelivery =
                () -> {
                    if (hasChosenToStop) {
                        run.dispatcher.cancel(itemsBlock, 0);
                    }
                };
        countAsOpen(1);
        run.startThread(coordinatorBlock, outerScope.child(id), this::runCoordinator);
        return this;
    }

    private void countAsOpen(int change) {
        if (isRecorded) {
            run.openForms.addAndGet(change);
            run.openFanOuts.addAndGet(change);
        }
    }

    /** Runs all items, and returns their results in the order of the items. */
    List<R> allResults() {
        List<R> results = new ArrayList<>(Collections.nCopies(plan.items().size(), null));
        start();
        try {
            for (Result<R> next = nextResult(); next != null; next = nextResult()) {
                results.set(next.index(), next.value());
            }
        } finally {
            close();
        }
        return results;
    }

    /**
     * Returns the next result, or null after the last one. Recorded results come first, also before
     * an error.
     */
    Result<R> nextResult() {
        monitor.change(() -> isConsumerWaiting = true);
        try {
            monitor.await(() -> !completed.isEmpty() || hasCoordinatorEnded);
        } finally {
            monitor.change(() -> isConsumerWaiting = false);
        }
        Integer position = monitor.read(completed::poll);
        if (position == null) {
            throwIfFailed(
                    monitor.read(() -> itemFailure == null ? coordinatorFailure : itemFailure));
            return null;
        }
        Item item = monitor.read(() -> items.get(position));
        monitor.await(() -> item.hasEnded); // in a replay, its thread can lag behind the journal
        throwIfFailed(item.failure); // its code has changed since it completed
        return new Result<>(indexes.get(position), item.result);
    }

    private static void throwIfFailed(Throwable failure) {
        if (failure != null) {
            throw Failures.<RuntimeException>rethrow(failure);
        }
    }

    /** Lets the coordinator stop the remaining items at a recorded point. No item outlasts this. */
    void close() {
        if (monitor.read(() -> hasConsumerLeft)) {
            return;
        }
        boolean wasRunning = monitor.read(() -> !hasCoordinatorEnded);
        boolean isInterrupted = Thread.currentThread().isInterrupted();
        if (isInterrupted) {
            cancel(coordinatorBlock);
        }
        monitor.change(() -> hasConsumerLeft = true);
        try {
            if (!isInterrupted && !run.waits.isOver()) {
                monitor.await(() -> hasCoordinatorEnded && threadCount == 0);
                throwIfFailed(wasRunning ? coordinatorFailure : null);
            }
        } finally {
            countAsOpen(-1);
            itemsBlock.end();
        }
    }

    // --- The coordinator

    private void runCoordinator() {
        try {
            coordinate();
        } catch (Throwable failure) { // the consumer throws it
            monitor.change(() -> coordinatorFailure = failure);
            cancel(itemsBlock);
        } finally {
            monitor.change(() -> hasCoordinatorEnded = true);
        }
    }

    private void coordinate() {
        for (long number = 1; startItems(); number++) {
            Decision decision = isRecorded ? recordedDecision(number) : choose();
            if (decision.completed.isEmpty() && stopIfConfirmed(decision.failed)) {
                return;
            }
            monitor.change(() -> decision.completed.forEach(this::onCompleted));
        }
    }

    /**
     * A later stop neither cancels this item nor holds back its steps, because the consumer needs
     * its result. In a replay it can still be in a call, for example one that a release has
     * changed, and that gets its record only at a stall.
     */
    private void onCompleted(Integer position) {
        items.get(position).block.outer = coordinatorBlock;
        open.remove(position);
        ended.remove(position);
        completed.add(position);
    }

    private Decision recordedDecision(long number) {
        lastCall =
                run.describeDecision(
                        plan.name() + Decisions.DONE, Bytes.utf8(Long.toString(number)));
        lastCall.isKeyed = true;
        return run.perform(
                lastCall,
                opened -> {
                    if (opened.isNew) {
                        opened.beginNewWork();
                        Row row = rowOf(choose(), opened.label());
                        run.waits.run(() -> opened.end(row));
                    }
                    Decision decision = decisionIn(opened.value());
                    if (decision.completed.isEmpty() && !hasChosenToStop) {
                        // This precedes the delivery, and so all new work of this run.
                        itemsBlock.closeGate(
                                decision.failed == null
                                        ? null
                                        : monitor.read(() -> items.get(decision.failed).block));
                    }
                    return decision;
                });
    }

    /** Waits until items have ended, or the consumer has left. */
    private Decision choose() {
        monitor.await(() -> !ended.isEmpty() || hasConsumerLeft);
        Decision decision =
                monitor.read(() -> {
                    if (hasConsumerLeft) {
                        return new Decision(List.of(), null);
                    }
                    Integer failed =
                            ended.stream()
                                    .filter(each -> items.get(each).failure != null)
                                    .findFirst()
                                    .orElse(null);
                    return new Decision(failed == null ? List.copyOf(ended) : List.of(), failed);
                });
        if (decision.completed.isEmpty()) {
            itemsBlock.awaitSteps(); // their results must precede the stop, or they would be lost
            hasChosenToStop = true;
        }
        return decision;
    }

    private static Row rowOf(Decision decision, Row.Label label) {
        if (decision.failed == null) {
            return label.row(Row.STEP, Row.valueOf(decision.completed, "positions"));
        }
        Row row = label.row(Row.FAILURE, Map.of("item", decision.failed));
        row.error = "item " + decision.failed + " has failed";
        return row;
    }

    private static Decision decisionIn(Fields value) {
        List<Integer> positions =
                value.items("result", Number.class).stream().map(Number::intValue).toList();
        return new Decision(positions, value.has("item") ? (int) value.number("item") : null);
    }

    /**
     * Stops once the recorded cause has occurred: this item fails, or the consumer leaves.
     *
     * <p>In a replay, a thread can lag behind the journal. The cause can also stay away, because it
     * was a passing error. That shows when the item succeeds, or when the consumer needs a further
     * result. The fan-out then continues, and this returns false.
     */
    private boolean stopIfConfirmed(Integer failed) {
        monitor.await(() ->
                hasConsumerLeft
                        || (failed == null
                                ? isConsumerWaiting && completed.isEmpty()
                                : ended.contains(failed)));
        Throwable cause = failed == null ? null : monitor.read(() -> items.get(failed).failure);
        if (cause == null && !monitor.read(() -> hasConsumerLeft)) {
            itemsBlock.openGate();
            return false;
        }
        if (!hasChosenToStop) {
            itemsBlock.awaitSteps();
        }
        cancel(itemsBlock);
        if (cause != null && isRecorded) {
            // If the error ends the attempt, the decision and the errors of all items become void
            // together, and the items continue.
            List<Throwable> failures =
                    monitor.read(() ->
                            ended.stream()
                                    .map(each -> items.get(each).failure)
                                    .filter(Objects::nonNull)
                                    .toList());
            run.ending.addCauses(cause, lastCall, failures);
        }
        monitor.change(() -> itemFailure = cause);
        return true;
    }

    /**
     * Cancels a block. Without rows there are no durable calls to cancel, and no replay, so an
     * interrupt will do.
     */
    private void cancel(Block block) {
        if (isRecorded) {
            run.dispatcher.apply(any -> run.dispatcher.cancel(block, 0));
            return;
        }
        monitor.change(() -> {
            itemsBlock.isCanceled = true;
            items.stream()
                    .map(item -> item.thread)
                    .filter(Objects::nonNull)
                    .forEach(Thread::interrupt);
        });
    }

    // --- The items

    /** Starts items up to the limit. Returns false if all have completed. */
    private boolean startItems() {
        while (monitor.read(() -> items.size() < indexes.size() && open.size() < limit)) {
            Item item = new Item();
            int position = monitor.read(items::size);
            monitor.change(() -> {
                items.add(item);
                open.add(position);
                threadCount++;
            });
            ScopePath scope = outerScope.child(id + "." + position);
            run.startThread(item.block, scope, () -> runItem(item, position));
        }
        return monitor.read(() -> !open.isEmpty());
    }

    private void runItem(Item item, int position) {
        monitor.change(() -> item.thread = Thread.currentThread());
        R result = null;
        Throwable failure = null;
        try {
            if (!isRecorded) {
                Block.admitCall(item.block);
            }
            result = function.apply(plan.items().get(indexes.get(position)));
        } catch (Throwable thrown) { // the consumer throws it
            failure = thrown;
        }
        onItemEnded(item, position, result, failure);
    }

    private void onItemEnded(Item item, int position, R result, Throwable failure) {
        monitor.change(() -> {
            item.thread = null;
            item.hasEnded = true;
            item.result = result;
            item.failure = failure;
            threadCount--;
            if (open.contains(position)) {
                ended.add(position);
            }
        });
    }
}
