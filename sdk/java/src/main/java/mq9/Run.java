package mq9;

import java.util.HashSet;
import java.util.List;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import java.util.stream.Stream;

/**
 * What the steps, sleeps, signals, questions and subtasks of one run share: its replay, its rows
 * and its waits.
 *
 * <p>A run is durable if its task has rows, or from its first step, sleep, signal, clean-up or name
 * on. Only then it stores rows, and ends when it only waits. docs/design/replay.md#runs has the
 * reasons.
 */
final class Run {
    private static final int SCOPE_DIGITS =
            12; // hexadecimal; JSON keeps such a number exactly in every language

    final RunningTask task;
    final TaskLink link;
    final FunctionCall function;
    final StepStore store;
    final Branches branches;
    final Waits waits;
    final RowWriter writer;
    final Dispatcher dispatcher;
    final Sends sends;
    final Trimming trimming = new Trimming(this);
    final RunEnd ending = new RunEnd(this);
    final Draining draining = new Draining(this);

    /** Hides the names and inputs of a sealed task. */
    final String secret;

    /** The run only replays, for a clean-up or a check: it writes and executes nothing. */
    final boolean isCollecting;

    final Queue<Cleanup.Compensation> cleanups = new ConcurrentLinkedQueue<>();
    final AtomicInteger openForms = new AtomicInteger(); // fan-outs and timeouts with rows
    final AtomicInteger openFanOuts = new AtomicInteger();
    volatile long floor; // the snapshot replaces the rows up to this number
    volatile boolean hasNewWork;

    /** The names of the recorded calls, each with the shape of its input. */
    private final Set<List<String>> shapes = new HashSet<>();

    private Signals signals;
    private Subtasks subtasks;

    Run(
            RunningTask task,
            FunctionCall function,
            StepStore store,
            long floor,
            Waits.Ending receiver) {
        this.task = task;
        this.link = task.link;
        this.function = function;
        this.store = store;
        this.floor = floor;
        this.secret = link.first.sealedId;
        this.isCollecting = !(receiver instanceof HandOver);
        this.branches = new Branches(function);
        this.waits = new Waits(receiver, this);
        this.writer = new RowWriter(link, store, waits);
        this.sends = new Sends(this);
        Journal journal =
                new Journal(
                        List.copyOf(store.rows.values()),
                        floor,
                        store.retriedAt,
                        store.correctedAt);
        if (isCollecting && !store.name.equals(link.name())) { // a clean-up, and no replay check
            journal.restoreErrorsBeforeCleanup();
        }

        journal.records.forEach(
                record -> shapes.add(List.of(record.began.name, record.began.shape)));
        Workplace.Release release = link.place.release();
        Replay replay = new Replay(journal, release.isStrict(), release.version());
        if (store.hasCorrectedInput) { // a yes to "Pay 5?" must not approve "Pay 5000?"
            replay.matcher.lockstep.onDiverged();
        }
        this.dispatcher = new Dispatcher(this, replay);
    }

    synchronized Signals signals() {
        signals = signals == null ? new Signals(this) : signals;
        return signals;
    }

    synchronized Subtasks subtasks() {
        subtasks = subtasks == null ? new Subtasks(this) : subtasks;
        return subtasks;
    }

    /** The step in which the caller runs, or null. */
    Scope.Try step() {
        return Scope.stepOf(task);
    }

    /** Starts a thread of a form, in the step of the caller if there is one. */
    void startThread(Block block, ScopePath branchScope, Runnable code) {
        Scope.Try step = step();
        Scope scope = new Scope(task, step == null ? null : step.inItem(branchScope.text()));
        Runnable work = () -> scope.call(Waits.withoutResult(code));
        function.startBranch(
                link.executor,
                Decisions.canRecord(this) ? branches.forkForForm(block, branchScope, work) : work);
    }

    void becomeDurable() {
        waits.becomeDurable();
        writer.start();
    }

    /** Returns if a branch may continue. Otherwise throws what ends it. */
    void enter() {
        waits.enter();
        if (dispatcher.mismatch() != null) {
            waits.halt();
        }
    }

    void onSnapshotRead() {
        dispatcher.with(replay -> replay.matcher.index.hasReadSnapshot = true);
    }

    /**
     * Whether the function passes code that an earlier run has passed, and whose progress is known.
     */
    boolean isRepeating() {
        return isCollecting || (!hasNewWork && dispatcher.with(Replay::isBehind));
    }

    /** Throws an error if the function cannot wait here. */
    void beginWait(String call) {
        if (!link.hasTask()) {
            throw new Mq9Exception.TaskFailed(
                    "`" + call + "` needs a task, but the message was not sent with submit");
        }
        if (step() != null) {
            throw new Mq9Exception.TaskFailed(
                    "`"
                            + call
                            + "` cannot be inside a step, because the step would begin again: call it between two steps");
        }
    }

    /** Names a step for other systems: the same text in each run, and another one for each call. */
    String stableKey(Row.Label label) {
        return Head.idFrom(
                String.join(
                        "\n",
                        link.current.task(),
                        store.round + "\n" + floor,
                        label.name(),
                        label.key()));
    }

    /** Returns the milliseconds since a time; at least 1. */
    static long ageMs(long sinceNs) {
        return TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - sinceNs) + 1;
    }

    // --- Calls and rows
    // ---------------------------------------------------------------------------------------------

    /** A call that this thread is about to make. */
    Call describe(String kind, String name, byte[] input) {
        String scope = branches.current().scope.text();
        byte[] scoped = scope.isEmpty() ? input : Bytes.join(Bytes.utf8(scope + "\n"), input);
        Call call =
                new Call(
                        kind, CallNames.storedName(secret, name), CallNames.digest(secret, scoped));
        call.plain = scope.isEmpty() ? "" : CallNames.digest(secret, input);
        call.unseen = input.length == 0 ? new Object() : null;
        return call;
    }

    /** A step whose work belongs to the client. */
    Call describeDecision(String name, byte[] input) {
        Call call = describe(Row.STEP, name, input);
        call.isDecision = true;
        call.isValue = Decisions.VALUE_NAMES.contains(name);
        return call;
    }

    /**
     * Whether an earlier run has made a call with this name, and with these fields in its input.
     */
    boolean knowsShape(Call call) {
        return shapes.contains(List.of(call.name, call.shape));
    }

    /** Identifies a scope with this path. */
    long numberFor(String path) {
        return Long.parseLong(CallNames.digest(secret, Bytes.utf8(path)), 0, SCOPE_DIGITS, 16) + 1;
    }

    /** Notes the line of the program that is making this call. A sealed task shows none. */
    void locate(Call call) {
        if (link.isSealed()) {
            return;
        }
        call.site = StackWalker.getInstance().walk(Run::firstLineOfProgram);
    }

    private static String firstLineOfProgram(Stream<StackWalker.StackFrame> frames) {
        return frames.filter(frame -> !frame.getClassName().matches("(mq9|java|jdk)\\..*"))
                .findFirst()
                .map(frame -> frame.getFileName() + ":" + frame.getLineNumber())
                .orElse("");
    }

    /** Makes a call: see {@link OpenCall#perform}. */
    <T> T perform(Call call, Function<OpenCall, T> body) {
        Branches.Branch branch = branches.current();
        branch.firstName = branch.firstName == null ? call.name : branch.firstName;
        boolean isNextJob =
                branch.isForeign && branch.scope.isEmpty() && branch.firstName.equals(call.name);
        call.follows = isNextJob ? null : branch.last;
        call.isMain = branches.isMain(branch) && branch.scope.isEmpty();
        call.lateMs = ageMs(branch.sinceNs);
        boolean mayNameWinner = branch.hasReceivingChild && !call.args.isEmpty();
        call.isForked = branch.isForeign || !(branch.hasReceived || mayNameWinner);
        if (!branch.scope.isEmpty()) {
            call.cause = numberFor(branch.scope.text());
            call.outerScopes = branch.scope.outer().stream().map(this::numberFor).toList();
            if (call.scope == 0) { // otherwise the id of a message takes the place of the scope
                call.scope = call.cause;
                call.isOrdered = branch.ownsScope;
            }
        } else if (branch.last != null && !branch.isForeign) {
            call.cause = branch.last.record.began.id;
        }
        return new OpenCall(this, call).perform(body);
    }

    /** The value of a row. */
    Fields value(Row row) {
        return row.isObject ? waits.work(() -> store.value(row)) : store.value(row);
    }

    /** A durable run stores the events that no row has carried. */
    void flush() {
        if (waits.isDurable() && !isCollecting && dispatcher.with(Replay::hasEvents)) {
            dispatcher.write(new RowWriter.Write(Row.calls())).await();
        }
        writer.flush();
    }
}
