package mq9;

import java.util.ArrayDeque;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.PriorityQueue;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.Function;
import java.util.function.Supplier;
import mq9.RowWriter.Write;
import mq9.Waits.Activity;

/**
 * Connects the {@link Replay} with threads: it wakes each call when that may work, or gets its
 * outcome. Its monitor protects the replay, and nobody waits inside it.
 */
final class Dispatcher {
    private static final int WARNINGS_MAX = 20; // rows of a task
    private static final String IN_BRANCH =
            "branch"; // tells a call from an equal one of the function itself

    /** A wait that has ended at this time of the broker. Its row can be null. */
    private record Ready(long timeMs, OpenCall opened, Row row) {}

    final List<String> warnings = new CopyOnWriteArrayList<>();
    private final Run run;
    private final Replay replay;
    private final Map<Call, OpenCall> open = new ConcurrentHashMap<>();
    private final Map<List<Object>, OpenCall> latestEqual = new HashMap<>(); // with unseen objects
    private final Queue<OpenCall> joining = new ArrayDeque<>(); // see `observeRaces`
    private final Set<OpenCall> looking =
            new HashSet<>(); // waits that do not know yet whether they have ended
    private final Queue<Ready> ready = new PriorityQueue<>(Comparator.comparingLong(Ready::timeMs));
    private final Set<Row.Label> warned = new HashSet<>();
    private volatile Mismatch mismatch; // then no call proceeds
    private OpenCall receiver; // it has not taken its outcome yet
    private OpenCall endedWait; // the same for the latest one from `ready`
    private Call latest; // that was delivered or dropped
    private int holds;
    private long stallNs;
    private long newsNs = System.nanoTime();
    private Runnable cancelTimer = () -> {};

    Dispatcher(Run run, Replay replay) {
        this.run = run;
        this.replay = replay;
        this.stallNs = run.function.createdNs;
        run.store.all(Row.WARNING).forEach(row -> warned.add(row.label));
    }

    /** Why the task pauses, or null. */
    Mismatch mismatch() {
        return mismatch;
    }

    synchronized <T> T with(Function<Replay, T> action) {
        return action.apply(replay);
    }

    /** Applies an event to the replay, and does what follows from it. */
    synchronized void apply(java.util.function.Consumer<Replay> event) {
        newsNs = System.nanoTime();
        try {
            event.accept(replay);
        } catch (Mismatch found) {
            stop(found);
        }
        advance();
    }

    /** The task pauses when the running steps are stored. */
    synchronized void stop(Mismatch found) {
        mismatch = mismatch == null ? found : mismatch;
        run.becomeDurable();
        run.waits.becomeUrgent();
        wakeAll();
    }

    void wakeAll() {
        open.values().forEach(OpenCall::wake);
    }

    /** Runs a request that a replay does not repeat, so that no outcome overtakes its branch. */
    <T> T holding(Supplier<T> request) {
        apply(any -> holds++);
        try {
            return run.waits.work(request);
        } finally {
            apply(any -> holds--);
        }
    }

    // --- For the calls
    // ----------------------------------------------------------------------------------------------

    synchronized void add(OpenCall opened) {
        Block.admitCall(opened.block);
        Call call = opened.call;
        call.joins =
                run.branches.isMain(opened.branch)
                        && call.follows != latest
                        && run.openFanOuts.get() == 0
                        && !run.task.isCleanup();

        call.lateMs =
                Math.min(
                        call.lateMs,
                        Run.ageMs(stallNs)); // otherwise stalls would double in each run
        describeUnseen(opened);
        if (!replay.matcher.index.hasReadSnapshot) {
            run.trimming.onCallBeforeSnapshot(call);
        }
        observeOrder(opened);
        open.put(call, opened);
        opened.branch.isInCall = true;
        // The call of a timer wakes the body of its timeout. This comes first, because a recorded
        // expiry would otherwise be delivered at once, and overtake the calls of the body.
        if (opened.block != null) {
            opened.block.onCall.accept(opened);
        }
        apply(any -> {
            try {
                replay.call(call);
            } finally {
                if (call.record == null && !replay.journal.records.isEmpty()) {
                    run.locate(call); // it can pause the task
                }
            }
        });
    }

    boolean hasSeveralOpenCalls() {
        return open.size() > 1;
    }

    /** {@code captured} has the values of release 0.7, so that both releases find the records. */
    private void describeUnseen(OpenCall opened) {
        Call call = opened.call;
        if (call.isInSequence() && call.kind.equals(Row.SLEEP)) {
            call.args = Map.of(); // its order identifies it
        }
        if (call.isMain || opened.isTimer()) {
            call.captured = "";
        } else if (call.unseen != null
                && call.captured.isEmpty()
                && !call.kind.equals(Row.ANSWER)) {
            call.captured = IN_BRANCH;
        }
        if (call.isInSequence() || call.kind.equals(Row.SLEEP)) {
            call.unseen = null;
        }
        OpenCall earlier =
                call.unseen == null ? null : latestEqual.put(replay.matcher.twinKey(call), opened);
        if (earlier != null && opened.comesAfter(earlier)) { // so they are no twins
            call.unseen = earlier.call.unseen;
        }
    }

    /** Tells the replay what, apart from its outcomes, can have decided the order of calls. */
    private void observeOrder(OpenCall opened) {
        Call call = opened.call;

        if (!run.branches.isMain(opened.branch) && !opened.isTimer()) {
            replay.matcher.lockstep.leave();
        }
        if (!call.isInSequence()
                || call.follows == latest
                || replay.matcher.index.unclaimedCount == 0) {
            return;
        }
        if (opened.branch.hasRace) {
            replay.matcher.lockstep.onRaced(call);
        }
        joining.add(opened);
    }

    /**
     * A sequence that continues while some of its threads still run has seen a race. Nested threads
     * count too: a thread can end at the first error of its children, and leave the others running.
     * This is judged when the function has settled, because a thread ends shortly after its future.
     */
    private void observeRaces() {
        for (OpenCall opened = joining.poll(); opened != null; opened = joining.poll()) {
            if (run.branches.hasRunningDescendant(opened.branch)) {
                replay.matcher.lockstep.onRaced(opened.call);
            }
        }
    }

    /**
     * Cancels the open calls of a block, and all its later ones. Call this inside {@link #apply},
     * or in reaction to a delivery. For {@code lateMs}, see {@link Replay#drop}.
     */
    synchronized void cancel(Block block, long lateMs) {
        block.isCanceled = true;
        boolean isEnding = mismatch != null || run.waits.isOver();
        for (OpenCall opened : open.values()) {
            boolean mayFinish =
                    isEnding && opened.call.kind.equals(Row.STEP); // to store its result
            if (mayFinish
                    || opened.isDelivered
                    || opened.isCanceled
                    || !Block.chain(opened.block).contains(block)) {
                continue;
            }
            block.hasCanceledACall = true;
            opened.cancel();
            looking.remove(opened);
            ready.removeIf(each -> each.opened == opened);
            if (!isEnding) {
                replay.drop(opened.call, lateMs);
            }
        }
    }

    /**
     * The caller continues. If the call has neither an outcome nor a cancellation, a replay does
     * its work again.
     */
    synchronized void remove(OpenCall opened, boolean isInterrupted) {
        Call call = opened.call;
        boolean isDropped =
                isInterrupted
                        && replay.open.contains(call)
                        && mismatch == null
                        && !run.waits.isOver();
        boolean isKnown =
                call.record != null && (isDropped || opened.isCanceled || opened.isDelivered);
        latest = isKnown ? call : latest;
        if (isDropped && opened.branch.parent != null) {
            opened.branch.parent.onRace();
        }
        receiver = receiver == opened ? null : receiver;
        endedWait = endedWait == opened ? null : endedWait;
        open.remove(call);
        looking.remove(opened);
        replay.open.remove(call);
        opened.branch.onReturn(isKnown ? call : opened.branch.last);
        apply(any -> {
            if (isDropped) {
                replay.drop(call, Run.ageMs(run.function.createdNs));
            }
        });
    }

    /** Stores a row with the events so far. */
    synchronized Write write(Write write) {
        run.writer.add(write, replay.takeEvents());
        return write;
    }

    /** Writes a row of a call that is not its outcome. */
    synchronized Write note(OpenCall opened, Write write) {
        opened.throwIfCanceled();
        Call call = opened.call;
        replay.wrote(call);
        call.record.rows.add(write.row());
        return write(write);
    }

    /** A call has its outcome. Without a write, the next row has this event. */
    synchronized void end(OpenCall opened, Write write, boolean isFinal) {
        opened.throwIfCanceled();
        Call call = opened.call;
        if (write != null) {
            replay.wrote(call);
            call.record.rows.add(write.row());
        }
        replay.end(call, write != null && !write.row().error.isEmpty(), isFinal);
        looking.remove(opened);
        if (write != null) {
            write(write);
        }
        if (write != null && run.waits.isDurable()) {
            write.stored().whenComplete((none, refusal) -> onStored(opened, refusal));
        } else {
            onStored(opened, null);
        }
    }

    private synchronized void onStored(OpenCall opened, Throwable refusal) {
        if (refusal != null) {
            replay.open.remove(opened.call);
            opened.refusal = refusal;
            opened.wake();
        }
        apply(any -> replay.stored(opened.call));
    }

    /** A wait has not ended while no run was active. */
    void stopLooking(OpenCall opened) {
        apply(any -> looking.remove(opened));
    }

    /** Ends a wait after those that have ended earlier. */
    synchronized void endInOrder(OpenCall opened, long timeMs, Row row) {
        opened.throwIfCanceled();
        ready.add(new Ready(timeMs, opened, row));
        stopLooking(opened);
    }

    synchronized boolean hasOutcome(Call call) {
        return call.record != null && call.record.ended != null && call.record.dropped == null;
    }

    /** Whether a call can still be canceled. If so, it gets no outcome any more. */
    synchronized boolean mayCancel(OpenCall opened) {
        ready.removeIf(each -> each.opened == opened);
        return !hasOutcome(opened.call);
    }

    /** Continues like a run that starts from the snapshot. */
    synchronized void onSaved() {
        boolean hasRead = replay.matcher.index.hasReadSnapshot;
        replay.saved();
        replay.matcher.index.hasReadSnapshot = hasRead;
        latestEqual.clear();
    }

    /** What the function does beside these waits. */
    synchronized Activity activity(List<Wait> waits) {
        long passiveCount =
                open.values().stream()
                        .filter(opened ->
                                opened.raceSize > 0 || opened.branch.join == Branches.Join.WAITING)
                        .count();
        // A canceled call still has its wait until its thread notices the interrupt. The broker
        // would get that wait, but not the timer that has ended it.
        boolean hasCanceledCall = open.values().stream().anyMatch(opened -> opened.isCanceled);
        if (hasCanceledCall || open.size() > waits.size() + passiveCount) {
            return Activity.REPLAYING;
        }
        long waitCount = waits.stream().filter(wait -> !wait.isTimer).count();
        boolean hasRaceWithWork =
                open.values().stream().anyMatch(opened -> opened.raceSize > waitCount);
        return hasRaceWithWork ? Activity.BUSY : run.branches.activity();
    }

    // --- Decisions
    // --------------------------------------------------------------------------------------------------

    private synchronized void advance() {
        cancelTimer.run();
        try {
            boolean mayDecide = mismatch == null && !run.waits.isOver() && holds == 0;
            if (mayDecide && receiver == null && !open.isEmpty()) {
                decide();
            }
        } catch (Mismatch found) {
            stop(found);
        }
        while (!replay.warnings.isEmpty()) {
            Mismatch warning = replay.warnings.remove();
            warn(warning.name, warning.code.name().toLowerCase(Locale.ROOT), warning.summary());
        }
    }

    private void decide() {
        release();
        boolean mayEndWait = !ready.isEmpty() && looking.isEmpty() && endedWait == null;
        if (replay.nextOutcome() == 0 && replay.patienceMs() == 0 && !mayEndWait) {
            return;
        }
        if (run.branches.isReacting()) {
            cancelTimer = run.link.after(1, this::advance);
            return;
        }
        if (mayEndWait) { // one at a time, so that the loser of a race can be canceled before it
            // takes a signal
            Ready next = ready.remove();
            endedWait = next.opened;
            end(
                    next.opened,
                    next.row == null ? null : new Write(next.row),
                    next.row != null && !next.row.error.isEmpty());
            next.opened.wake();
            advance();
            return;
        }
        observeRaces();
        Call call = replay.toDeliver();
        if (call != null) {
            receiver = open.get(call);
            receiver.isDelivered = true;
            receiver.wake();
            if (receiver.block != null) {
                receiver.block.onDelivery.run();
            }
            return;
        }
        long nextOutcome = replay.nextOutcome();
        release();
        if (replay.nextOutcome() != nextOutcome) { // a call has got a displaced record
            decide();
        } else if (replay.patienceMs() != 0) {
            stallIfDue();
        }
    }

    private void release() {
        for (Call call : replay.toExecute()) {
            OpenCall opened = open.get(call);
            if (List.of(Row.SLEEP, Row.SIGNAL, Row.ANSWER, Row.RESULT).contains(call.kind)) {
                looking.add(opened);
            }
            opened.isNew = true;
            opened.wake();
        }
    }

    private void stallIfDue() {
        Recorded missing = replay.missing();
        long silenceMs = Run.ageMs(newsNs);
        boolean expectsDrop =
                replay.open.stream()
                        .anyMatch(call -> call.record != null && call.record.dropped != null);
        boolean isCertain =
                run.branches.isAlone() && missing != null && missing.began.isMain && !expectsDrop;
        // The first run has spent its time in the same queue, which does not move now.
        long skippedMs = run.branches.hasQueued() && !expectsDrop ? 2 * replay.lateMs() : 0;
        boolean isDue = isCertain || silenceMs >= replay.patienceMs() - skippedMs;
        if (isDue && (silenceMs > Waits.BUSY_MAX.toMillis() || !isWorking())) {
            stallNs = System.nanoTime();
            apply(any -> replay.stall(run.branches.mayBeQueued()));
        } else {
            cancelTimer = run.link.after(Waits.SETTLE.toMillis(), this::advance);
        }
    }

    private boolean isWorking() {
        return run.waits.hasWork() || run.branches.activity() == Activity.BUSY;
    }

    /** Logs and stores a warning. Each code gets one row for each name. */
    synchronized void warn(String name, String code, String text) {
        Row row = new Row.Label(name, code, 0).row(Row.WARNING, null);
        row.error = Wire.shortReason(text);
        if (warned.size() < WARNINGS_MAX && warned.add(row.label)) {
            warnings.add(row.error);
            if (!run.isCollecting) {
                Connection.log("a task of " + run.link.address() + ": " + row.error, null);
                write(new Write(row));
            }
        }
    }
}
