package mq9;

import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * Code that a form can cancel: the body of a timeout, its timer, or the items of a fan-out. Blocks
 * nest, and a thread of {@link RunningTask#executor} belongs to the block that has started it.
 *
 * <p><b>Cancellation.</b> Only durable calls are canceled, under the lock of the {@link
 * Dispatcher}. So a thread ends in the same call in each replay, however it is scheduled: the first
 * one whose outcome did not precede the cancellation.
 *
 * <p><b>Gate.</b> A step that is canceled halfway has no stored result, so it may run again. A
 * block therefore holds back the steps that its form is about to cancel. This only delays new work,
 * and never a recorded outcome, so it cannot change the path of a replay.
 */
final class Block {
    /** How long a fan-out that stops waits for its running steps. */
    private static final Duration STOP_MAX = Duration.ofSeconds(60);

    /**
     * A form has canceled this code. Not an Exception, so that no handler for errors catches it.
     */
    static final class Canceled extends Error {
        Canceled() {
            super("mq9: a timeout or a fan-out has canceled this call", null, false, false);
        }
    }

    volatile Block outer; // or null. A completed item leaves the block of the open ones
    boolean isTimer; // its wait alone does not suspend the run
    long deadlineMs; // of a timeout, or 0. The gate closes then

    // The dispatcher calls the next two inside its lock, for the calls of this very block.
    java.util.function.Consumer<OpenCall> onCall = opened -> {};
    Runnable onDelivery = () -> {};

    volatile boolean isCanceled;
    volatile boolean hasCanceledACall;
    volatile boolean hasEnded;

    private final Run run;
    private final Monitor gate; // protects the next fields
    private boolean isClosed;
    private Block exempt; // an inner block that may pass the closed gate, or null
    private int runningSteps;

    Block(Run run, Block outer) {
        this.run = run;
        this.outer = outer;
        this.gate = new Monitor(run);
    }

    /** The block and those around it, from the inside. Empty for null. */
    static List<Block> chain(Block block) {
        return Stream.iterate(block, Objects::nonNull, each -> each.outer).toList();
    }

    /** Whether a timeout limits the code of this block, which can be null. */
    static boolean hasDeadline(Block block) {
        return chain(block).stream().anyMatch(each -> each.deadlineMs != 0 && !each.hasEnded);
    }

    /** Throws if a call in this block, which can be null, comes after a cancellation. */
    static void admitCall(Block block) {
        for (Block each : chain(block)) {
            if (each.isCanceled) {
                each.hasCanceledACall = true;
                throw new Canceled();
            }
        }
    }

    /** Runs one try of a step when all gates around it are open. The block can be null. */
    static <T> T passGates(Block block, Supplier<T> attempt) {
        List<Block> chain = chain(block);
        while (true) {
            // Counting first means that `awaitSteps` misses no step that has found its gate open.
            chain.forEach(each -> each.gate.change(() -> each.runningSteps++));
            Block closed;
            try {
                closed =
                        chain.stream()
                                .filter(each -> each.gate.read(() -> each.holdsBack(block)))
                                .findFirst()
                                .orElse(null);
                if (closed == null) {
                    return attempt.get();
                }
            } finally {
                chain.forEach(each -> each.gate.change(() -> each.runningSteps--));
            }
            closed.gate.await(() -> !closed.holdsBack(block));
        }
    }

    private boolean holdsBack(Block inner) {
        List<Block> chain = chain(inner);
        if (!chain.contains(this)) { // its item has completed meanwhile
            return false;
        }
        boolean isOverdue = deadlineMs != 0 && Decisions.clockMs(run) >= deadlineMs;
        boolean isExempt = exempt != null && chain.contains(exempt);
        return (isCanceled || !hasEnded) && (isOverdue || (isClosed && !isExempt));
    }

    /** No further step starts, except in this inner block, which can be null. */
    void closeGate(Block except) {
        gate.change(() -> {
            isClosed = true;
            exempt = except;
        });
    }

    void openGate() {
        gate.change(() -> isClosed = false);
    }

    /** Closes the gate, and lets the running steps end. */
    void awaitSteps() {
        closeGate(null);
        gate.await(() -> runningSteps == 0, STOP_MAX);
    }

    /** The form has ended. Threads that the block has left running continue without its gate. */
    void end() {
        gate.change(() -> hasEnded = true);
    }
}
